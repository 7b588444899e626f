//! Answers of gpt-oss: messages that each have a channel, for reasoning, for calls and for the reader.

use std::sync::Arc;

use serde_json::{Map, Value};

use crate::calls::Part;
use crate::conversation::Message;
use crate::reasoning::overlap;
use crate::tools::Call;

const START: &str = "<|start|>";
pub(crate) const CHANNEL: &str = "<|channel|>";
const MESSAGE: &str = "<|message|>";
/// Tokens after a message.
const ENDS: [&str; 5] = ["<|end|>", "<|call|>", "<|return|>", START, CHANNEL];
/// Special tokens that are a part of answers.
pub(crate) const SPECIAL_TOKENS: [&str; 7] = [
    START,
    CHANNEL,
    MESSAGE,
    "<|constrain|>",
    "<|end|>",
    "<|call|>",
    "<|return|>",
];
/// The beginning of a message for the reader.
pub(crate) const FINAL: &str = "<|channel|>final<|message|>";
/// The beginning of a call, and what stands between its name and its arguments.
pub(crate) const TO_TOOL: &str = "<|channel|>commentary to=functions.";
pub(crate) const BEFORE_ARGUMENTS: &str = " <|constrain|>json<|message|>";

#[derive(Debug, Default, Clone, PartialEq, Eq)]
enum State {
    /// Before the text of a message.
    #[default]
    Header,
    Reasoning,
    Text,
    /// Arguments of this tool.
    Call(String),
}

/// Separates the messages of an answer while it arrives. The result does not depend on how the text is cut into pieces.
#[derive(Debug)]
pub(crate) struct ChannelParser {
    tools: Arc<[Value]>,
    state: State,
    held: String,
}

impl ChannelParser {
    /// A parser for an answer whose prompt ends with `opening`.
    pub(crate) fn new(opening: &str, tools: Arc<[Value]>) -> Self {
        let mut parser = Self {
            tools,
            state: State::Header,
            held: String::new(),
        };
        parser.push(opening);
        parser
    }

    /// Whether nothing for the reader has begun.
    pub(crate) fn is_reasoning(&self) -> bool {
        matches!(self.state, State::Header | State::Reasoning)
    }

    pub(crate) fn push(&mut self, text: &str) -> Vec<Part> {
        self.held.push_str(text);
        let mut parts = Vec::new();
        loop {
            if self.state == State::Header {
                match self.held.split_once(MESSAGE) {
                    Some((header, rest)) => {
                        self.state = state_after(header);
                        self.held = rest.to_owned();
                    }
                    None if may_be_header(&self.held) => return parts,
                    None => self.state = State::Text,
                }
            }
            let first = ENDS.iter().filter_map(|end| Some((self.held.find(end)?, *end)));
            let Some((at, end)) = first.min() else {
                if !matches!(self.state, State::Call(_)) {
                    let kept = ENDS.map(|end| overlap(&self.held, end)).into_iter().max();
                    let rest = self.held.split_off(self.held.len() - kept.unwrap_or_default());
                    let text = std::mem::replace(&mut self.held, rest);
                    self.add(text, &mut parts);
                }
                return parts;
            };
            let body = self.held[..at].to_owned();
            // A message may begin without an end of the one before.
            let skipped = if end == START || end == CHANNEL {
                0
            } else {
                end.len()
            };
            self.held.drain(..at + skipped);
            self.add(body, &mut parts);
            self.state = State::Header;
        }
    }

    /// Flushes buffered text at the end of the answer.
    pub(crate) fn finish(&mut self) -> Vec<Part> {
        let mut parts = Vec::new();
        let held = std::mem::take(&mut self.held);
        // A header without a message says nothing.
        if self.state != State::Header {
            self.add(held, &mut parts);
        }
        parts
    }

    fn add(&self, text: String, parts: &mut Vec<Part>) {
        let part = match &self.state {
            State::Call(name) => self.call(name, &text).map_or(Part::Text(text), Part::Call),
            _ if text.is_empty() => return,
            State::Reasoning => Part::Reasoning(text),
            State::Header | State::Text => Part::Text(text),
        };
        parts.push(part);
    }

    fn call(&self, name: &str, arguments: &str) -> Option<Call> {
        let mut tools = self.tools.iter();
        tools.find(|tool| tool["function"]["name"] == name)?;
        let arguments = match arguments.trim() {
            "" => Map::new(),
            text => serde_json::from_str(text).ok()?,
        };
        Some(Call {
            name: name.to_owned(),
            arguments: Value::Object(arguments),
        })
    }
}

/// Recipient of a message, by the header before its text.
fn state_after(header: &str) -> State {
    let is_end = |c: char| c.is_whitespace() || c == '<';
    let recipient = header.split_once("to=").map(|(_, rest)| rest);
    let recipient = recipient.and_then(|rest| rest.split(is_end).next());
    if let Some(name) = recipient {
        return State::Call(name.strip_prefix("functions.").unwrap_or(name).to_owned());
    }
    let channel = header.split_once(CHANNEL).map_or("", |(_, rest)| rest);
    match channel.trim_start().starts_with("analysis") {
        true => State::Reasoning,
        false => State::Text,
    }
}

