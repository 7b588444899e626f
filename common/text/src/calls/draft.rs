//! A call while it is read: its name, and its arguments as JSON that only grows.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use serde_json::Value;

use super::cursor::{Halt, require};
use super::part::{Call, Part, append};
use super::schema::Types;

/// Shorter arguments are sent whole, so that most broken calls never begin.
const STREAM_FROM_BYTES: usize = 64;
/// Maximum nesting; a model that repeats itself opens lists and objects endlessly.
const MAX_DEPTH: usize = 100;
/// Digits that survive in an `f64`.
const EXACT_DIGITS: usize = 15;

/// An open object or array.
#[derive(Debug, Default)]
struct Frame {
    is_object: bool,
    is_filled: bool,
    /// The current member's key, and where its value begins.
    member: Option<(String, usize)>,
    /// Where the values of earlier members are.
    members: BTreeMap<String, Range<usize>>,
}

#[derive(Debug, Default)]
pub(super) struct Draft {
    tools: Arc<[Value]>,
    name: Option<String>,
    /// Index in `tools`, if the tool is known.
    tool: Option<usize>,
    json: String,
    frames: Vec<Frame>,
    /// Bytes of `json` that were streamed.
    sent: usize,
    /// The text may turn out to be no call, so nothing is streamed.
    pub(super) is_tentative: bool,
    /// Only `json` has all digits of a number.
    has_long_number: bool,
}

impl Draft {
    pub(super) fn new(tools: Arc<[Value]>) -> Self {
        Self { tools, ..Self::default() }
    }

    /// Names the tool: one of the request's, or anything that looks like a name.
    pub(super) fn set_name(&mut self, name: &str) -> Result<(), Halt> {
        let find = |name: &str| self.tools.iter().position(|tool| tool["function"]["name"] == name);
        let name = match name.split_once('.') {
            // Muse-Glimmer's prompt offers the tool `read` as `read.*`.
            Some((namespace, own)) if namespace == own && find(name).is_none() && find(own).is_some() => own,
            _ => name,
        };
        let tool = find(name);
        let is_name = name.starts_with(|c: char| c.is_alphanumeric() || c == '_')
            && name.chars().all(|c| c.is_alphanumeric() || "_-.:/".contains(c));
        require(self.name.is_none() && (tool.is_some() || is_name))?;
        (self.name, self.tool) = (Some(name.to_owned()), tool);
        Ok(())
    }

    pub(super) fn has_name(&self) -> bool {
        self.name.is_some()
    }

    pub(super) fn is_known(&self) -> bool {
        self.tool.is_some()
    }

    pub(super) fn json(&self) -> &str {
        &self.json
    }

    /// Whether the arguments are complete.
    pub(super) fn is_closed(&self) -> bool {
        !self.json.is_empty() && self.frames.is_empty()
    }

    /// Types of the innermost open object or array.
    pub(super) fn container_types(&self) -> Types<'_> {
        self.types_at(self.frames.len().saturating_sub(1))
    }

    /// Types of the value that is next.
    pub(super) fn value_types(&self) -> Types<'_> {
        self.types_at(self.frames.len())
    }

    fn types_at(&self, depth: usize) -> Types<'_> {
        let tool = self.tool.map_or(&Value::Null, |at| &self.tools[at]);
        let root = Types::of(&tool["function"]["parameters"]);
        self.frames[..depth]
            .iter()
            .fold(root, |types, frame| types.child(frame.member.as_ref().map(|(key, _)| key.as_str())))
    }

    /// Whether the innermost object has this key already.
    pub(super) fn has_key(&self, key: &str) -> bool {
        self.frames.last().is_some_and(|frame| {
            frame.members.contains_key(key) || frame.member.as_ref().is_some_and(|(last, _)| last == key)
        })
    }

    pub(super) fn open(&mut self, is_object: bool) -> Result<(), Halt> {
        require(self.frames.len() < MAX_DEPTH)?;
        self.value(if is_object { "{" } else { "[" });
        self.frames.push(Frame { is_object, ..Frame::default() });
        Ok(())
    }

    pub(super) fn close(&mut self) -> Result<(), Halt> {
        self.end_member()?;
        let frame = self.frames.pop().ok_or(Halt::Broken)?;
        self.json.push(if frame.is_object { '}' } else { ']' });
        Ok(())
    }

    pub(super) fn key(&mut self, key: &str) -> Result<(), Halt> {
        self.end_member()?;
        let frame = self.frames.last_mut().ok_or(Halt::Broken)?;
        if std::mem::replace(&mut frame.is_filled, true) {
            self.json.push(',');
        }
        self.json.push_str(&format!("{}:", Value::from(key)));
        frame.member = Some((key.to_owned(), self.json.len()));
        Ok(())
    }

    /// Fails if the member gives a key a second, different value: either choice would drop the other.
    fn end_member(&mut self) -> Result<(), Halt> {
        let frame = self.frames.last_mut().ok_or(Halt::Broken)?;
        let Some((key, start)) = frame.member.take() else {
            return Ok(());
        };
        let earlier = frame.members.insert(key, start..self.json.len());
        require(earlier.is_none_or(|earlier| self.json[earlier] == self.json[start..]))
    }

    /// Adds a value, or its beginning.
    pub(super) fn value(&mut self, json: &str) {
        if let Some(frame) = self.frames.last_mut().filter(|frame| !frame.is_object)
            && std::mem::replace(&mut frame.is_filled, true)
        {
            self.json.push(',');
        }
        let mut numbers = json.split(|c: char| !c.is_ascii_digit() && c != '.');
        self.has_long_number |= !json.starts_with('"') && numbers.any(|number| number.len() > EXACT_DIGITS);
        self.json.push_str(json);
    }

    pub(super) fn string(&mut self, text: &str) {
        self.value(&Value::from(text).to_string());
    }

    pub(super) fn open_string(&mut self) {
        self.value("\"");
    }

    pub(super) fn character(&mut self, character: char) {
        if character >= ' ' && character != '"' && character != '\\' {
            return self.json.push(character);
        }
        let quoted = Value::from(character.to_string()).to_string();
        self.json.push_str(&quoted[1..quoted.len() - 1]);
    }

    pub(super) fn close_string(&mut self) {
        self.json.push('"');
    }

    /// Streams what is new, but never the last brace: deltas of a call that fails must not parse.
    pub(super) fn stream(&mut self, parts: &mut Vec<Part>) {
        if !self.is_tentative && self.json.len() >= STREAM_FROM_BYTES {
            self.send(self.json.len() - usize::from(self.is_closed()), parts);
        }
    }

    fn send(&mut self, end: usize, parts: &mut Vec<Part>) {
        let Some(name) = &self.name else { return };
        if self.sent == 0 {
            parts.push(Part::CallStart(name.clone()));
        }
        append(parts, Part::CallDelta(self.json[self.sent..end].to_owned()));
        self.sent = end;
    }

    pub(super) fn complete(&mut self, parts: &mut Vec<Part>) -> Result<(), Halt> {
        let name = self.name.clone().ok_or(Halt::Broken)?;
        let arguments = Value::Object(serde_json::from_str(&self.json).map_err(|_| Halt::Broken)?);
        if self.sent > 0 || self.has_long_number {
            self.send(self.json.len(), parts);
        }
        parts.push(Part::Call(Call { name, arguments }));
        Ok(())
    }

    pub(super) fn abort(&self, parts: &mut Vec<Part>) {
        if self.sent > 0 {
            parts.push(Part::CallAbort);
        }
    }
}
