//! Calls at the end of reasoning that the model never closes.

use std::sync::Arc;

use serde_json::Value;

use super::part::{Part, append};
use super::reader::CallReader;

/// Holds calls in reasoning back. They are reasoning, unless the model ends its answer right behind them.
#[derive(Debug)]
pub(crate) struct ReasoningCalls {
    reader: CallReader,
    /// Reasoning that was not returned yet, and the bytes that were.
    held: String,
    released: usize,
    /// The parts of the calls that `held` consists of.
    calls: Vec<Part>,
}

impl ReasoningCalls {
    pub(crate) fn new(tools: Arc<[Value]>) -> Self {
        Self {
            reader: CallReader::of_marked_calls(tools),
            held: String::new(),
            released: 0,
            calls: Vec::new(),
        }
    }

    pub(crate) fn push(&mut self, reasoning: &str, parts: &mut Vec<Part>) {
        self.held.push_str(reasoning);
        self.reader.push(reasoning, &mut self.calls);
        self.release(parts);
    }

    /// Whether the reasoning so far ends with a call, or with what may become one.
    pub(crate) fn may_end_in_call(&self) -> bool {
        !self.held.trim().is_empty()
    }

    /// Ends reasoning that was closed or cut.
    pub(crate) fn close(self, parts: &mut Vec<Part>) {
        append(parts, Part::Reasoning(self.held));
    }

    /// Ends reasoning in which the model ended its answer.
    pub(crate) fn finish(mut self, parts: &mut Vec<Part>) {
        self.reader.finish(&mut self.calls);
        self.release(parts);
        if self.calls.is_empty() { self.close(parts) } else { parts.append(&mut self.calls) }
    }

    /// Returns everything up to the last text as reasoning.
    fn release(&mut self, parts: &mut Vec<Part>) {
        let length = self.reader.text_end() - self.released;
        if length == 0 {
            return;
        }
        self.released += length;
        append(parts, Part::Reasoning(self.held.drain(..length).collect()));
        let last_text = self.calls.iter().rposition(|part| matches!(part, Part::Text(_)));
        self.calls.drain(..last_text.map_or(0, |at| at + 1));
    }
}
