//! Splits a file into lines, however it was saved.

use std::io::{self, BufRead, BufReader, Read};

use pomona_common::limits;

pub(crate) const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";
pub(crate) const READ_BYTES: usize = 64 * 1024;

/// A line that is not blank, without byte-order mark and surrounding white space.
#[derive(Clone, Copy)]
pub(crate) struct Line<'a> {
    /// Counted from 1, as an editor shows it.
    pub(crate) number: u32,
    /// Position of `bytes` in the file.
    pub(crate) offset: u64,
    pub(crate) bytes: &'a [u8],
    /// `bytes` is only its beginning.
    pub(crate) is_too_long: bool,
}

/// Lines end with LF, CRLF or CR; valid JSON has none of them inside a string.
pub(crate) struct Lines<'a> {
    input: BufReader<&'a mut dyn Read>,
    line: Vec<u8>,
    number: u32,
    position: u64,
    follows_cr: bool,
}

impl<'a> Lines<'a> {
    pub(crate) fn new(input: &'a mut dyn Read) -> Self {
        Self {
            input: BufReader::with_capacity(READ_BYTES, input),
            line: Vec::new(),
            number: 0,
            position: 0,
            follows_cr: false,
        }
    }

    /// Bytes consumed so far.
    pub(crate) fn position(&self) -> u64 {
        self.position
    }

    pub(crate) fn next_line(&mut self) -> io::Result<Option<Line<'_>>> {
        while let Some(start) = self.read_line()? {
            let is_too_long = self.line.len() > limits::JOB_LINE_BYTES;
            // Files that were joined with `cat` have a mark on later lines too.
            let unmarked = self.line.strip_prefix(BYTE_ORDER_MARK).unwrap_or(&self.line);
            let skipped = self.line.len() - unmarked.trim_ascii_start().len();
            if is_too_long || skipped < self.line.len() {
                return Ok(Some(Line {
                    number: self.number,
                    offset: start + skipped as u64,
                    bytes: self.line[skipped..].trim_ascii_end(),
                    is_too_long,
                }));
            }
        }
        Ok(None)
    }

    /// Reads a line, of which one byte beyond the limit is kept, and returns its offset.
    fn read_line(&mut self) -> io::Result<Option<u64>> {
        if self.follows_cr && self.input.fill_buf()?.first() == Some(&b'\n') {
            self.consume(1);
        }
        self.follows_cr = false;
        self.line.clear();
        let start = self.position;
        loop {
            let piece = self.input.fill_buf()?;
            if piece.is_empty() {
                break;
            }
            let end = piece.iter().position(|byte| matches!(byte, b'\n' | b'\r'));
            let length = end.unwrap_or(piece.len());
            let room = limits::JOB_LINE_BYTES + 1 - self.line.len();
            self.line.extend_from_slice(&piece[..length.min(room)]);
            self.follows_cr = piece.get(length) == Some(&b'\r');
            self.consume(length + usize::from(end.is_some()));
            if end.is_some() {
                break;
            }
        }
        self.number = self.number.saturating_add(1);
        Ok((self.position > start).then_some(start))
    }

    fn consume(&mut self, bytes: usize) {
        self.input.consume(bytes);
        self.position += bytes as u64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_have_the_same_numbers_and_offsets_wherever_a_read_ends() {
        let file = b"\xef\xbb\xbfa\r\n\r\n b \rc\n\n\t\r\xef\xbb\xbfd";
        for cut in 0..file.len() {
            let mut input = file[..cut].chain(&file[cut..]);
            let (mut lines, mut found) = (Lines::new(&mut input), Vec::new());
            while let Some(line) = lines.next_line().unwrap() {
                assert_eq!(line.bytes, [file[line.offset as usize]]);
                found.push((line.number, line.bytes[0]));
            }
            assert_eq!(found, [(1, b'a'), (3, b'b'), (4, b'c'), (7, b'd')], "{cut}");
        }
    }
}
