//! Reads CSV as spreadsheets save it: finds the delimiter and the header, and yields rows as wide as the header.

use std::cmp::Reverse;

use anyhow::{Context, bail};

use super::layout::Row;
use super::records::{NO_DELIMITER, Records};
use super::source::{Lines, Source};
use super::template::Template;

const DELIMITERS: &[u8] = b",;\t|";
/// Rows at the top in which the header is sought.
const HEADER_SEARCH_ROWS: usize = 20;

pub(super) struct Header {
    pub(super) row: Row,
    pub(super) delimiter: u8,
    /// Whether Excel's `sep=;` line names the delimiter.
    pub(super) has_sep_line: bool,
    /// Whether the next row has as many cells, and more than one. Otherwise the file may be a list without a header.
    pub(super) is_above_table: bool,
}

impl Header {
    /// Finds the row that has the template's columns, or else the one that looks most like a header.
    pub(super) fn find(source: &Source, template: Option<&Template>) -> anyhow::Result<Self> {
        let declared = match source.first_line.trim_matches('"').as_bytes() {
            [b's' | b'S', b'e' | b'E', b'p' | b'P', b'=', delimiter] => Some(*delimiter),
            _ => None,
        };
        let mut candidates = Vec::new();
        for delimiter in declared.map_or_else(|| DELIMITERS.to_vec(), |delimiter| vec![delimiter]) {
            let mut records = Records::new(source.lines(), delimiter);
            // An error may come from the wrong delimiter. A real one recurs when the rows are read.
            let rows = std::iter::from_fn(|| records.next_filled().ok().flatten());
            let rows: Vec<_> = rows.skip(usize::from(declared.is_some())).take(HEADER_SEARCH_ROWS).collect();
            let widths: Vec<_> = rows.iter().map(|row| row.cells.len()).collect();
            for (index, row) in rows.into_iter().enumerate() {
                let matches = template.map_or(0, |template| template.matches(&row.cells));
                let filled = row.cells.iter().filter(|cell| !cell.trim().is_empty()).count();
                let is_above_table = filled > 1 && widths.get(index + 1) == Some(&row.cells.len());
                // A title may equal a column's name, but is narrower than the header.
                let width = if matches == 0 { usize::from(is_above_table) } else { filled };
                let rank = (Reverse((matches, width)), row.line, Reverse(filled));
                candidates
                    .push((rank, Self { row, delimiter, has_sep_line: declared.is_some(), is_above_table }));
            }
        }
        let best = candidates.into_iter().min_by_key(|(rank, ..)| *rank);
        Ok(best.context("there is no header row, or a quote in it is never closed")?.1)
    }

    /// Calls `visit` for each row below the header, except empty rows, repetitions of the header and Markdown's rule.
    /// Returns the line of the first row that lacks cells.
    pub(super) fn read_rows(
        &self,
        lines: Lines<'_>,
        mut visit: impl FnMut(Row) -> anyhow::Result<()>,
    ) -> anyhow::Result<Option<u64>> {
        let width = self.row.cells.len();
        let mut records = Records::new(lines, if width == 1 { NO_DELIMITER } else { self.delimiter });
        let (mut first_short_line, mut header_line) = (None, self.row.line);
        while let Some(mut row) = records.next_filled()? {
            // With one column, a value may well equal its name.
            if row.line <= self.row.line || (width > 1 && row.cells == self.row.cells) {
                header_line = row.line;
                continue;
            }
            if row.line == header_line + 1
                && self.delimiter == b'|'
                && row.cells.iter().all(|cell| is_rule(cell))
            {
                records.is_markdown = true;
                continue;
            }

            // Markdown ends a row with its delimiter, so a further cell would push text out of the last column.
            let is_padding = |cell: &String| cell.trim().is_empty() && !records.is_markdown;
            if !row.cells.iter().skip(width).all(is_padding) {
                let remedy = if records.is_markdown {
                    "write `\\|` for a `|` in a cell".to_owned()
                } else {
                    format!("put text that contains {:?} in double quotes", char::from(self.delimiter))
                };
                bail!("line {}: {} cells, but the header has {width}: {remedy}", row.line, row.cells.len());
            }
            first_short_line = first_short_line.or((row.cells.len() < width).then_some(row.line));
            row.cells.resize(width, String::new());
            visit(row)?;
        }
        Ok(first_short_line)
    }
}

/// Whether a cell is a part of the rule below a header, as Markdown and `psql` draw it.
fn is_rule(cell: &str) -> bool {
    let cell = cell.trim();
    cell.is_empty() || (cell.contains('-') && cell.chars().all(|sign| matches!(sign, '-' | ':' | '+')))
}
