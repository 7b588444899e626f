//! Calls as Gemma 4 writes them: a name, and arguments in braces, with tokens of its own around texts.

use serde_json::{Map, Value};

use crate::tools::Call;

/// Gemma's opening and closing tags of a call.
pub(crate) const OPEN: &str = "<|tool_call>";
pub(crate) const CLOSE: &str = "<tool_call|>";
/// Beginning of a call.
pub(crate) const CALL: &str = "call:";
/// Stands at both ends of a text.
const QUOTE: &str = "<|\"|>";
/// Maximum nesting; a model that repeats itself opens lists and objects endlessly.
const MAX_DEPTH: u32 = 100;
/// Special tokens that are a part of answers.
pub(crate) const SPECIAL_TOKENS: [&str; 5] = [OPEN, CLOSE, QUOTE, "<|channel>", "<channel|>"];

/// The calls that a text consists of; none of other texts, or where a tool is unknown.
pub(crate) fn parse(text: &str, tools: &[Value]) -> Vec<Call> {
    let mut calls = Vec::new();
    let mut rest = text.trim();
    while !rest.is_empty() {
        let Some((call, after)) = call(rest) else {
            return Vec::new();
        };
        if !tools.iter().any(|tool| tool["function"]["name"] == *call.name) {
            return Vec::new();
        }
        calls.push(call);
        rest = after.trim_start();
    }
    calls
}

fn call(text: &str) -> Option<(Call, &str)> {
    let text = text.strip_prefix(CALL)?;
    let (name, _) = text.split_once('{')?;
    let text = &text[name.len()..];
    // As it is written where a schema is enforced.
    let mut values = serde_json::Deserializer::from_str(text).into_iter::<Map<String, Value>>();
    let (arguments, rest) = match values.next() {
        Some(Ok(arguments)) => (arguments, &text[values.byte_offset()..]),
        _ => object(text, MAX_DEPTH)?,
    };
    let call = Call {
        name: name.trim().to_owned(),
        arguments: Value::Object(arguments),
    };
    Some((call, rest))
}

fn object(text: &str, depth: u32) -> Option<(Map<String, Value>, &str)> {
    let depth = depth.checked_sub(1)?;
    let mut rest = text.strip_prefix('{')?.trim_start();
    let mut fields = Map::new();
    loop {
        if let Some(after) = rest.strip_prefix('}') {
            return Some((fields, after));
        }
        let (key, after) = match quoted(rest) {
            Some((key, after)) => (key, after.trim_start().strip_prefix(':')?),
            None => rest.split_once(':')?,
        };
        let (value, after) = value(after.trim_start(), depth)?;
        fields.insert(key.trim().to_owned(), value);
        rest = after.trim_start();
        rest = rest.strip_prefix(',').unwrap_or(rest).trim_start();
    }
}

fn value(text: &str, depth: u32) -> Option<(Value, &str)> {
    let depth = depth.checked_sub(1)?;
    if let Some((text, after)) = quoted(text) {
        return Some((text.into(), after));
    }
    if text.starts_with('{') {
        let (fields, after) = object(text, depth)?;
        return Some((Value::Object(fields), after));
    }
    if let Some(mut rest) = text.strip_prefix('[') {
        let mut items = Vec::new();
        loop {
            rest = rest.trim_start();
            if let Some(after) = rest.strip_prefix(']') {
                return Some((Value::Array(items), after));
            }
            let (item, after) = value(rest, depth)?;
            items.push(item);
            rest = after.trim_start();
            rest = rest.strip_prefix(',').unwrap_or(rest);
        }
    }
    let end = text.find([',', '}', ']'])?;
    let bare = text[..end].trim();
    let value = serde_json::from_str(bare).unwrap_or_else(|_| bare.into());
    (!bare.is_empty()).then_some((value, &text[end..]))
}

fn quoted(text: &str) -> Option<(&str, &str)> {
    text.strip_prefix(QUOTE)?.split_once(QUOTE)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn arguments_are_read_as_they_were_meant() {
        let tools = [json!({ "function": { "name": "write" } })];
        let arguments = |text: &str| parse(text, &tools).pop().map(|call| call.arguments);
        for (text, expected) in [
            (
                r#"call:write{path:<|"|>a, {b}.rs<|"|>,lines:[1, 2.5],deep:{ok:true,no:null,bare:word}}"#,
                Some(
                    json!({ "path": "a, {b}.rs", "lines": [1, 2.5], "deep": { "ok": true, "no": null, "bare": "word" } }),
                ),
            ),
            (r#"call:write{"path": "a"}"#, Some(json!({ "path": "a" }))),
            ("call:write{}", Some(json!({}))),
            (r#"call:write{path:<|"|>a"#, None),
            ("call:write{path:}", None),
            ("call:read{}", None),
            ("write{}", None),
        ] {
            assert_eq!(arguments(text), expected, "{text}");
        }
        assert_eq!(parse("call:write{}call:write{}", &tools).len(), 2);
        assert_eq!(
            arguments(&("call:write{a:".to_owned() + &"[".repeat(100_000))),
            None
        );
    }
}
