//! Calls of tools in the text of an answer.
//!
//! Models write a call as JSON, in `<tool_call>` tags (Hermes, Qwen, SmolLM2) or as the whole answer (Llama 3), as a
//! name and JSON behind special tokens (Mistral), with tags for arguments (Qwen 3 Coder, GLM, MiniMax), or in braces
//! (Gemma 4).

use std::sync::Arc;

use serde_json::{Map, Value, json};

use crate::call_format::{ARGUMENTS, CALL_ID, CALLS};
use crate::function_tags::{MINIMAX, QWEN};
use crate::reasoning::overlap;
use crate::tools::{CLOSE, Call, OPEN};
use crate::{braces, function_tags};

/// A part of an answer.
#[derive(Debug, Clone, PartialEq)]
pub enum Part {
    /// Reasoning before the answer.
    Reasoning(String),
    /// Text for the reader.
    Text(String),
    Call(Call),
}

/// A model family's tags around calls, and the parser of their content.
struct Enclosure {
    open: &'static str,
    close: &'static str,
    /// Whether the closing tag that follows a text is a part of an argument.
    is_incomplete: fn(&str) -> bool,
    parse: fn(&str, &[Value]) -> Vec<Call>,
}

const ENCLOSURES: [Enclosure; 2] = [
    Enclosure {
        open: braces::OPEN,
        close: braces::CLOSE,
        is_incomplete: |_| false,
        parse: braces::parse,
    },
    Enclosure {
        open: "<minimax:tool_call>",
        close: "</minimax:tool_call>",
        is_incomplete: |text| function_tags::is_incomplete(text, &MINIMAX),
        parse: |text, tools| function_tags::parse(text, &MINIMAX, tools),
    },
];

/// Separates calls from text while an answer arrives. The result does not depend on how the text is cut into pieces.
#[derive(Debug)]
pub(crate) struct CallParser {
    /// Definitions of the tools; calls of others are text.
    tools: Arc<[Value]>,
    state: State,
    /// Received, but not assigned yet.
    held: String,
    /// Length of `held` from which on it is worth parsing again: a long call must not be parsed with each token.
    due: usize,
    /// White space that follows text. It is dropped next to calls.
    blank: String,
    follows_call: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// Nothing but white space has arrived.
    Start,
    Text,
    /// After an opening `<tool_call>`.
    Tagged,
    /// After Mistral's `[TOOL_CALLS]` token.
    Marked,
    /// After `<function=` without a preceding `<tool_call>`.
    Function,
    /// After the opening tag of this entry of `ENCLOSURES`.
    Enclosed(usize),
    /// The answer begins like JSON, and is assigned at its end.
    Json,
}

impl CallParser {
    /// A parser for answers to a request with these tools.
    pub(crate) fn new(tools: Arc<[Value]>) -> Self {
        Self {
            tools,
            state: State::Start,
            held: String::new(),
            due: 0,
            blank: String::new(),
            follows_call: false,
        }
    }

    /// Adds text; gives the parts that are complete.
    pub(crate) fn push(&mut self, text: &str) -> Vec<Part> {
        self.held.push_str(text);
        let mut parts = Vec::new();
        while self.advance(&mut parts) {}
        parts
    }

    /// Makes one transition. Returns `false` if that needs more text.
    fn advance(&mut self, parts: &mut Vec<Part>) -> bool {
        match self.state {
            State::Start => match self.held.trim_start().chars().next() {
                None => return false,
                Some('{' | '[') => self.state = State::Json,
                Some(_) => self.state = State::Text,
            },
            State::Json => {
                if self.held.len() < self.due {
                    return false;
                }
                if is_incomplete(&self.held) || !self.calls(&self.held).0.is_empty() {
                    self.due = self.held.len() + self.held.len() / 8;
                    return false;
                }
                self.state = State::Text;
            }
            State::Text => return self.scan_text(parts),
            State::Tagged => {
                let Some(at) = self.find_tagged_end() else {
                    return false;
                };
                let body = self.take_until(at, CLOSE);
                self.end_tagged(&body, CLOSE, parts);
            }
            State::Function => {
                let ends = self.held.match_indices(function_tags::CLOSE);
                let mut ends = ends.map(|(at, tag)| at + tag.len());
                let call = |end: usize| [function_tags::OPEN, &self.held[..end]].concat();
                let Some(end) = ends.find(|end| !function_tags::is_incomplete(&call(*end), &QWEN)) else {
                    return false;
                };
                self.end_function(end, parts);
            }
            State::Enclosed(nth) => {
                let tags = &ENCLOSURES[nth];
                let mut ends = self.held.match_indices(tags.close).map(|(at, _)| at);
                let is_end = |at: &usize| {
                    !(tags.is_incomplete)(&self.held[..*at])
                        || is_followed_by_call(&self.held, *at, tags.close, tags.open)
                };
                let Some(at) = ends.find(is_end) else {
                    return false;
                };
                let body = self.take_until(at, tags.close);
                self.end_enclosed(tags, &body, tags.close, parts);
            }
            State::Marked => {
                if is_incomplete_marked(&self.held) {
                    return false;
                }
                self.end_marked(parts);
            }
        }
        true
    }

