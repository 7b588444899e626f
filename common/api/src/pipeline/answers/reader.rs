//! Turns the text of one answer into what its client gets: applies stop strings, and numbers the calls.

use std::collections::BTreeSet;

use pomona_text::{AnswerParser, Call, Part, StopStrings};
use tokio::time::Instant;

use crate::request::line_limits::{LineCutter, LineLimits};

/// A complete part of an answer.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Piece {
    Reasoning(String),
    Text(String),
    /// With its number among the calls of the answer.
    Call(usize, Call),
}

/// A step of an answer. A long call comes as `CallStart`, `Arguments` and, unless it is cut or broken, `CallEnd`.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Delta {
    Piece(Piece),
    /// The call's number and the tool's name.
    CallStart(usize, String),
    /// More of the arguments as JSON text, which is valid only if `CallEnd` follows.
    Arguments(usize, String),
    CallEnd(Call),
}

#[derive(Debug)]
pub(crate) struct Reader {
    parser: AnswerParser,
    /// They apply to the text for the user, and spare reasoning and calls.
    stops: StopStrings,
    lines: LineCutter,
    first_text: Option<Instant>,
    /// Only the first call counts.
    is_single: bool,
    is_streamed: bool,
    /// If set, calls of other tools are dropped. No grammar rules them out where a format has special tokens.
    allowed_tools: Option<BTreeSet<String>>,
    has_dropped_call: bool,
    calls: usize,
    is_in_call: bool,
    has_broken_call: bool,
    /// Another server's call whose arguments are no JSON, until it is known whether the token limit cut them.
    unparsed: Option<Call>,
}

impl Reader {
    pub(crate) fn new(parser: AnswerParser, stops: Vec<String>, is_single: bool, is_streamed: bool) -> Self {
        Self {
            parser,
            stops: StopStrings::new(stops),
            lines: LineCutter::default(),
            first_text: None,
            is_single,
            is_streamed,
            allowed_tools: None,
            has_dropped_call: false,
            calls: 0,
            is_in_call: false,
            has_broken_call: false,
            unparsed: None,
        }
    }

    pub(crate) fn with_line_limits(self, limits: LineLimits) -> Self {
        let lines = LineCutter::new(limits);
        Self { lines, ..self }
    }

    pub(crate) fn with_allowed_tools(self, allowed_tools: Option<BTreeSet<String>>) -> Self {
        Self { allowed_tools, ..self }
    }

    pub(crate) fn has_dropped_call(&self) -> bool {
        self.has_dropped_call
    }

    /// Whether the answer consists of calls that were forbidden.
    pub(crate) fn has_only_dropped_calls(&self) -> bool {
        self.has_dropped_call && !self.has_calls() && self.first_text.is_none()
    }

    pub(crate) fn parser(&self) -> &AnswerParser {
        &self.parser
    }

    pub(crate) fn has_calls(&self) -> bool {
        self.calls > 0
    }

    /// The stop string that ended the answer; empty for a line limit.
    pub(crate) fn stop(&self) -> Option<&str> {
        self.stops.found().or(self.lines.is_done().then_some(""))
    }

    /// Whether the client has the beginning of a call that turned out unreadable.
    pub(crate) fn has_broken_call(&self) -> bool {
        self.has_broken_call
    }

    pub(crate) fn push(&mut self, text: &str) -> Vec<Delta> {
        let parts = self.parser.push(text);
        self.add(parts)
    }

    /// Flushes buffered text; `is_cut` unless the model ended the answer.
    pub(crate) fn finish(&mut self, is_cut: bool) -> Vec<Delta> {
        let parts = if is_cut {
            // The ending tells the client that its last call is incomplete.
            let parts = self.parser.cut().into_iter();
            parts.filter(|part| !matches!(part, Part::CallAbort)).collect()
        } else {
            self.parser.finish()
        };
        let unparsed = self.unparsed.take().filter(|_| !is_cut);
        let mut deltas = self.add(unparsed.map(Part::Call).into_iter().chain(parts).collect());
        deltas.extend(text_delta(self.stops.flush()));
        deltas
    }

