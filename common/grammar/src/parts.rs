//! Grammars of answers that are free at first, or in places.

use serde_json::json;

use crate::source::{named, quoted};

const ANY: &str = "/(?s:.*)/";

/// An answer in the form of `source`, which the model may reason before, between tags. `is_open`: it reasons already.
pub fn after_reasoning(source: &str, [open, close]: [&str; 2], is_open: bool) -> String {
    let (optional, open) =
        if is_open { ("", String::new()) } else { ("?", format!("/\\s*/ {}", quoted(open))) };
    format!(
        "start: reasoning{optional} answer\nreasoning: thoughts /[ \\n]{{0,2}}/\nthoughts[lazy]: {open} {ANY} {}\n{}",
        quoted(close),
        named(source, "answer"),
    )
}

/// An answer in the form of `source` that begins with this text.
pub fn after_text(text: &str, source: &str) -> String {
    format!("start: {} answer\n{}", quoted(text), named(source, "answer"))
}

/// Text with any number of calls of `tools`, each in the form of `source` between two tags, with `gap` on both sides; or one
/// such call alone, as small models write it. What follows `thoughts` is none.
pub fn calls_in_text(
    source: &str,
    [open, close]: [&str; 2],
    gap: &str,
    thoughts: &str,
    tools: &[&str],
) -> String {
    let gap = quoted(gap);
    format!(
        "start: form | call* TEXT\ncall: before {gap} form {gap} {}\nbefore[lazy]: BEFORE {}\nBEFORE: TEXT & ~(/\\s*/ {} {ANY})\n{}\n{}",
        quoted(close),
        quoted(open),
        quoted(thoughts),
        text_without_call(tools),
        named(source, "form"),
    )
}

/// A call in the form of `source`, or a text.
pub fn call_or_text(source: &str, tools: &[&str]) -> String {
    format!("start: call | TEXT\n{}\n{}", text_without_call(tools), named(source, "call"),)
}

/// A text without `open`, the tag of a call, that does not begin as a call of `tools` does either.
pub fn text_without_calls(open: &str, tools: &[&str]) -> String {
    format!("start: PLAIN\nPLAIN: TEXT & ~({ANY} {} {ANY})\n{}", quoted(open), text_without_call(tools))
}

/// Text that does not begin as a call does.
fn text_without_call(tools: &[&str]) -> String {
    let beginning = |name: &&str| quoted(&format!("{{\"name\": {}", json!(name)));
    let beginnings: Vec<String> = tools.iter().map(beginning).collect();
    format!("TEXT: {ANY} & ~(({}) {ANY})", beginnings.join(" | "))
}