    /// Emits the text before the next tag. Returns whether there is such a tag.
    fn scan_text(&mut self, parts: &mut Vec<Part>) -> bool {
        let openings = [
            (OPEN, State::Tagged),
            (CALLS, State::Marked),
            // Qwen 3 Coder leaves the first tag out at times.
            (function_tags::OPEN, State::Function),
            (ENCLOSURES[0].open, State::Enclosed(0)),
            (ENCLOSURES[1].open, State::Enclosed(1)),
            (CLOSE, State::Text),
        ];
        let found = openings.map(|(tag, next)| Some((self.held.find(tag)?, tag, next)));
        let first = found.into_iter().flatten().min_by_key(|(at, ..)| *at);
        let Some((at, tag, next)) = first else {
            let keep = openings.map(|(tag, _)| overlap(&self.held, tag));
            let keep = keep.into_iter().max().unwrap_or_default();
            let rest = self.held.split_off(self.held.len() - keep);
            let text = std::mem::replace(&mut self.held, rest);
            self.add_text(text, parts);
            return false;
        };
        let text = self.take_until(at, tag);
        self.add_text(text, parts);
        if tag == CLOSE && !self.follows_call {
            self.add_text(tag.to_owned(), parts);
        }
        self.state = next;
        true
    }

    /// Finds the closing tag of a tagged call.
    fn find_tagged_end(&self) -> Option<usize> {
        // Arguments may contain the closing tag: the JSON before that one is incomplete.
        let mut ends = self.held.match_indices(CLOSE).map(|(at, _)| at);
        let is_in_tags = |text: &str| {
            function_tags::is_incomplete(text, &QWEN) || function_tags::is_incomplete_with_keys(text)
        };
        let is_end = |at: &usize| {
            let text = &self.held[..*at];
            !is_incomplete(text) && (!is_in_tags(text) || is_followed_by_call(&self.held, *at, CLOSE, OPEN))
        };
        ends.find(is_end)
    }

    /// Takes the held text before the tag at `at`, and drops the tag.
    fn take_until(&mut self, at: usize, tag: &str) -> String {
        let rest = self.held.split_off(at + tag.len());
        let mut text = std::mem::replace(&mut self.held, rest);
        text.truncate(at);
        text
    }

    /// Ends the answer. A call without its closing tag counts if its JSON is complete.
    pub(crate) fn finish(&mut self) -> Vec<Part> {
        let mut parts = Vec::new();
        if self.state == State::Json {
            let held = std::mem::take(&mut self.held);
            let (calls, rest) = self.calls(&held);
            rest.clone_into(&mut self.held);
            self.add_calls(calls, &mut parts);
            self.state = State::Text;
            parts.extend(self.push(""));
        }
        while matches!(
            self.state,
            State::Tagged | State::Marked | State::Function | State::Enclosed(_)
        ) {
            if let State::Enclosed(nth) = self.state {
                let body = std::mem::take(&mut self.held);
                self.end_enclosed(&ENCLOSURES[nth], &body, "", &mut parts);
            } else if self.state == State::Marked {
                self.end_marked(&mut parts);
            } else if self.state == State::Function {
                self.end_function(self.held.len(), &mut parts);
            } else {
                let body = std::mem::take(&mut self.held);
                self.end_tagged(&body, "", &mut parts);
            }
            parts.extend(self.push(""));
        }
        let held = std::mem::take(&mut self.held);
        self.add_text(held, &mut parts);
        if !self.follows_call && !self.blank.is_empty() {
            parts.push(Part::Text(std::mem::take(&mut self.blank)));
        }
        parts
    }

    /// Adds the calls of a tagged body. Without any, the tag is text, and the body is searched for another one.
    fn end_tagged(&mut self, body: &str, close: &str, parts: &mut Vec<Part>) {
        let mut tagged = function_tags::parse(body, &QWEN, &self.tools);
        if tagged.is_empty() && !close.is_empty() {
            tagged = function_tags::parse_with_keys(body, &self.tools);
        }
        let (calls, rest) = match tagged.is_empty() {
            true => self.calls(body),
            false => (tagged, ""),
        };
        if calls.is_empty() {
            self.add_text(OPEN.to_owned(), parts);
            self.held.insert_str(0, &[body, close].concat());
        } else {
            self.add_calls(calls, parts);
            self.add_text(rest.to_owned(), parts);
        }
        self.state = State::Text;
    }

    /// As `end_tagged`, of what lies between other tags.
    fn end_enclosed(&mut self, tags: &Enclosure, body: &str, close: &str, parts: &mut Vec<Part>) {
        let calls = (tags.parse)(body, &self.tools);
        if calls.is_empty() {
            self.add_text([tags.open, body, close].concat(), parts);
        }
        self.add_calls(calls, parts);
        self.state = State::Text;
    }

