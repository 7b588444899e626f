//! Separates an answer into reasoning, text and tool calls while it arrives.

use std::sync::Arc;

use serde_json::Value;

use crate::calls::{CallReader, Part, ReasoningCalls, append};
use crate::channels::{ChannelParser, Channels};
use crate::conversation::AnswerStart;
use crate::reasoning::{ReasoningSplitter, Split, Tags};

/// Parses one answer. The result does not depend on how the text is cut into pieces. The default takes all as text.
#[derive(Debug, Default)]
pub struct AnswerParser {
    /// In place of the next three, of a model whose answers have channels.
    channels: Option<ChannelParser>,
    reasoning: Option<ReasoningSplitter>,
    /// Until the reasoning is closed.
    reasoning_calls: Option<ReasoningCalls>,
    calls: Option<CallReader>,
    /// The answer has to be a call. Other text is a broken call, and is dropped.
    is_call: bool,
}

impl AnswerParser {
    pub(crate) fn new(start: &AnswerStart, reasoning: Option<Tags>, tools: Arc<[Value]>) -> Self {
        let tags = reasoning.filter(|_| !start.is_call);
        let mut parser = Self {
            reasoning: tags.map(|tags| ReasoningSplitter::new(tags, start.is_reasoning)),
            is_call: start.is_call,
            ..Self::default()
        };
        if !tools.is_empty() {
            parser.reasoning_calls = tags.map(|_| ReasoningCalls::new(tools.clone()));
            let mut calls =
                if start.is_typed { CallReader::beside_typed_answer(tools) } else { CallReader::new(tools) };
            calls.push(&start.opening, &mut Vec::new());
            parser.calls = Some(calls);
        }
        parser
    }

    pub(crate) fn of_channels(channels: &'static Channels, start: &AnswerStart, tools: Arc<[Value]>) -> Self {
        Self {
            channels: Some(ChannelParser::new(channels, &start.opening, tools)),
            is_call: start.is_call,
            ..Self::default()
        }
    }

    /// A parser for the text of a server that separates reasoning itself. A typed answer has the client's format.
    pub fn of_text(tools: Arc<[Value]>, is_typed: bool) -> Self {
        let start = AnswerStart { is_typed, ..AnswerStart::default() };
        Self::new(&start, None, tools)
    }

    /// Whether the model still reasons.
    pub fn is_reasoning(&self) -> bool {
        match &self.channels {
            Some(channels) => channels.is_reasoning(),
            None => self.reasoning.as_ref().is_some_and(ReasoningSplitter::is_reasoning),
        }
    }

    /// The text that ends the reasoning if it is next. `None` outside of reasoning, or within what may be a tag.
    pub fn reasoning_end(&self) -> Option<&'static str> {
        match &self.channels {
            Some(channels) => channels.reasoning_end(),
            None => self.reasoning.as_ref()?.end(),
        }
    }

    /// The text that closes reasoning in which the model has ended its answer. `None` behind a call, which is an answer.
    pub fn unclosed_reasoning_end(&self) -> Option<&'static str> {
        match &self.channels {
            Some(channels) => channels.reasoning_end(),
            None if self.reasoning_calls.as_ref().is_some_and(ReasoningCalls::may_end_in_call) => None,
            None => self.reasoning.as_ref()?.closing_tag(),
        }
    }

    /// Adds text; gives the parts that are final.
    pub fn push(&mut self, text: &str) -> Vec<Part> {
        let mut parts = Vec::new();
        if let Some(channels) = &mut self.channels {
            channels.push(text, &mut parts);
        } else if let Some(splitter) = &mut self.reasoning {
            let split = splitter.push(text);
            self.add_split(split, &mut parts);
        } else {
            self.add_answer(text.to_owned(), &mut parts);
        }
        self.without_stray_text(parts)
    }

    /// Ends an answer that the model ended.
    pub fn finish(&mut self) -> Vec<Part> {
        self.end(false)
    }

    /// Ends an answer that a token limit or a stop string cut. Half a call is dropped.
    pub fn cut(&mut self) -> Vec<Part> {
        self.end(true)
    }

    fn end(&mut self, is_cut: bool) -> Vec<Part> {
        let mut parts = Vec::new();
        if let Some(split) = self.reasoning.as_mut().map(ReasoningSplitter::finish) {
            self.add_split(split, &mut parts);
        }
        match self.reasoning_calls.take() {
            Some(calls) if is_cut => calls.close(&mut parts),
            Some(calls) => calls.finish(&mut parts),
            None => {}
        }
        match &mut self.calls {
            Some(calls) if is_cut => calls.cut(&mut parts),
            Some(calls) => calls.finish(&mut parts),
            None => {}
        }
        if let Some(channels) = &mut self.channels {
            channels.finish(is_cut, &mut parts);
        }
        self.without_stray_text(parts)
    }

    fn without_stray_text(&self, mut parts: Vec<Part>) -> Vec<Part> {
        parts.retain(|part| !(self.is_call && matches!(part, Part::Text(_))));
        parts
    }

    fn add_split(&mut self, split: Split, parts: &mut Vec<Part>) {
        match &mut self.reasoning_calls {
            Some(calls) => calls.push(&split.reasoning, parts),
            None => append(parts, Part::Reasoning(split.reasoning)),
        }
        let is_closed = self.reasoning.as_ref().is_some_and(ReasoningSplitter::is_closed);
        if let Some(calls) = self.reasoning_calls.take_if(|_| is_closed) {
            calls.close(parts);
        }
        self.add_answer(split.answer, parts);
    }

    fn add_answer(&mut self, text: String, parts: &mut Vec<Part>) {
        match &mut self.calls {
            Some(calls) => calls.push(&text, parts),
            None => append(parts, Part::Text(text)),
        }
    }
}
