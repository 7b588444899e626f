//! Grammars as text, in llguidance's variant of Lark.

use std::sync::OnceLock;

use llguidance::api::TopLevelGrammar;
use llguidance::toktrie::ApproximateTokEnv;
use llguidance::{Matcher, ParserFactory};
use serde_json::{Value, json};

use crate::GrammarError;
use crate::approximate::approximate;

#[derive(Debug, Clone, Copy)]
pub struct Schema<'a> {
    /// The schema; `null` is any object.
    pub schema: &'a Value,
    /// Whether unsupported conditions are approximated, see [`crate::needs_validation`]. Otherwise the grammar is refused.
    pub is_lenient: bool,
}

impl Schema<'_> {
    pub(crate) fn rule(self) -> String {
        let mut schema = match self.schema {
            Value::Object(_) => approximate(self.schema, self.is_lenient).schema,
            _ => json!({ "type": "object" }),
        };
        // As models write it on one line. Small ones would fill an answer with white space.
        schema["x-guidance"] = json!({
            "whitespace_flexible": false,
            "item_separator": ", ",
            "key_separator": ": ",
            "lenient": self.is_lenient,
        });
        format!("%json {schema}")
    }
}

/// Answers that match a schema.
pub fn json(schema: Schema<'_>) -> String {
    format!("start: {}", schema.rule())
}

/// Answers that are one of these texts.
pub fn choice(texts: &[String]) -> String {
    let texts: Vec<String> = texts.iter().map(|text| quoted(text)).collect();
    format!("start: {}", texts.join(" | "))
}

/// Answers that match a regular expression.
pub fn regex(pattern: &str) -> String {
    let mut escaped = String::new();
    let mut letters = pattern.chars();
    while let Some(letter) = letters.next() {
        match letter {
            '/' => escaped.push_str("\\/"),
            '\\' => {
                escaped.push(letter);
                escaped.extend(letters.next());
            }
            _ => escaped.push(letter),
        }
    }
    format!("start: /{escaped}/")
}

/// The rest of a call that is begun, up to `end`. Of each tool: the text before its arguments, and their schema.
pub fn call(tools: &[(String, Schema<'_>)], end: &str) -> String {
    let rules = tools.iter().enumerate().map(|(i, (before, schema))| {
        let body = format!("{} arguments_{i}", quoted(before));
        (body, format!("arguments_{i}: {}\n", schema.rule()))
    });
    one_of(rules, end)
}

/// One of some tools, then `end`. Of each: what it consists of, and the rules for that.
pub(crate) fn one_of(tools: impl Iterator<Item = (String, String)>, end: &str) -> String {
    let (mut names, mut source) = (Vec::new(), String::new());
    for (i, (body, rules)) in tools.enumerate() {
        names.push(format!("tool_{i}"));
        source.push_str(&format!("tool_{i}: {body} {}\n{rules}", quoted(end)));
    }
    format!("start: {}\n{source}", names.join(" | "))
}

/// Answers that either grammar allows.
pub fn either(sources: [&str; 2]) -> String {
    let [one, other] = sources;
    format!("start: one | other\n{}\n{}", named(one, "one"), named(other, "other"))
}

/// A grammar as the rule `name` of a larger one.
pub(crate) fn named(source: &str, name: &str) -> String {
    source.replacen("start:", &format!("{name}:"), 1)
}

/// A text as it stands; an empty one is nothing.
pub(crate) fn quoted(text: &str) -> String {
    match text {
        "" => String::new(),
        text => json!(text).to_string(),
    }
}

/// Checks a grammar without a model.
///
/// # Errors
/// What is wrong with it.
pub fn check(source: &str) -> Result<(), GrammarError> {
    static BYTES: OnceLock<Result<ParserFactory, String>> = OnceLock::new();
    let factory = BYTES.get_or_init(|| {
        let bytes = ApproximateTokEnv::single_byte_env();
        let factory = ParserFactory::new(&bytes, Default::default(), &[]);
        factory.map_err(|error| error.to_string())
    });
    let factory = factory.as_ref().map_err(|error| GrammarError::grammar(error))?;
    let grammar = TopLevelGrammar::from_lark(source.to_owned());
    match Matcher::new(factory.create_parser(grammar)).get_error() {
        Some(error) => Err(GrammarError::grammar(&error)),
        None => Ok(()),
    }
}
