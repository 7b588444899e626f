use std::sync::Arc;

use serde_json::{Value, json};

use super::{Call, Part, append};
use crate::call_format::CallFormat;
use crate::channels::{HARMONY, RECIPIENTS};
use crate::conversation::{AnswerStart, RequiredTool};
use crate::parser::AnswerParser;
use crate::reasoning::Tags;

mod faults;
mod formats;
mod properties;

/// An answer and its expected parts.
type Case = (&'static str, Vec<Part>);

fn tools() -> Arc<[Value]> {
    let schema = json!({
        "properties": {
            "path": { "type": "string" },
            "text": { "type": "string" },
            "lines": { "type": "integer" },
            "kinds": { "type": "array", "items": { "type": "string" } },
            "paths": { "anyOf": [{ "type": "string" }, { "type": "array" }] },
            "level": { "enum": ["1", "2"] },
            "note": { "type": ["string", "null"] },
            "size": { "oneOf": [{ "type": "string" }, { "type": "number" }] },
            "zip": { "allOf": [{ "$ref": "#/$defs/zip" }] },
            "options": { "type": "object" },
            "circle": { "$ref": "#/properties/circle" },
        },
        "required": ["path"],
        "$defs": { "zip": { "type": "string" } },
    });
    ["read", "write"].map(|name| json!({ "function": { "name": name, "parameters": schema } })).into()
}

/// A parser for the family whose marks the answer has.
fn parser_for(answer: &str) -> AnswerParser {
    let start = AnswerStart::default();
    if answer.starts_with("<|channel|>") {
        AnswerParser::of_channels(&HARMONY, &start, tools())
    } else if answer.starts_with(" to=") || answer.starts_with("<|message|>") {
        AnswerParser::of_channels(&RECIPIENTS, &start, tools())
    } else {
        AnswerParser::new(&start, Tags::of("</think>"), tools())
    }
}

/// All parts, with neighbouring texts joined.
fn events(pieces: &[&str], is_cut: bool) -> Vec<Part> {
    let mut parser = parser_for(&pieces.concat());
    let mut parts: Vec<Part> = pieces.iter().flat_map(|piece| parser.push(piece)).collect();
    parts.extend(if is_cut { parser.cut() } else { parser.finish() });
    let mut joined = Vec::new();
    parts.into_iter().for_each(|part| append(&mut joined, part));
    joined
}

/// Checks the order and content of streamed calls, and returns the parts that a client without a stream gets.
fn delivered(events: Vec<Part>) -> Vec<Part> {
    let mut begun: Option<(String, String)> = None;
    let mut parts = Vec::new();
    for event in events {
        match (event, begun.take()) {
            (Part::CallStart(name), None) => begun = Some((name, String::new())),
            (Part::CallDelta(delta), Some((name, json))) => begun = Some((name, json + &delta)),
            (Part::CallAbort, Some((_, json))) => {
                assert!(serde_json::from_str::<Value>(&json).is_err(), "{json}")
            }
            (Part::Call(whole), Some((name, json))) => {
                assert_eq!(call(&name, serde_json::from_str(&json).unwrap()), Part::Call(whole.clone()));
                parts.push(Part::Call(whole));
            }
            (part @ (Part::Reasoning(_) | Part::Text(_) | Part::Call(_)), None) => append(&mut parts, part),
            (event, begun) => panic!("{event:?} after {begun:?}"),
        }
    }
    assert_eq!(begun, None);
    parts
}

fn characters(text: &str) -> Vec<&str> {
    text.split_inclusive(|_| true).collect()
}

/// The delivered parts, which are the same for the whole text and for single characters.
fn parse(answer: &str, is_cut: bool) -> Vec<Part> {
    let whole = events(&[answer], is_cut);
    assert_eq!(events(&characters(answer), is_cut), whole, "{answer}");
    delivered(whole)
}

fn call(name: &str, arguments: Value) -> Part {
    Part::Call(Call { name: name.into(), arguments })
}

fn read() -> Part {
    call("read", json!({ "path": "a.rs" }))
}

fn text(text: &str) -> Part {
    Part::Text(text.into())
}

#[test]
fn forced_call_prefix_parses_as_a_tool_call() -> Result<(), pomona_grammar::GrammarError> {
    let tools = [json!({ "type": "function", "function": { "name": "read", "parameters": null } })];
    for format in [CallFormat::Tagged, CallFormat::Bare, CallFormat::Marked] {
        let named = RequiredTool::Named("read".into());
        let mut parser = AnswerParser::of_text(self::tools(), false);
        assert!(parser.push(&format.start(&named)).is_empty());
        let mut parts = parser.push(&format!("{{\"path\": \"a.rs\"}}{}", format.after_arguments()));
        parts.extend(parser.finish());
        assert_eq!(parts, [call("read", json!({ "path": "a.rs" }))]);
        for tool in [&named, &RequiredTool::Any] {
            pomona_grammar::check(&format.grammar_after_start(tool, &tools))?;
        }
        pomona_grammar::check(&format.grammar(&tools))?;
    }
    let schema = json!({ "properties": { "path": { "type": "string" } }, "required": ["path"] });
    let tools = [json!({ "type": "function", "function": { "name": "read", "parameters": schema } })];
    let format = CallFormat::Functions;
    let mut parser = AnswerParser::of_text(self::tools(), false);
    assert!(parser.push(&format.start(&RequiredTool::Any)).is_empty());
    parser.push("read>\n<parameter=path>\na.rs\n</parameter>\n</function>");
    assert_eq!(parser.finish(), [call("read", json!({ "path": "a.rs" }))]);
    for tool in [RequiredTool::Named("read".into()), RequiredTool::Any] {
        pomona_grammar::check(&format.grammar_after_start(&tool, &tools))?;
    }
    Ok(())
}
