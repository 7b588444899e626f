//! Answers of gpt-oss and Muse-Glimmer: messages that each have a channel, for reasoning, for calls and for the reader.

use std::sync::Arc;

use serde_json::Value;

use crate::calls::{CallReader, Cursor, Halt, Part, append};

const START: &str = "<|start|>";
pub(crate) const CHANNEL: &str = "<|channel|>";
pub(crate) const MESSAGE: &str = "<|message|>";
/// The beginning of gpt-oss's message for the reader.
pub(crate) const FINAL: &str = "<|channel|>final<|message|>";
/// The beginning of gpt-oss's call, and what stands between its name and its arguments.
pub(crate) const TO_TOOL: &str = "<|channel|>commentary to=functions.";
pub(crate) const BEFORE_ARGUMENTS: &str = " <|constrain|>json<|message|>";

/// The marks of a family's messages.
#[derive(Debug)]
pub(crate) struct Channels {
    /// Special tokens that are a part of answers.
    pub(crate) special_tokens: &'static [&'static str],
    /// The beginning of a message for the reader.
    pub(crate) text: &'static str,
    /// Tokens that begin a header. They also end a message that lacks its end.
    starts: &'static [&'static str],
    /// Tokens after a message.
    ends: &'static [&'static str],
    /// The one of those after the message for the reader, which ends the answer.
    pub(crate) answer_end: &'static str,
    /// What follows the reasoning: any message, or one for the reader.
    next_message: &'static str,
    text_message: &'static str,
    /// Recipient of a message, by the header before its text.
    state_after: fn(&str, &Arc<[Value]>) -> State,
}

/// gpt-oss's format.
pub(crate) const HARMONY: Channels = Channels {
    special_tokens: &[START, CHANNEL, MESSAGE, "<|constrain|>", "<|end|>", "<|call|>", "<|return|>"],
    text: FINAL,
    starts: &[START, CHANNEL],
    ends: &["<|end|>", "<|call|>", "<|return|>"],
    answer_end: "<|return|>",
    next_message: "<|end|><|start|>assistant",
    text_message: "<|end|><|start|>assistant<|channel|>final<|message|>",
    state_after: state_after_channel,
};

/// Muse-Glimmer's format, whose messages go to `self`, `user` or a tool.
pub(crate) const RECIPIENTS: Channels = Channels {
    special_tokens: &[START, MESSAGE, "<|eom|>", "<|eot|>"],
    text: " to=user<|message|>",
    starts: &[START],
    ends: &["<|eom|>", "<|eot|>"],
    answer_end: "<|eot|>",
    next_message: "<|eom|><|start|>assistant",
    text_message: "<|eom|><|start|>assistant to=user<|message|>",
    state_after: state_after_recipient,
};

#[derive(Debug)]
enum State {
    /// Before a message.
    Between,
    /// In a header, with its text so far.
    Header(String),
    Reasoning,
    Text,
    Call(Box<CallReader>),
}

/// Separates the messages of an answer while it arrives. The result does not depend on how the text is cut into pieces.
#[derive(Debug)]
pub(crate) struct ChannelParser {
    channels: &'static Channels,
    tools: Arc<[Value]>,
    state: State,
    unread: String,
}

impl ChannelParser {
    /// A parser for an answer whose prompt ends with `opening`.
    pub(crate) fn new(channels: &'static Channels, opening: &str, tools: Arc<[Value]>) -> Self {
        let mut parser = Self { channels, tools, state: State::Between, unread: String::new() };
        parser.push(opening, &mut Vec::new());
        parser
    }

    /// Whether nothing for the reader has begun.
    pub(crate) fn is_reasoning(&self) -> bool {
        matches!(self.state, State::Between | State::Header(_) | State::Reasoning)
    }

