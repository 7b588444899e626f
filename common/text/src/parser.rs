//! Separates an answer into reasoning, text and tool calls while it arrives.

use std::sync::Arc;

use serde_json::Value;

use crate::calls::{CallParser, Part};
use crate::channels::ChannelParser;
use crate::conversation::AnswerStart;
use crate::reasoning::{ReasoningSplitter, Tags};

/// Parses one answer. The result does not depend on how the text is cut into pieces. The default takes all as text.
#[derive(Debug, Default)]
pub struct AnswerParser {
    /// In place of the next two, of a model whose answers have channels.
    channels: Option<ChannelParser>,
    reasoning: Option<ReasoningSplitter>,
    calls: Option<CallParser>,
    /// The answer has to be a call. Other text is a truncated call, and is dropped.
    is_call: bool,
}

impl AnswerParser {
    pub(crate) fn new(start: &AnswerStart, reasoning: Option<Tags>, tools: Arc<[Value]>) -> Self {
        let mut calls = (!tools.is_empty()).then(|| CallParser::new(tools));
        if let Some(calls) = &mut calls {
            calls.push(&start.opening);
        }
        let tags = reasoning.filter(|_| !start.is_call);
        Self {
            channels: None,
            reasoning: tags.map(|tags| ReasoningSplitter::new(tags, start.is_reasoning)),
            calls,
            is_call: start.is_call,
        }
    }

    pub(crate) fn of_channels(start: &AnswerStart, tools: Arc<[Value]>) -> Self {
        Self {
            channels: Some(ChannelParser::new(&start.opening, tools)),
            is_call: start.is_call,
            ..Self::default()
        }
    }

    /// A parser for the text of a server that separates reasoning itself.
    pub fn of_text(tools: Arc<[Value]>) -> Self {
        Self::new(&AnswerStart::default(), None, tools)
    }

    /// Whether the model still reasons.
    pub fn is_reasoning(&self) -> bool {
        if let Some(channels) = &self.channels {
            return channels.is_reasoning();
        }
        self.reasoning
            .as_ref()
            .is_some_and(ReasoningSplitter::is_reasoning)
    }

    /// Adds text; gives the parts that are complete.
    pub fn push(&mut self, text: &str) -> Vec<Part> {
        if let Some(channels) = &mut self.channels {
            return channels.push(text);
        }
        let Some(splitter) = &mut self.reasoning else {
            return self.answer(text.to_owned());
        };
        let split = splitter.push(text);
        self.parts(split.reasoning, split.answer)
    }

    /// Flushes buffered text at the end of the answer.
    pub fn finish(&mut self) -> Vec<Part> {
        let split = self.reasoning.as_mut().map(ReasoningSplitter::finish);
        let split = split.unwrap_or_default();
        let mut parts = self.parts(split.reasoning, split.answer);
        if let Some(calls) = &mut self.calls {
            parts.extend(calls.finish());
        }
        if let Some(channels) = &mut self.channels {
            parts.extend(channels.finish());
        }
        if self.is_call {
            parts.retain(|part| matches!(part, Part::Call(_)));
        }
        parts
    }

    fn parts(&mut self, reasoning: String, answer: String) -> Vec<Part> {
        let mut parts = Vec::new();
        if !reasoning.is_empty() {
            parts.push(Part::Reasoning(reasoning));
        }
        parts.extend(self.answer(answer));
        parts
    }

    fn answer(&mut self, text: String) -> Vec<Part> {
        if text.is_empty() {
            return Vec::new();
        }
        match &mut self.calls {
            Some(calls) => calls.push(&text),
            None => vec![Part::Text(text)],
        }
    }
}
