//! Calls that are one JSON object with a name and arguments.

use super::cursor::{Cursor, Halt, require};
use super::draft::Draft;
use super::json::{self, JsonReader};
use super::tags::CLOSE;

/// Markdown's mark around code.
pub(super) const FENCE: &str = "```";
/// Granite 3's token before a list of calls.
pub(crate) const GRANITE_LIST: &str = "<|tool_call|>";
/// Nemotron Nano 2's tags around such a list.
pub(crate) const NEMOTRON_LIST: [&str; 2] = ["<TOOLCALL>", "</TOOLCALL>"];

/// The evidence that an object is meant as a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Evidence {
    /// A tag or token precedes it.
    Marked,
    /// It begins the answer. It has to name a known tool, or to have arguments.
    Bare,
    /// It begins an answer that may be JSON. It has to name a known tool.
    Typed,
    /// It is in a code block. That has to be the whole answer, and to name a known tool.
    Fenced,
}

#[derive(Debug)]
enum State {
    Key,
    /// Before the value of `arguments`.
    Value,
    Arguments(JsonReader),
    /// In arguments that are a string with JSON in it.
    Encoded(JsonReader, Box<Draft>),
    Comma,
    Closed,
}

/// Reads an object from behind its opening brace.
#[derive(Debug)]
pub(super) struct Envelope {
    pub(super) evidence: Evidence,
    state: State,
}

impl Envelope {
    pub(super) fn new(evidence: Evidence) -> Self {
        Self { evidence, state: State::Key }
    }

    /// Whether no member has begun that is incomplete.
    pub(super) fn may_end(&self) -> bool {
        matches!(self.state, State::Comma | State::Closed)
    }

    /// Makes one step, and returns whether the call is complete.
    pub(super) fn step(&mut self, text: &mut Cursor<'_>, draft: &mut Draft) -> Result<bool, Halt> {
        match &mut self.state {
            State::Arguments(reader) => {
                if reader.step(text, draft)? {
                    self.state = State::Comma;
                }
            }
            State::Encoded(reader, string) => {
                if reader.step(text, string)? {
                    let json: String = serde_json::from_str(string.json()).map_err(|_| Halt::Broken)?;
                    json::read_into(if json.trim().is_empty() { "{}" } else { &json }, draft)?;
                    self.state = State::Comma;
                }
            }
            State::Closed => return self.end(text, draft).map(|()| true),
            _ if text.skip_space()? => {}
            State::Value => self.state = arguments(text)?,
            State::Key | State::Comma if text.eat("}")? => self.state = State::Closed,
            State::Key => self.member(text, draft)?,
            State::Comma if text.eat(",")? => self.state = State::Key,
            State::Comma => {
                // Models forget the last brace.
                require(draft.is_closed() && text.ends_or_sees(&[CLOSE])?)?;
                self.state = State::Closed;
            }
        }
        draft.is_tentative = match self.evidence {
            Evidence::Marked => false,
            Evidence::Bare | Evidence::Typed => !draft.is_known(),
            Evidence::Fenced => true,
        };
        Ok(false)
    }

    fn member(&mut self, text: &mut Cursor<'_>, draft: &mut Draft) -> Result<(), Halt> {
        let key =
            if text.sees_any(&["\"", "'"])? { quoted(text)? } else { text.take_while(char::is_alphabetic)? };
        require(text.eat_after_blank(":")?)?;
        *text = text.after_blank()?;
        self.state = match key {
            // OpenAI's shape; its second closing brace is skipped as a surplus one.
            "function" if text.eat("{")? => State::Key,
            "name" | "function" => {
                draft.set_name(quoted(text)?)?;
                State::Comma
            }
            "arguments" | "parameters" if draft.json().is_empty() => State::Value,
            "id" | "type" => {
                if text.take_while(|next| next.is_ascii_digit())?.is_empty() {
                    quoted(text)?;
                }
                State::Comma
            }
            // It may be an argument in the wrong place.
            _ => return Err(Halt::Broken),
        };
        Ok(())
    }

    fn end(&self, text: &mut Cursor<'_>, draft: &mut Draft) -> Result<(), Halt> {
        json::require_end(*text)?;
        match self.evidence {
            Evidence::Marked => {}
            Evidence::Bare => require(draft.is_known() || draft.is_closed())?,
            Evidence::Typed => require(draft.is_known())?,
            Evidence::Fenced => {
                require(draft.is_known() && text.eat_after_blank(FENCE)? && text.ends_or_sees(&[])?)?;
            }
        }
        if draft.json().is_empty() {
            draft.value("{}");
        }
        Ok(())
    }
}

fn arguments(text: &mut Cursor<'_>) -> Result<State, Halt> {
    if text.eat("null")? || text.eat("None")? {
        Ok(State::Comma)
    } else if text.sees_any(&["\"", "'"])? {
        Ok(State::Encoded(JsonReader::default(), Box::default()))
    } else {
        require(text.sees("{")?).map(|()| State::Arguments(JsonReader::default()))
    }
}

/// Reads a short string without escapes.
fn quoted<'a>(text: &mut Cursor<'a>) -> Result<&'a str, Halt> {
    let quote = text.take()?;
    require(quote == '"' || quote == '\'')?;
    let string = text.take_while(|next| next != quote && next != '\\')?;
    require(text.take()? == quote).map(|()| string)
}