    /// As `end_tagged`, of a call that is `end` bytes of what is held.
    fn end_function(&mut self, end: usize, parts: &mut Vec<Part>) {
        let call = [function_tags::OPEN, &self.held[..end]].concat();
        let calls = function_tags::parse(&call, &QWEN, &self.tools);
        if calls.is_empty() {
            self.add_text(function_tags::OPEN.to_owned(), parts);
        } else {
            self.held.drain(..end);
            self.add_calls(calls, parts);
        }
        self.state = State::Text;
    }

    /// As `end_tagged`, of what follows Mistral's mark: a name and its arguments, or a list of calls.
    fn end_marked(&mut self, parts: &mut Vec<Part>) {
        let held = std::mem::take(&mut self.held);
        let (calls, rest) = match held.split_once(ARGUMENTS) {
            Some((name, arguments)) if !held.trim_start().starts_with('[') => {
                let name = name.split(CALL_ID).next().unwrap_or_default().trim_start();
                let mut values = serde_json::Deserializer::from_str(arguments).into_iter::<Value>();
                let value = values.next().and_then(Result::ok);
                let call = value.and_then(|value| self.call(json!({ "name": name, "arguments": value })));
                (call.into_iter().collect(), &arguments[values.byte_offset()..])
            }
            _ => self.calls(&held),
        };
        if calls.is_empty() {
            self.add_text(CALLS.to_owned(), parts);
            self.held = held;
        } else {
            self.held = rest.to_owned();
            self.add_calls(calls, parts);
        }
        self.state = State::Text;
    }

    fn add_text(&mut self, text: String, parts: &mut Vec<Part>) {
        let mut text = std::mem::take(&mut self.blank) + &text;
        self.blank = text.split_off(text.trim_end().len());
        if self.follows_call {
            text.drain(..text.len() - text.trim_start().len());
        }
        if !text.is_empty() {
            self.follows_call = false;
            parts.push(Part::Text(text));
        }
    }

    fn add_calls(&mut self, calls: Vec<Call>, parts: &mut Vec<Part>) {
        if !calls.is_empty() {
            self.blank.clear();
            self.follows_call = true;
            parts.extend(calls.into_iter().map(Part::Call));
        }
    }

    /// The calls that a text begins with, and what follows them.
    fn calls<'a>(&self, text: &'a str) -> (Vec<Call>, &'a str) {
        let mut calls = Vec::new();
        let mut rest = text;
        loop {
            let mut values = serde_json::Deserializer::from_str(rest).into_iter::<Value>();
            let items = match values.next() {
                Some(Ok(Value::Array(items))) => items,
                Some(Ok(value)) => vec![value],
                Some(Err(_)) | None => return (calls, rest),
            };
            let found: Option<Vec<Call>> = items.into_iter().map(|item| self.call(item)).collect();
            let Some(found) = found.filter(|found| !found.is_empty()) else {
                return (calls, rest);
            };
            calls.extend(found);
            // Llama separates calls by semicolons, and small models close a bracket too many.
            rest = rest[values.byte_offset()..]
                .trim_start_matches(|c: char| c.is_whitespace() || matches!(c, ';' | ',' | '}' | ']'));
        }
    }

    fn call(&self, mut value: Value) -> Option<Call> {
        let fields = value.as_object_mut()?;
        let name = fields.get("name")?.as_str()?.to_owned();
        if !self.tools.iter().any(|tool| tool["function"]["name"] == *name) {
            return None;
        }
        let arguments = fields.remove("arguments").or_else(|| fields.remove("parameters"));
        let arguments = match arguments.unwrap_or(Value::Null) {
            Value::Null => Value::Object(Map::new()),
            Value::String(text) => serde_json::from_str(&text).ok()?,
            value => value,
        };
        arguments.is_object().then_some(Call { name, arguments })
    }
}

/// Whether another call follows a closing tag: the one before it has ended, whatever it lacks.
fn is_followed_by_call(text: &str, at: usize, close: &str, open: &str) -> bool {
    text[at + close.len()..].trim_start().starts_with(open)
}

/// Whether a text ends within the call that follows Mistral's mark.
fn is_incomplete_marked(text: &str) -> bool {
    let text = text.trim_start();
    if text.is_empty() {
        return true;
    }
    if text.starts_with('[') {
        return is_incomplete(text);
    }
    match text.split_once(ARGUMENTS) {
        Some((_, arguments)) => arguments.trim_start().is_empty() || is_incomplete(arguments),
        // Names have no white space.
        None => !text.contains(char::is_whitespace),
    }
}

/// Whether a text ends within its first JSON value.
fn is_incomplete(text: &str) -> bool {
    let mut values = serde_json::Deserializer::from_str(text).into_iter::<Value>();
    matches!(values.next(), Some(Err(error)) if error.is_eof())
}

#[cfg(test)]
mod tests;