    /// Adds a part that another server has separated.
    pub(crate) fn push_part(&mut self, part: Part) -> Vec<Delta> {
        let mut parts: Vec<Part> = self.unparsed.take().map(Part::Call).into_iter().collect();
        match part {
            Part::Call(call) if call.arguments.is_string() => self.unparsed = Some(call),
            part => parts.push(part),
        }
        self.add(parts)
    }

    fn add(&mut self, parts: Vec<Part>) -> Vec<Delta> {
        let mut deltas = Vec::new();
        for part in parts {
            if self.stop().is_some() || self.has_broken_call {
                break;
            }
            match part {
                Part::Text(text) => {
                    let elapsed = self.first_text.get_or_insert_with(Instant::now).elapsed();
                    let text = self.lines.push(&text, elapsed);
                    deltas.extend(text_delta(self.stops.push(text)));
                }
                part => {
                    if let Some(delta) = self.delta(part) {
                        deltas.extend(text_delta(self.stops.flush()));
                        deltas.push(delta);
                    }
                }
            }
        }
        deltas
    }

    fn delta(&mut self, part: Part) -> Option<Delta> {
        let nth = self.calls;
        match part {
            // Only signals progress.
            Part::Reasoning(text) if text.is_empty() => None,
            Part::Reasoning(text) => Some(Delta::Piece(Piece::Reasoning(text))),
            Part::Text(text) => text_delta(text),
            _ if self.is_single && nth > 0 => None,
            Part::Call(Call { name, .. }) | Part::CallStart(name) if self.forbids(&name) => {
                self.has_dropped_call = true;
                None
            }
            // The rest of a dropped call.
            Part::CallDelta(_) | Part::CallAbort if !self.is_in_call => None,
            Part::Call(call) => {
                self.calls += 1;
                Some(if std::mem::take(&mut self.is_in_call) {
                    Delta::CallEnd(call)
                } else {
                    Delta::Piece(Piece::Call(nth, call))
                })
            }
            Part::CallStart(name) => {
                self.is_in_call = true;
                Some(Delta::CallStart(nth, name))
            }
            Part::CallDelta(text) => Some(Delta::Arguments(nth, text)),
            Part::CallAbort => {
                self.is_in_call = false;
                self.has_broken_call = self.is_streamed;
                None
            }
        }
    }

    fn forbids(&self, tool: &str) -> bool {
        self.allowed_tools.as_ref().is_some_and(|allowed| !allowed.contains(tool))
    }
}

fn text_delta(text: String) -> Option<Delta> {
    (!text.is_empty()).then_some(Delta::Piece(Piece::Text(text)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forbidden_call_after_text_is_dropped_and_noted() {
        let mut reader = Reader::new(AnswerParser::default(), Vec::new(), false, true)
            .with_allowed_tools(Some(BTreeSet::from(["read".to_owned()])));
        let text = reader.push_part(Part::Text("I erase it.".into()));
        assert_eq!(text, [Delta::Piece(Piece::Text("I erase it.".into()))]);
        assert!(!reader.has_dropped_call());

        let call = Call { name: "erase".into(), arguments: serde_json::json!({}) };
        assert_eq!(reader.push_part(Part::Call(call)), []);
        assert!(reader.has_dropped_call() && !reader.has_only_dropped_calls());
    }

    #[test]
    fn upstream_tool_call_is_dropped_only_if_truncated_by_max_tokens() {
        let call = Call { name: "write".into(), arguments: r#"{"text": "ro"#.into() };
        let unchanged = vec![Delta::Piece(Piece::Call(0, call.clone()))];
        for (is_cut, expected) in [(true, Vec::new()), (false, unchanged)] {
            let mut reader = Reader::new(AnswerParser::default(), Vec::new(), false, true);
            assert_eq!(reader.push_part(Part::Call(call.clone())), []);
            assert_eq!(reader.finish(is_cut), expected);
        }
    }
}
