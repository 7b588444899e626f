//! Separates a model's reasoning from its answer while the text arrives.

pub(crate) const OPEN: &str = "<think>";
pub(crate) const CLOSE: &str = "</think>";

/// Tags around a model's reasoning.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Tags {
    pub(crate) open: &'static str,
    pub(crate) close: &'static str,
}

impl Tags {
    /// Those of a chat template.
    pub(crate) fn of(template: &str) -> Option<Self> {
        let known = [(OPEN, CLOSE), ("<|channel>thought", "<channel|>")];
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
    Reasoning {
        is_blank: bool,
    },
    /// Behind the closing tag, before the answer's first letter.
    Closed,
    Answer,
}

/// The result does not depend on how the text is cut into pieces.
#[derive(Debug)]
pub(crate) struct ReasoningSplitter {
    tags: Tags,
    state: State,
    held: String,
}

impl ReasoningSplitter {
    /// `is_open`: the prompt ends with the opening tag.
    pub(crate) fn new(tags: Tags, is_open: bool) -> Self {
        Self {
            tags,
            state: State::Start { is_open },
            held: String::new(),
        }
    }

    pub(crate) fn push(&mut self, text: &str) -> Split {
        self.held.push_str(text);
        let mut split = Split::default();
        if let State::Start { is_open } = self.state {
            let begun = self.held.trim_start();
            if self.tags.open.starts_with(begun) {
                return split;
            }
            // Some models repeat the tag that their prompt ends with.
            let tagged = begun.strip_prefix(self.tags.open).map(str::to_owned);
            self.state = match (&tagged, is_open) {
                (None, false) => State::Answer,
                _ => State::Reasoning { is_blank: true },
            };
            self.held = tagged.unwrap_or_else(|| std::mem::take(&mut self.held));
        }
        if let State::Reasoning { is_blank } = self.state {
            let (reasoning, rest) = match self.held.split_once(self.tags.close) {
                Some((reasoning, rest)) => {
                    self.state = State::Closed;
                    (reasoning.trim_end(), rest)
                }
                None => {
                    let tag = overlap(&self.held, self.tags.close);
                    let end = self.held[..self.held.len() - tag].trim_end().len();
                    self.held.split_at(end)
                }
            };
            let reasoning = if is_blank {
                reasoning.trim_start()
            } else {
                reasoning
            };
            split.reasoning = reasoning.to_owned();
            self.held = rest.to_owned();
            if let State::Reasoning { is_blank } = &mut self.state {
                *is_blank &= split.reasoning.is_empty();
            }
        }
        if self.state == State::Closed {
            self.held = self.held.trim_start().to_owned();
            if !self.held.is_empty() {
                self.state = State::Answer;
            }
        }
        if self.state == State::Answer {
            split.answer = std::mem::take(&mut self.held);
        }
        split
    }

    /// Whether the model still reasons.
    pub(crate) fn is_reasoning(&self) -> bool {
        matches!(
            self.state,
            State::Reasoning { .. } | State::Start { is_open: true }
        )
    }

    /// Flushes buffered text at the end of the answer.
    pub(crate) fn finish(&mut self) -> Split {
        let held = std::mem::take(&mut self.held);
        let (reasoning, answer) = match self.state {
            State::Start { .. } | State::Answer => (String::new(), held),
            State::Reasoning { .. } => (held.trim_end().to_owned(), String::new()),
            State::Closed => Default::default(),
        };
        Split { reasoning, answer }
    }
}

/// Bytes at the end of `text` that begin `tag`.
pub(crate) fn overlap(text: &str, tag: &str) -> usize {
    (1..tag.len())
        .rev()
        .filter(|len| tag.is_char_boundary(*len))
        .find(|len| text.ends_with(&tag[..*len]))
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split(is_open: bool, pieces: &[&str]) -> (String, String) {
        let tags = Tags::of(if pieces.concat().contains("<|channel>") {
            "<channel|>"
        } else {
            CLOSE
        });
        let mut splitter = ReasoningSplitter::new(tags.unwrap(), is_open);
        let mut splits: Vec<Split> = pieces.iter().map(|piece| splitter.push(piece)).collect();
        splits.push(splitter.finish());
        let join = |part: fn(&Split) -> &str| splits.iter().map(part).collect();
        (join(|split| &split.reasoning), join(|split| &split.answer))
    }

    #[test]
    fn reasoning_is_separated_however_the_text_is_cut() {
        for (is_open, text, reasoning, answer) in [
            (
                false,
                "<think>\nHm.\n\nSo: 4 < 5\n</think>\n\nFour. ",
                "Hm.\n\nSo: 4 < 5",
                "Four. ",
            ),
            (true, "\nHm </thin.\n</think>Four.", "Hm </thin.", "Four."),
            (true, "<think>\nHm.</think>\nFour.", "Hm.", "Four."),
            (false, "<think>\n\n</think>\n\nFour.", "", "Four."),
            (false, " Four, <think>no</think>", "", " Four, <think>no</think>"),
            (false, "<think>cut off é\n", "cut off é", ""),
            (false, "<thi", "", "<thi"),
            (false, "<|channel>thought\nHm.\n<channel|>Four.", "Hm.", "Four."),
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