/// Whether a text can be a message header, or the beginning of one.
fn may_be_header(text: &str) -> bool {
    let text = text.trim_start();
    let beginnings = [START, CHANNEL, "to="];
    beginnings
        .iter()
        .any(|beginning| text.starts_with(beginning) || beginning.starts_with(text))
}

/// The conversation for its template: one call a message, each followed by its result, and reasoning in its own field.
pub(crate) fn conversation(messages: &[Message]) -> Vec<Message> {
    let mut turns = Vec::with_capacity(messages.len());
    let mut answered = Vec::new();
    for (at, message) in messages.iter().enumerate() {
        if answered.contains(&at) {
            continue;
        }
        let mut turn = message.clone();
        turn.thinking = std::mem::take(&mut turn.reasoning_content);
        let calls = std::mem::take(&mut turn.tool_calls);
        if calls.is_empty() {
            turns.push(turn);
            continue;
        }
        // The template takes only one of both beside a call.
        if !turn.thinking.is_empty() && !turn.content.is_empty() {
            turn.thinking = [turn.thinking, std::mem::take(&mut turn.content)].join("\n\n");
        }
        for call in calls {
            let result = (at + 1..messages.len())
                .take_while(|at| messages[*at].role == "tool")
                .find(|at| !answered.contains(at) && messages[*at].tool_call_id.as_ref() == Some(&call.id));
            turn.tool_calls = vec![call];
            turns.push(std::mem::replace(&mut turn, Message::new(&message.role, "")));
            if let Some(at) = result {
                turns.push(messages[at].clone());
                answered.push(at);
            }
        }
    }
    turns
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::ToolCall;

    fn parse(opening: &str, pieces: &[&str]) -> Vec<Part> {
        let tools = [json!({ "function": { "name": "read" } })];
        let mut parser = ChannelParser::new(opening, tools.into());
        let mut parts: Vec<Part> = pieces.iter().flat_map(|piece| parser.push(piece)).collect();
        parts.extend(parser.finish());
        let mut joined: Vec<Part> = Vec::new();
        for part in parts {
            match (joined.last_mut(), part) {
                (Some(Part::Text(before)), Part::Text(text))
                | (Some(Part::Reasoning(before)), Part::Reasoning(text)) => before.push_str(&text),
                (_, part) => joined.push(part),
            }
        }
        joined
    }

    #[test]
    fn messages_are_told_apart_however_the_text_is_cut() {
        let reasoning = |text: &str| Part::Reasoning(text.into());
        let text = |text: &str| Part::Text(text.into());
        let read = |arguments: Value| {
            Part::Call(Call {
                name: "read".into(),
                arguments,
            })
        };
        for (opening, answer, expected) in [
            (
                "",
                "<|channel|>analysis<|message|>2 < 3 é?<|end|><|start|>assistant<|channel|>final<|message|>Yes.",
                vec![reasoning("2 < 3 é?"), text("Yes.")],
            ),
            (
                "",
                "<|channel|>commentary<|message|>Let me look.<|end|><|start|>assistant<|channel|>commentary to=functions.read <|constrain|>json<|message|>{\"path\": \"<|x\"}<|call|>",
                vec![text("Let me look."), read(json!({ "path": "<|x" }))],
            ),
            (
                "",
                " to=functions.read<|channel|>commentary json<|message|>",
                vec![read(json!({}))],
            ),
            (
                "<|channel|>final<|message|>",
                "{\"a\": 1}",
                vec![text("{\"a\": 1}")],
            ),
            (
                "<|channel|>commentary to=functions.read <|constrain|>json<|message|>",
                "{}",
                vec![read(json!({}))],
            ),
            (
                "",
                "<|channel|>commentary to=functions.read<|message|>{\"pa",
                vec![text("{\"pa")],
            ),
            (
                "",
                "<|channel|>commentary to=functions.other<|message|>{}",
                vec![text("{}")],
            ),
            ("", "Plain <text>.", vec![text("Plain <text>.")]),
            ("", "<|channel|>final", vec![]),
        ] {
            assert_eq!(parse(opening, &[answer]), expected, "{answer}");
            for at in (0..answer.len()).filter(|at| answer.is_char_boundary(*at)) {
                let (head, tail) = answer.split_at(at);
                assert_eq!(parse(opening, &[head, tail]), expected, "{head}|{tail}");
            }
        }
    }

    #[test]
    fn each_call_is_followed_by_its_result() {
        let call = |id: &str| ToolCall {
            id: id.into(),
            kind: "function",
            function: Call {
                name: "read".into(),
                arguments: json!({}),
            },
        };
        let result = |id: &str| Message {
            tool_call_id: Some(id.into()),
            ..Message::new("tool", id)
        };
        let asked = Message {
            reasoning_content: "Hm.".into(),
            tool_calls: vec![call("a"), call("b")],
            ..Message::new("assistant", "Let me look.")
        };
        let turns = conversation(&[asked, result("b"), result("a"), Message::new("user", "So?")]);
        let actual: Vec<(&str, &str, &str)> = turns
            .iter()
            .map(|turn| {
                let call = turn.tool_calls.first().map_or("", |call| &call.id);
                (&*turn.content, &*turn.thinking, call)
            })
            .collect();
        assert_eq!(
            actual,
            [
                ("", "Hm.\n\nLet me look.", "a"),
                ("a", "", ""),
                ("", "", "b"),
                ("b", "", ""),
                ("So?", "", "")
            ]
        );
    }
}
