//! Reads CSV as spreadsheets save it: finds the delimiter and the header, and yields rows as wide as the header.

use std::cmp::Reverse;
use std::io::{self, Cursor, Read, Seek};

use anyhow::{Context, ensure};
use pomona_common::limits::JOB_LINE_BYTES;

use super::layout::Row;
use super::source::{Lines, Source};
use super::template::Template;

const DELIMITERS: &[u8] = b",;\t|";
/// Rows at the top in which the header is sought.
const HEADER_SEARCH_ROWS: usize = 20;
/// Splits nothing: in a file of one column, commas and semicolons may be unquoted text.
const NO_DELIMITER: u8 = 0;

pub(super) struct Header {
    pub(super) row: Row,
    pub(super) delimiter: u8,
    /// Whether Excel's `sep=;` line names the delimiter.
    pub(super) has_sep_line: bool,
}

impl Header {
    /// Finds the row that has the template's columns, or else the one that looks most like a header.
    pub(super) fn find<R: Read + Seek>(
        source: &mut Source<R>,
        template: Option<&Template>,
    ) -> anyhow::Result<Self> {
        let declared = match source.first_line.trim_matches('"').as_bytes() {
            [b's' | b'S', b'e' | b'E', b'p' | b'P', b'=', delimiter] => Some(*delimiter),
            _ => None,
        };
        let mut candidates = Vec::new();
        for delimiter in declared.map_or_else(|| DELIMITERS.to_vec(), |delimiter| vec![delimiter]) {
            let mut records = Records::new(source.lines()?, delimiter);
            // An error may come from the wrong delimiter. A real one recurs when the rows are read.
            let rows = std::iter::from_fn(|| records.next_filled().ok().flatten());
            let rows = Vec::from_iter(
                rows.skip(usize::from(declared.is_some()))
                    .take(HEADER_SEARCH_ROWS),
            );
            let widths = Vec::from_iter(rows.iter().map(|row| row.cells.len()));
            for (index, row) in rows.into_iter().enumerate() {
                let matches = template.map_or(0, |template| template.matches(&row.cells));
                let filled = row.cells.iter().filter(|cell| !cell.trim().is_empty()).count();
                // A title may equal a column's name, but is narrower than the header.
                let width = match matches {
                    0 => usize::from(filled > 1 && widths.get(index + 1) == Some(&row.cells.len())),
                    _ => filled,
                };
                candidates.push((
                    (Reverse((matches, width)), row.line, Reverse(filled)),
                    row,
                    delimiter,
                ));
            }
        }
        let best = candidates.into_iter().min_by_key(|(rank, ..)| *rank);
        let (_, row, delimiter) = best.context("there is no header row, or a quote in it is never closed")?;
        Ok(Self {
            row,
            delimiter,
            has_sep_line: declared.is_some(),
        })
    }

    /// Calls `visit` for each row below the header, except empty rows and repetitions of the header.
    pub(super) fn read_rows(
        &self,
        lines: Lines<'_>,
        mut visit: impl FnMut(&Row) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let width = self.row.cells.len();
        let mut records = Records::new(lines, if width == 1 { NO_DELIMITER } else { self.delimiter });
        while let Some(mut row) = records.next_filled()? {
            // With one column, a value may well equal its name.
            if row.line <= self.row.line || (width > 1 && row.cells == self.row.cells) {
                continue;
            }
            ensure!(
                row.cells.iter().skip(width).all(|cell| cell.trim().is_empty()),
                "line {}: {} cells, but the header has {width}: put text that contains {:?} in double quotes",
                row.line,
                row.cells.len(),
                char::from(self.delimiter)
            );
            row.cells.resize(width, String::new());
            visit(&row)?;
        }
        Ok(())
    }
}

struct Records<'a>(csv::Reader<LineFeed<'a>>);

impl<'a> Records<'a> {
    fn new(lines: Lines<'a>, delimiter: u8) -> Self {
        let feed = LineFeed {
            lines,
            delimiter,
            pending: Cursor::default(),
            record_line: None,
            record_bytes: 0,
            is_at_end: false,
        };
        let mut builder = csv::ReaderBuilder::new();
        Self(
            builder
                .delimiter(delimiter)
                .has_headers(false)
                .flexible(true)
                .from_reader(feed),
        )
    }

    fn next_filled(&mut self) -> anyhow::Result<Option<Row>> {
        let mut record = csv::StringRecord::new();
        while self.0.read_record(&mut record)? {
            let feed = self.0.get_mut();
            let line = feed.record_line.take().unwrap_or(feed.lines.number);
            feed.record_bytes = 0;
            // Every line is fed with its end, so only an open quote makes the parser read on.
            ensure!(!feed.is_at_end, unclosed_quote(line));
            // The fence ends a table that was copied from Markdown.
            if record.as_slice() != "```" && record.iter().any(|cell| !cell.trim().is_empty()) {
                let cells = record.iter().map(str::to_owned).collect();
                return Ok(Some(Row { line, cells }));
            }
        }
        Ok(None)
    }
}

fn unclosed_quote(line: u64) -> String {
    format!("line {line}: a quote opens and is never closed: write \"\" for a quote inside a quoted cell")
}

/// Feeds the parser one line at a time: its own positions miss empty lines, and it accepts an unclosed quote.
struct LineFeed<'a> {
    lines: Lines<'a>,
    delimiter: u8,
    pending: Cursor<Vec<u8>>,
    record_line: Option<u64>,
    record_bytes: usize,
    is_at_end: bool,
}

impl Read for LineFeed<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.pending.position() == self.pending.get_ref().len() as u64 {
            let Some(line) = self.lines.next_line().map_err(io::Error::other)? else {
                self.is_at_end = true;
                return Ok(0);
            };
            let is_continued = self.record_line.is_some();
            if !line.is_empty() || is_continued {
                let start = *self.record_line.get_or_insert(self.lines.number);
                self.record_bytes += line.len() + 1;
                // The parser would end an unclosed cell at a later row's opening quote, and merge the rows between.
                let has_swallowed_rows = is_continued && has_text_after_closing_quote(&line, self.delimiter);
                if has_swallowed_rows || self.record_bytes > JOB_LINE_BYTES {
                    return Err(io::Error::other(unclosed_quote(start)));
                }
            }
            self.pending = Cursor::new(without_spaces_before_quotes(
                &(line + "\n"),
                self.delimiter,
                is_continued,
            ));
        }
        self.pending.read(buffer)
    }
}

/// For a line that begins inside a quoted cell.
fn has_text_after_closing_quote(line: &str, delimiter: u8) -> bool {
    line.replace("\"\"", "")
        .split_once('"')
        .and_then(|(_, rest)| rest.trim_start_matches(' ').bytes().next())
        .is_some_and(|byte| byte != delimiter)
}

/// Makes `a, "b, c"` two cells, as its author meant: the parser honours a quote only as a cell's first byte.
fn without_spaces_before_quotes(line: &str, delimiter: u8, mut is_in_quotes: bool) -> Vec<u8> {
    let mut out = Vec::with_capacity(line.len());
    let (mut cell_start, mut is_blank, mut is_quoted_cell) = (0, !is_in_quotes, is_in_quotes);
    for byte in line.bytes() {
        if byte == b'"' && is_blank {
            out.truncate(cell_start);
            is_quoted_cell = true;
        }
        out.push(byte);
        is_in_quotes ^= byte == b'"' && is_quoted_cell;
        is_blank &= byte == b' ';
        if byte == delimiter && !is_in_quotes {
            (cell_start, is_blank, is_quoted_cell) = (out.len(), true, false);
        }
    }
    out
}
