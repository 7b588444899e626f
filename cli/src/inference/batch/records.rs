//! Splits CSV into cells without losing a character. The `csv` crate drops stray quotes, accepts an unclosed one, and
//! does not count empty lines.

use anyhow::{Context, bail, ensure};
use pomona_common::limits::JOB_LINE_BYTES;

use super::layout::Row;
use super::source::Lines;

/// Splits nothing: in a file of one column, commas and semicolons may be unquoted text.
pub(super) const NO_DELIMITER: u8 = 0;

pub(super) struct Records<'a> {
    lines: Lines<'a>,
    delimiter: char,
    /// Line of a recent cell with text after its closing quote: that quote may have been part of a longer cell.
    stray_quote: Option<u64>,
    /// Whether quotes are ordinary text, and `\|` stands for the delimiter.
    pub(super) is_markdown: bool,
}

impl<'a> Records<'a> {
    pub(super) fn new(lines: Lines<'a>, delimiter: u8) -> Self {
        Self { lines, delimiter: char::from(delimiter), stray_quote: None, is_markdown: false }
    }

    /// Skips empty lines, and rows of several columns without any text.
    pub(super) fn next_filled(&mut self) -> anyhow::Result<Option<Row>> {
        while let Some(text) = self.lines.next_line()? {
            // The fence ends a table that was copied from Markdown.
            if text.is_empty() || text == "```" {
                continue;
            }
            let line = self.lines.number;
            let cells = if self.is_markdown { markdown_cells(&text) } else { self.split(text, line)? };
            let is_one_column = self.delimiter == char::from(NO_DELIMITER);
            if is_one_column || cells.iter().any(|cell| !cell.trim().is_empty()) {
                return Ok(Some(Row::new(line, cells)));
            }
        }
        Ok(None)
    }

    /// Splits the record that begins with `text`, and reads its further lines.
    fn split(&mut self, mut text: String, line: u64) -> anyhow::Result<Vec<String>> {
        let mut cells = Vec::new();
        let mut start = 0;
        loop {
            let mut quotes = None;
            if let Some(open) = self.opening_quote(&text, start) {
                quotes = Some((open, self.closing_quote(&mut text, open, line)?));
            }
            let tail = quotes.map_or(start, |(_, close)| close + 1);
            let end = text[tail..].find(self.delimiter).map_or(text.len(), |at| tail + at);
            let typed = &text[start..end];
            if let Some((open, close)) = quotes
                && text[tail..end].trim().is_empty()
            {
                self.stray_quote = None;
                cells.push(text[open + 1..close].replace("\"\"", "\"") + &text[tail..end]);
            } else {
                self.check_typed(typed, quotes.is_some(), line)?;
                cells.push(typed.to_owned());
            }
            if end == text.len() {
                return Ok(cells);
            }
            start = end + self.delimiter.len_utf8();
            self.stray_quote = self.stray_quote.filter(|stray| *stray == line);
        }
    }

    /// Spaces may precede it, so that `a, "b, c"` is two cells.
    fn opening_quote(&self, text: &str, start: usize) -> Option<usize> {
        let rest = text[start..].trim_start_matches(|sign: char| sign == ' ' && sign != self.delimiter);
        rest.starts_with('"').then_some(text.len() - rest.len())
    }

    /// Appends lines to `text`, with the line ends of the file, until the quote is closed.
    fn closing_quote(&mut self, text: &mut String, open: usize, line: u64) -> anyhow::Result<usize> {
        let mut from = open + 1;
        loop {
            match text[from..].find('"').map(|at| from + at) {
                Some(at) if text[at + 1..].starts_with('"') => from = at + 2,
                Some(at) => return Ok(at),
                None => {
                    from = text.len();
                    text.push_str(self.lines.end);
                    let next = self.lines.next_verbatim()?;
                    text.push_str(next.with_context(|| unclosed_quote(line))?);
                    ensure!(text.len() <= JOB_LINE_BYTES, unclosed_quote(line));
                }
            }
        }
    }

    /// A cell that is not properly quoted stays as it was typed, unless its bounds are in doubt.
    fn check_typed(&mut self, typed: &str, begins_with_quote: bool, line: u64) -> anyhow::Result<()> {
        let ends_in_odd_quote = typed.trim_end().ends_with('"') && typed.matches('"').count() % 2 == 1;
        // A quote at the start of a line begins a new row rather than continuing the last one.
        let stray = self.stray_quote.filter(|stray| !begins_with_quote || *stray == line);
        if ends_in_odd_quote && let Some(stray) = stray {
            bail!("line {stray}: a stray quote leaves the end of a cell unclear: {QUOTE_ADVICE}");
        }
        if begins_with_quote {
            // An unclosed cell ends at a later row's opening quote, and would merge the rows between.
            ensure!(!typed.contains(['\n', '\r']), unclosed_quote(line));
            self.stray_quote = Some(line);
        }
        Ok(())
    }
}

fn markdown_cells(line: &str) -> Vec<String> {
    // No line of text has a NUL.
    line.replace("\\|", "\0").split('|').map(|cell| cell.replace('\0', "|")).collect()
}

const QUOTE_ADVICE: &str = "write \"\" for a quote inside a quoted cell";

fn unclosed_quote(line: u64) -> String {
    format!("line {line}: a quote opens and is never closed: {QUOTE_ADVICE}")
}
