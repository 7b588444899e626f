//! The user's file as numbered lines, whatever its line ends.

use std::fs;
use std::path::Path;

use anyhow::{Context, bail, ensure};
use pomona_common::limits::{JOB_INPUT_BYTES, JOB_LINE_BYTES};
use pomona_common::plain_text::{Encoding, UTF_8};
use pomona_report::sheet;

/// UTF-16 takes up to twice the bytes of the job that it becomes.
const MAX_FILE_BYTES: u64 = 2 * JOB_INPUT_BYTES;

pub(super) struct Source {
    text: String,
    /// Whether the file was UTF-8 without a byte order mark.
    pub(super) is_plain_utf8: bool,
    pub(super) has_crlf: bool,
    pub(super) is_jsonl: bool,
    /// The first line that is not blank.
    pub(super) first_line: String,
}

impl Source {
    pub(super) fn open(path: &Path, encoding: &'static Encoding) -> anyhow::Result<Self> {
        let metadata = fs::metadata(path)?;
        ensure!(metadata.is_file(), "this is a pipe or a folder: save the rows to a file");
        let most = JOB_INPUT_BYTES >> 20;
        ensure!(metadata.len() <= MAX_FILE_BYTES, "a job has at most {most} MiB: split the file");
        Self::of(&fs::read(path)?, encoding)
    }

    pub(super) fn of(bytes: &[u8], encoding: &'static Encoding) -> anyhow::Result<Self> {
        let text = sheet::text(bytes, encoding)?.into_owned();
        let mut lines = Lines::new(&text);
        let first_line = lines.next_filled()?.context("the file is empty")?;
        let has_crlf = lines.end == "\r\n";
        // JSONL below a comment is refused as JSONL, and not misread as CSV.
        let is_comment = ["#", "//", "```"].iter().any(|mark| first_line.starts_with(mark));
        let second = if is_comment { lines.next_filled()? } else { None };
        let is_jsonl = second.as_ref().unwrap_or(&first_line).trim_start().starts_with('{');

        let after_bracket = first_line.trim().strip_prefix('[');
        if after_bracket.is_some_and(|rest| rest.is_empty() || rest.trim_start().starts_with('{')) {
            bail!("this is a JSON array: put one object on each line, for example with `jq -c '.[]'`");
        }
        let is_plain_utf8 = encoding == UTF_8 && Encoding::for_bom(bytes).is_none();
        Ok(Self { text, is_plain_utf8, has_crlf, is_jsonl, first_line })
    }

    /// Reads the file from its beginning.
    pub(super) fn lines(&self) -> Lines<'_> {
        Lines::new(&self.text)
    }
}

pub(super) struct Lines<'a> {
    rest: &'a str,
    /// Number of the last line read, counted from 1.
    pub(super) number: u64,
    /// The LF, CRLF or CR after that line.
    pub(super) end: &'static str,
}

impl<'a> Lines<'a> {
    fn new(text: &'a str) -> Self {
        Self { rest: text, number: 0, end: "" }
    }

    /// Returns a line without its LF, CRLF or CR.
    pub(super) fn next_line(&mut self) -> anyhow::Result<Option<String>> {
        // Files that were joined have a byte order mark in the middle.
        Ok(self.next_verbatim()?.map(|text| text.trim_start_matches('\u{feff}').to_owned()))
    }

    /// The same for a line that continues a cell, where a byte order mark is text.
    pub(super) fn next_verbatim(&mut self) -> anyhow::Result<Option<&'a str>> {
        if self.rest.is_empty() {
            return Ok(None);
        }
        self.number += 1;

        let length = self
            .rest
            .bytes()
            .take(JOB_LINE_BYTES + 1)
            .take_while(|byte| !matches!(byte, b'\n' | b'\r'))
            .count();
        let (number, most) = (self.number, JOB_LINE_BYTES >> 20);
        ensure!(length <= JOB_LINE_BYTES, "line {number} is longer than the {most} MiB of a request");
        let (line, rest) = self.rest.split_at(length);
        self.end = ["\r\n", "\r", "\n"].into_iter().find(|end| rest.starts_with(end)).unwrap_or_default();
        self.rest = &rest[self.end.len()..];
        Ok(Some(line))
    }

    pub(super) fn next_filled(&mut self) -> anyhow::Result<Option<String>> {
        loop {
            match self.next_line()? {
                Some(line) if line.trim().is_empty() => {}
                line => return Ok(line),
            }
        }
    }
}
