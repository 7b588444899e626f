//! Ends an inline completion at a line break: when it leaves the cursor's block, or takes too long.

use std::time::Duration;

/// llama.cpp's `n_indent` and `t_max_predict_ms`. Neither cuts the first line.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct LineLimits {
    /// Least spaces and tabs at the beginning of a line that is not blank.
    pub(crate) indent: usize,
    /// Time since the first text after which the next line break is the end.
    pub(crate) time: Option<Duration>,
}

/// Applies the limits to one answer.
#[derive(Debug, Default)]
pub(crate) struct LineCutter {
    limits: LineLimits,
    /// Indentation of the current line, while it has nothing else.
    indent: Option<usize>,
    is_done: bool,
}

impl LineCutter {
    pub(crate) fn new(limits: LineLimits) -> Self {
        Self { limits, ..Self::default() }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.is_done
    }

    /// Returns the part of `text` that belongs to the answer.
    pub(crate) fn push<'a>(&mut self, text: &'a str, elapsed: Duration) -> &'a str {
        if self.is_done {
            return "";
        }
        let is_late = self.limits.time.is_some_and(|time| elapsed > time);
        for (at, character) in text.char_indices() {
            match (character, self.indent) {
                ('\n', _) if is_late => self.is_done = true,
                ('\n', _) => self.indent = Some(0),
                (' ' | '\t', Some(indent)) => self.indent = Some(indent + 1),
                ('\r', _) | (_, None) => {}
                (_, Some(indent)) => (self.is_done, self.indent) = (indent < self.limits.indent, None),
            }
            if self.is_done {
                return &text[..at];
            }
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answer_ends_at_a_line_with_less_indentation() {
        for (indent, text, expected) in [
            (2, "a\n  b\n   c\n d\n  e", "a\n  b\n   c\n "),
            (1, "é\r\n\r\n\tb\r\né", "é\r\n\r\n\tb\r\n"),
            (0, "a\nb", "a\nb"),
        ] {
            for width in [1, 99] {
                let mut cutter = LineCutter::new(LineLimits { indent, time: None });
                let mut kept = String::new();
                for piece in text.chars().collect::<Vec<_>>().chunks(width) {
                    kept.push_str(cutter.push(&String::from_iter(piece), Duration::MAX));
                }
                assert_eq!((kept.as_str(), cutter.is_done()), (expected, expected != text));
            }
        }
    }

    #[test]
    fn late_answer_finishes_its_line() {
        let time = Duration::from_millis(500);
        let mut cutter = LineCutter::new(LineLimits { indent: 0, time: Some(time) });
        assert_eq!(cutter.push("a\nb", time), "a\nb");
        assert_eq!(cutter.push("c", 2 * time), "c");
        assert_eq!(cutter.push("d\ne", 2 * time), "d");
        assert!(cutter.is_done());
    }
}