    /// The text that would end the reasoning here.
    pub(crate) fn reasoning_end(&self) -> Option<&'static str> {
        let end = if self.tools.is_empty() { self.channels.text_message } else { self.channels.next_message };
        (matches!(self.state, State::Reasoning) && self.unread.is_empty()).then_some(end)
    }

    pub(crate) fn push(&mut self, text: &str, parts: &mut Vec<Part>) {
        self.unread.push_str(text);
        self.read(false, parts);
    }

    /// Ends the answer. A header without a message says nothing.
    pub(crate) fn finish(&mut self, is_cut: bool, parts: &mut Vec<Part>) {
        match &mut self.state {
            State::Between => return,
            State::Call(reader) if is_cut => return reader.cut(parts),
            _ => self.read(true, parts),
        }
        if let State::Call(reader) = &mut self.state {
            reader.finish(parts);
        }
    }

    fn read(&mut self, is_last: bool, parts: &mut Vec<Part>) {
        let unread = std::mem::take(&mut self.unread);
        let mut text = Cursor { rest: &unread, is_last };
        while !text.rest.is_empty() && self.step(&mut text, parts).is_ok() {}
        self.unread = text.rest.to_owned();
    }

    fn step(&mut self, text: &mut Cursor<'_>, parts: &mut Vec<Part>) -> Result<(), Halt> {
        let mut buffer = [0; 4];
        let Channels { starts, ends, state_after, .. } = *self.channels;
        match &mut self.state {
            State::Between if begins_header(text.after_blank()?, starts)? => {
                self.state = State::Header(String::new());
            }
            State::Between => self.state = State::Text,
            State::Header(header) if text.eat(MESSAGE)? => self.state = state_after(header, &self.tools),
            State::Header(header) => header.push(text.take()?),
            state if text.sees_any(ends)? || text.sees_any(starts)? => {
                if let State::Call(reader) = state {
                    reader.finish(parts);
                }
                text.rest = ends.iter().find_map(|end| text.rest.strip_prefix(end)).unwrap_or(text.rest);
                self.state = State::Between;
            }
            State::Call(reader) => reader.push(text.take()?.encode_utf8(&mut buffer), parts),
            State::Reasoning => append(parts, Part::Reasoning(text.take()?.into())),
            State::Text => append(parts, Part::Text(text.take()?.into())),
        }
        Ok(())
    }
}

fn begins_header(text: Cursor<'_>, starts: &[&str]) -> Result<bool, Halt> {
    Ok(text.sees_any(starts)? || text.sees_any(&["to=", MESSAGE])?)
}

fn recipient(header: &str) -> Option<&str> {
    let (_, rest) = header.split_once("to=")?;
    rest.split(|c: char| c.is_whitespace() || c == '<').next()
}

/// A call names its tool once more, so it is read under any recipient: the model at times gets that wrong.
fn state_after_recipient(header: &str, tools: &Arc<[Value]>) -> State {
    match recipient(header) {
        Some("self") => State::Reasoning,
        _ if tools.is_empty() => State::Text,
        _ => State::Call(Box::new(CallReader::of_marked_calls(tools.clone()))),
    }
}

fn state_after_channel(header: &str, tools: &Arc<[Value]>) -> State {
    let recipient = recipient(header);
    if let Some(name) = recipient.filter(|_| !tools.is_empty()) {
        let name = name.trim_prefix("functions.");
        return State::Call(Box::new(CallReader::of_arguments(tools.clone(), name)));
    }
    let channel = header.split_once(CHANNEL).map_or("", |(_, rest)| rest);
    if recipient.is_none() && channel.trim_start().starts_with("analysis") {
        State::Reasoning
    } else {
        State::Text
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::calls::Call;

    fn parse(opening: &str, pieces: &[&str]) -> Vec<Part> {
        let tools = [json!({ "function": { "name": "read" } })];
        let mut parser = ChannelParser::new(&HARMONY, opening, tools.into());
        let mut parts = Vec::new();
        pieces.iter().for_each(|piece| parser.push(piece, &mut parts));
        parser.finish(false, &mut parts);
        parts
    }

    #[test]
    fn channel_parsing_is_independent_of_chunking() {
        let reasoning = |text: &str| Part::Reasoning(text.into());
        let text = |text: &str| Part::Text(text.into());
        let read = |arguments: Value| Part::Call(Call { name: "read".into(), arguments });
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
            ("", " to=functions.read<|channel|>commentary json<|message|>", vec![read(json!({}))]),
            ("<|channel|>final<|message|>", "{\"a\": 1}", vec![text("{\"a\": 1}")]),
            (
                "<|channel|>commentary to=functions.read <|constrain|>json<|message|>",
                "{}",
                vec![read(json!({}))],
            ),
            ("", "<|channel|>commentary to=functions.read<|message|>{\"pa", vec![text("{\"pa")]),
            (
                "",
                "<|channel|>commentary to=functions.other<|message|>{}",
                vec![Part::Call(Call { name: "other".into(), arguments: json!({}) })],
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
}
