//! Separates a model's reasoning from its answer while the text arrives.

use crate::calls::Trimmer;
use crate::stops::longest_overlap;

pub(crate) const OPEN: &str = "<think>";
pub(crate) const CLOSE: &str = "</think>";

/// Tags around a model's reasoning.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Tags {
    pub(crate) open: &'static str,
    pub(crate) close: &'static str,
}

/// Mistral's marks. They are special tokens.
pub(crate) const MISTRAL: Tags = Tags { open: "[THINK]", close: "[/THINK]" };

impl Tags {
    /// Those among a model's special tokens: not every template of Mistral's names them.
    pub(crate) fn of_special(special: &[String]) -> Option<Self> {
        special.iter().any(|token| token == MISTRAL.close).then_some(MISTRAL)
    }

    /// `<think>` and `</think>`, if each is a token. A model that was tuned to reason may have kept a plain template.
    pub(crate) fn of_vocabulary(is_token: impl Fn(&str) -> bool) -> Option<Self> {
        (is_token(OPEN) && is_token(CLOSE)).then_some(Self { open: OPEN, close: CLOSE })
    }

    /// Those of a chat template.
    pub(crate) fn of(template: &str) -> Option<Self> {
        let known = [(OPEN, CLOSE), ("<|channel>thought", "<channel|>"), (MISTRAL.open, MISTRAL.close)];
        let its = known.into_iter().find(|(_, close)| template.contains(close));
        its.map(|(open, close)| Self { open, close })
    }
}

/// Text that became final, of the reasoning and of the answer after it.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Split {
    pub(crate) reasoning: String,
    pub(crate) answer: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// Nothing but white space, or the beginning of the opening tag, has arrived.
    Start {
        is_open: bool,
    },
    Reasoning,
    /// Behind the closing tag, before the answer's first letter.
    Closed,
    Answer,
}

/// The result does not depend on how the text is cut into pieces.
#[derive(Debug)]
pub(crate) struct ReasoningSplitter {
    tags: Tags,
    state: State,
    /// Perhaps the beginning of a tag.
    held: String,
    trimmer: Trimmer,
}

impl ReasoningSplitter {
    /// `is_open`: the prompt ends with the opening tag.
    pub(crate) fn new(tags: Tags, is_open: bool) -> Self {
        Self { tags, state: State::Start { is_open }, held: String::new(), trimmer: Trimmer::default() }
    }

    pub(crate) fn push(&mut self, text: &str) -> Split {
        self.held.push_str(text);
        let mut split = Split::default();
        if let State::Start { is_open } = self.state {
            let blank = self.held.len() - self.held.trim_start().len();
            self.trimmer.push(self.held.drain(..blank).as_str());
            if self.tags.open.starts_with(&self.held) && self.tags.open != self.held {
                return split;
            }
            // Some models repeat the tag that their prompt ends with.
            let is_tagged = self.held.starts_with(self.tags.open);
            if is_tagged {
                self.held.drain(..self.tags.open.len());
            }
            split.answer = self.trimmer.finish();
            self.state = State::Answer;
            if is_tagged || is_open {
                split.answer.clear();
                self.trimmer.trim();
                self.state = State::Reasoning;
            }
        }
        if self.state == State::Reasoning {
            let close = self.held.find(self.tags.close);
            let end = close.unwrap_or_else(|| self.held.len() - longest_overlap(&self.held, self.tags.close));
            split.reasoning = self.trimmer.push(self.held.drain(..end).as_str());
            if close.is_some() {
                self.held.drain(..self.tags.close.len());
                self.state = State::Closed;
            }
        }
        if self.state == State::Closed {
            self.held = self.held.trim_start().to_owned();
            if !self.held.is_empty() {
                self.state = State::Answer;
            }
        }
        if self.state == State::Answer {
            split.answer.push_str(&std::mem::take(&mut self.held));
        }
        split
    }

    /// Whether the model still reasons.
    pub(crate) fn is_reasoning(&self) -> bool {
        matches!(self.state, State::Reasoning | State::Start { is_open: true })
    }

    /// Whether the reasoning is over, or there is none.
    pub(crate) fn is_closed(&self) -> bool {
        matches!(self.state, State::Closed | State::Answer)
    }

    /// The closing tag, if it would end the reasoning here.
    pub(crate) fn end(&self) -> Option<&'static str> {
        self.closing_tag().filter(|_| self.held.is_empty())
    }

    /// The closing tag while the model reasons, even within what may be one.
    pub(crate) fn closing_tag(&self) -> Option<&'static str> {
        self.is_reasoning().then_some(self.tags.close)
    }

    /// Flushes buffered text at the end of the answer.
    pub(crate) fn finish(&mut self) -> Split {
        let held = std::mem::take(&mut self.held);
        let (reasoning, answer) = match self.state {
            State::Start { .. } => (String::new(), self.trimmer.finish() + &held),
            State::Reasoning => (self.trimmer.push(&held), String::new()),
            State::Closed | State::Answer => Default::default(),
        };
        Split { reasoning, answer }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split(is_open: bool, pieces: &[&str]) -> (String, String) {
        let text = pieces.concat();
        let tags = Tags::of(&text).or(Tags::of(CLOSE));
        let mut splitter = ReasoningSplitter::new(tags.unwrap(), is_open);
        let mut splits: Vec<Split> = pieces.iter().map(|piece| splitter.push(piece)).collect();
        splits.push(splitter.finish());
        let join = |part: fn(&Split) -> &str| splits.iter().map(part).collect();
        (join(|split| &split.reasoning), join(|split| &split.answer))
    }

    #[test]
    fn reasoning_parsing_is_independent_of_chunking() {
        for (is_open, text, reasoning, answer) in [
            (false, "<think>\nHm.\n\nSo: 4 < 5\n</think>\n\nFour. ", "Hm.\n\nSo: 4 < 5", "Four. "),
            (true, "\nHm </thin.\n</think>Four.", "Hm </thin.", "Four."),
            (true, "<think>\nHm.</think>\nFour.", "Hm.", "Four."),
            (false, "<think>\n\n</think>\n\nFour.", "", "Four."),
            (false, " Four, <think>no</think>", "", " Four, <think>no</think>"),
            (false, "<think>cut off é\n", "cut off é", ""),
            (false, "<thi", "", "<thi"),
            (false, "<|channel>thought\nHm.\n<channel|>Four.", "Hm.", "Four."),
            (false, "[THINK]Six and six.[/THINK]Twelve.", "Six and six.", "Twelve."),
            (false, " ", "", " "),
        ] {
            let expected = (reasoning.to_owned(), answer.to_owned());
            assert_eq!(split(is_open, &[text]), expected, "{text}");
            for at in (0..text.len()).filter(|at| text.is_char_boundary(*at)) {
                let (head, tail) = text.split_at(at);
                assert_eq!(split(is_open, &[head, tail]), expected, "{head}|{tail}");
            }
            let characters: Vec<String> = text.chars().map(String::from).collect();
            let characters: Vec<&str> = characters.iter().map(String::as_str).collect();
            assert_eq!(split(is_open, &characters), expected, "{text}");
        }
    }
}
