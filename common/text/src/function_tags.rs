//! Calls with a tag for the function and each argument (Qwen 3 Coder, MiniMax), or with tags for keys and values (GLM).

use pomona_grammar::may_be_text;
use serde_json::{Map, Value};

use crate::tools::Call;

/// Beginning of Qwen's calls.
pub(crate) const OPEN: &str = "<function=";
pub(crate) const CLOSE: &str = "</function>";
const PARAMETER_END: &str = "</parameter>";
const KEY: &str = "<arg_key>";

/// Tags of a call with one for each argument.
pub(crate) struct Tags {
    open: &'static str,
    close: &'static str,
    parameter: &'static str,
    /// Whether values stand on lines of their own.
    has_lines: bool,
}

pub(crate) const QWEN: Tags = Tags {
    open: OPEN,
    close: CLOSE,
    parameter: "<parameter=",
    has_lines: true,
};

pub(crate) const MINIMAX: Tags = Tags {
    open: "<invoke name=",
    close: "</invoke>",
    parameter: "<parameter name=",
    has_lines: false,
};

/// Whether a text begins as such a call and does not end as one.
pub(crate) fn is_incomplete(text: &str, tags: &Tags) -> bool {
    text.trim_start().starts_with(tags.open) && split(text, tags).is_none()
}

/// As [`is_incomplete`], of GLM's calls.
pub(crate) fn is_incomplete_with_keys(text: &str) -> bool {
    !text.trim_start().starts_with(['{', '[', '<']) && text.contains(KEY) && split_keys(text).is_none()
}

/// The calls that a text consists of; none of other texts.
pub(crate) fn parse(text: &str, tags: &Tags, tools: &[Value]) -> Vec<Call> {
    calls(split(text, tags).unwrap_or_default(), tools)
}

/// As [`parse`], of GLM's calls. They have no end of their own, so the text has to be whole.
pub(crate) fn parse_with_keys(text: &str, tools: &[Value]) -> Vec<Call> {
    calls(split_keys(text).into_iter().collect(), tools)
}

/// Schemas of tools say which arguments are text. Where a tool is unknown, nothing is a call.
fn calls(calls: Vec<Parts<'_>>, tools: &[Value]) -> Vec<Call> {
    let call = |(name, texts): (&str, Vec<(&str, &str)>)| {
        let tool = tools.iter().find(|tool| tool["function"]["name"] == name)?;
        let schema = &tool["function"]["parameters"];
        let argument = |(name, text): (&str, &str)| {
            (
                name.to_owned(),
                argument(text, &schema["properties"][name], schema),
            )
        };
        Some(Call {
            name: name.to_owned(),
            arguments: Value::Object(texts.into_iter().map(argument).collect::<Map<_, _>>()),
        })
    };
    let calls = calls.into_iter().map(call);
    calls.collect::<Option<_>>().unwrap_or_default()
}

/// A name, and names and texts of arguments.
type Parts<'a> = (&'a str, Vec<(&'a str, &'a str)>);

fn split<'a>(text: &'a str, tags: &Tags) -> Option<Vec<Parts<'a>>> {
    let mut calls = Vec::new();
    let mut rest = text.trim();
    while !rest.is_empty() {
        let (name, after) = rest.strip_prefix(tags.open)?.split_once('>')?;
        let mut arguments = Vec::new();
        rest = after.trim_start();
        while let Some(parameter) = rest.strip_prefix(tags.parameter) {
            let (name, value) = parameter.split_once('>')?;
            // Files that are written may contain the tag.
            let ends = |at: &usize| {
                let after = value[at + PARAMETER_END.len()..].trim_start();
                after.starts_with(tags.parameter) || after.starts_with(tags.close)
            };
            let end = value.match_indices(PARAMETER_END).map(|(at, _)| at).find(ends)?;
            rest = value[end + PARAMETER_END.len()..].trim_start();
            let mut value = &value[..end];
            if tags.has_lines {
                value = value.strip_prefix('\n').unwrap_or(value);
                value = value.strip_suffix('\n').unwrap_or(value);
            }
            arguments.push((name.trim_matches('"'), value));
        }
        rest = rest.strip_prefix(tags.close)?.trim_start();
        calls.push((name.trim_matches('"'), arguments));
    }
    Some(calls)
}

/// `name<arg_key>key</arg_key><arg_value>value</arg_value>`, on lines of their own or not.
fn split_keys(text: &str) -> Option<Parts<'_>> {
    const VALUE_END: &str = "</arg_value>";
    let (name, mut rest) = match text.split_once(KEY) {
        Some((name, _)) => (name.trim(), &text[name.len()..]),
        None => (text.trim(), ""),
    };
    let mut arguments = Vec::new();
    while let Some(key) = rest.trim_start().strip_prefix(KEY) {
        let (key, value) = key.split_once("</arg_key>")?;
        let value = value.trim_start().strip_prefix("<arg_value>")?;
        let ends = |at: &usize| {
            let after = value[at + VALUE_END.len()..].trim_start();
            after.is_empty() || after.starts_with(KEY)
        };
        let end = value.match_indices(VALUE_END).map(|(at, _)| at).find(ends)?;
        arguments.push((key, &value[..end]));
        rest = &value[end + VALUE_END.len()..];
    }
    rest.trim().is_empty().then_some((name, arguments))
}

fn argument(text: &str, schema: &Value, root: &Value) -> Value {
    let plain = || Value::String(text.to_owned());
    match text {
        // Optional texts are written so when they are left out.
        "null" if schema["type"] != "string" => Value::Null,
        _ if may_be_text(schema, root) => plain(),
        "True" => true.into(),
        "False" => false.into(),
        _ => serde_json::from_str(text).unwrap_or_else(|_| plain()),
    }
}
