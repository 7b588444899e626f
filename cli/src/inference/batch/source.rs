//! The user's file as numbered lines of UTF-8, whatever its encoding and line ends.

use std::io::{BufRead, BufReader, Read, Seek};

use anyhow::{Context, anyhow, bail, ensure};
use encoding_rs::{Encoding, UTF_8};
use encoding_rs_io::DecodeReaderBytesBuilder;
use pomona_common::limits::JOB_LINE_BYTES;
use pomona_report::encoding;

pub(super) struct Source<R> {
    file: R,
    pub(super) encoding: &'static Encoding,
    pub(super) has_bom: bool,
    pub(super) has_crlf: bool,
    pub(super) is_jsonl: bool,
    /// The first line that is not blank.
    pub(super) first_line: String,
}

impl<R: Read + Seek> Source<R> {
    pub(super) fn open(mut file: R) -> anyhow::Result<Self> {
        let mut start = Vec::new();
        file.by_ref().take(4).read_to_end(&mut start)?;
        ensure!(
            !encoding::is_workbook(&start),
            "this is a workbook or an archive: save the sheet as CSV UTF-8"
        );
        file.rewind().context("a pipe cannot be read twice: save it to a file")?;
        let mut source = Self {
            encoding: encoding::detect(BufReader::new(&mut file))?,
            file,
            has_bom: Encoding::for_bom(&start).is_some(),
            has_crlf: false,
            is_jsonl: false,
            first_line: String::new(),
        };
        (source.first_line, source.has_crlf, source.is_jsonl) = {
            let mut lines = source.lines()?;
            let first = lines.next_filled()?.context("the file is empty")?;
            let is_crlf = lines.end == "\r\n";
            // JSONL below a comment is refused as JSONL, and not misread as CSV.
            let is_comment = ["#", "//", "```"].iter().any(|mark| first.starts_with(mark));
            let second = if is_comment { lines.next_filled()? } else { None };
            let is_jsonl = second.as_ref().unwrap_or(&first).trim_start().starts_with('{');
            (first, is_crlf, is_jsonl)
        };
        let first = source.first_line.trim();
        if first.strip_prefix('[').is_some_and(|rest| rest.is_empty() || rest.trim_start().starts_with('{')) {
            bail!("this is a JSON array: put one object on each line, for example with `jq -c '.[]'`");
        }
        Ok(source)
    }

    /// Reads the file from its beginning.
    pub(super) fn lines(&mut self) -> anyhow::Result<Lines<'_>> {
        self.file.rewind()?;
        // UTF-8 is not decoded, so that a damaged byte is an error and not a replacement character.
        let decoded = DecodeReaderBytesBuilder::new()
            .encoding((self.encoding != UTF_8).then_some(self.encoding))
            .bom_sniffing(false)
            .build(&mut self.file);
        Ok(Lines { input: Box::new(BufReader::new(decoded)), number: 0, end: "" })
    }
}

pub(super) struct Lines<'a> {
    input: Box<dyn BufRead + 'a>,
    /// Number of the last line read, counted from 1.
    pub(super) number: u64,
    /// The LF, CRLF or CR after that line.
    pub(super) end: &'static str,
}

impl Lines<'_> {
    /// Returns a line without its LF, CRLF or CR.
    pub(super) fn next_line(&mut self) -> anyhow::Result<Option<String>> {
        let line = self.next_verbatim()?;
        // Files that were joined have a byte order mark in the middle.
        Ok(line.map(|text| text.trim_start_matches('\u{feff}').to_owned()))
    }

    /// The same for a line that continues a cell, where a byte order mark is text.
    pub(super) fn next_verbatim(&mut self) -> anyhow::Result<Option<String>> {
        if self.input.fill_buf()?.is_empty() {
            return Ok(None);
        }
        self.number += 1;
        let (number, mut bytes) = (self.number, Vec::new());
        let end = loop {
            let buffer = self.input.fill_buf()?;
            let at = buffer.iter().position(|byte| matches!(byte, b'\n' | b'\r'));
            let (length, end) = (at.unwrap_or(buffer.len()), at.map(|at| buffer[at]));
            bytes.extend_from_slice(&buffer[..length]);
            self.input.consume(length + usize::from(end.is_some()));
            ensure!(
                bytes.len() <= JOB_LINE_BYTES,
                "line {number} is longer than the {} MiB of a request",
                JOB_LINE_BYTES >> 20
            );
            if end.is_some() || length == 0 {
                break end;
            }
        };
        let is_crlf = end == Some(b'\r') && self.input.fill_buf()?.first() == Some(&b'\n');
        self.input.consume(usize::from(is_crlf));
        self.end = match end {
            Some(b'\r') if is_crlf => "\r\n",
            Some(b'\r') => "\r",
            Some(_) => "\n",
            None => "",
        };
        ensure!(!bytes.contains(&0), "line {number} is not text: save the file as UTF-8");
        let text = String::from_utf8(bytes).map_err(|_| {
            anyhow!("line {number} is not UTF-8, as the rest of the file is: retype its special characters")
        })?;
        Ok(Some(text))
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
