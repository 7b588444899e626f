//! Segments: finished lines in the order in which they finished.
//!
//! A segment is a sequence of records without a header of its own, so segments merge by concatenation. A record is:
//!
//! | bytes | content, little-endian |
//! |---|---|
//! | 1 | format, which is 1 |
//! | 4 | index of the request |
//! | 2 | HTTP status |
//! | 4, 4 | lengths of usage and body |
//! | | usage, then the body as JSON on one line |

use std::io::{self, BufReader, Read, Seek, SeekFrom, Write};

use crate::json;

const FORMAT: u8 = 1;
const HEADER_BYTES: u64 = 15;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FinishedLine {
    /// Position among the requests of the input, from 0.
    pub index: u32,
    /// HTTP status.
    pub status: u16,
    /// The endpoint's answer or error. Anything but JSON is stored as a JSON string.
    pub body: Vec<u8>,
    /// Opaque, and never part of the results.
    pub usage: Vec<u8>,
}

/// The header of a record, and its place in the segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoredLine {
    pub index: u32,
    pub status: u16,
    usage_offset: u64,
    usage_bytes: u32,
    body_bytes: u32,
}

fn is_success(status: u16) -> bool {
    (200..300).contains(&status)
}

fn damaged(cause: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("a segment of results {cause}"))
}

impl FinishedLine {
    pub fn succeeded(&self) -> bool {
        is_success(self.status)
    }

    /// Appends the line to a segment.
    pub fn write(&self, segment: &mut dyn Write) -> io::Result<()> {
        let mut text = String::from_utf8_lossy(&self.body);
        if json::check_syntax(&text).is_err() {
            text = serde_json::to_string(&*text)?.into();
        }
        let body = json::single_line(&text);
        let length = |bytes: usize| u32::try_from(bytes).map(u32::to_le_bytes).map_err(io::Error::other);
        let (usage_bytes, body_bytes) = (length(self.usage.len())?, length(body.len())?);
        segment.write_all(&[FORMAT])?;
        segment.write_all(&self.index.to_le_bytes())?;
        segment.write_all(&self.status.to_le_bytes())?;
        segment.write_all(&usage_bytes)?;
        segment.write_all(&body_bytes)?;
        segment.write_all(&self.usage)?;
        segment.write_all(body.as_bytes())
    }
}

impl StoredLine {
    pub fn succeeded(&self) -> bool {
        is_success(self.status)
    }

    pub fn read_usage<R: Read + Seek>(&self, segment: &mut R) -> io::Result<Vec<u8>> {
        let mut usage = vec![0; self.usage_bytes as usize];
        segment.seek(SeekFrom::Start(self.usage_offset))?;
        segment.read_exact(&mut usage)?;
        Ok(usage)
    }

    pub(crate) fn copy_body<R: Read + Seek>(
        &self,
        segment: &mut R,
        output: &mut dyn Write,
    ) -> io::Result<()> {
        segment.seek(SeekFrom::Start(self.usage_offset + u64::from(self.usage_bytes)))?;
        let bytes = u64::from(self.body_bytes);
        if io::copy(&mut segment.by_ref().take(bytes), output)? < bytes {
            return Err(damaged("is cut off"));
        }
        Ok(())
    }
}

/// Lists the lines of a segment in stored order, without reading their bodies.
pub fn scan<R: Read + Seek>(segment: &mut R) -> io::Result<Vec<StoredLine>> {
    let end = segment.seek(SeekFrom::End(0))?;
    segment.rewind()?;
    let mut segment = BufReader::new(segment);
    let (mut lines, mut offset) = (Vec::new(), 0);
    while offset < end {
        if read_array::<1>(&mut segment)? != [FORMAT] {
            return Err(damaged("has an unknown format; update this coordinator"));
        }
        let line = StoredLine {
            index: u32::from_le_bytes(read_array(&mut segment)?),
            status: u16::from_le_bytes(read_array(&mut segment)?),
            usage_offset: offset + HEADER_BYTES,
            usage_bytes: u32::from_le_bytes(read_array(&mut segment)?),
            body_bytes: u32::from_le_bytes(read_array(&mut segment)?),
        };
        let content_bytes = u64::from(line.usage_bytes) + u64::from(line.body_bytes);
        offset = line.usage_offset + content_bytes;
        if offset > end {
            return Err(damaged("is cut off"));
        }
        segment.seek_relative(content_bytes as i64)?;
        lines.push(line);
    }
    Ok(lines)
}

fn read_array<const N: usize>(input: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    input.read_exact(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::*;

    fn record(index: u32, status: u16, body: &str, usage: &str) -> Vec<u8> {
        let line = FinishedLine { index, status, body: body.into(), usage: usage.into() };
        let mut segment = Vec::new();
        line.write(&mut segment).unwrap();
        segment
    }

    #[test]
    fn records_keep_their_stored_format() {
        assert_eq!(record(258, 200, "{}", "u"), b"\x01\x02\x01\0\0\xc8\0\x01\0\0\0\x02\0\0\0u{}");
    }

    #[test]
    fn concatenated_segments_list_all_their_lines() {
        let long = format!("\"{}\"", "a".repeat(20_000));
        let records = [record(7, 200, &long, "x\n"), record(0, 429, "{}", ""), record(3, 200, "1", "yz")];
        let mut segment = Cursor::new(records.concat());
        segment.set_position(5);
        let lines = scan(&mut segment).unwrap();
        let read = |line: &StoredLine| (line.index, line.succeeded(), line.read_usage(&mut segment).unwrap());
        assert_eq!(
            lines.iter().map(read).collect::<Vec<_>>(),
            [(7, true, b"x\n".to_vec()), (0, false, Vec::new()), (3, true, b"yz".to_vec())]
        );
    }

    #[test]
    fn cut_records_and_unknown_formats_are_errors() {
        let mut whole = record(1, 200, "{}", "u");
        for length in 1..whole.len() {
            assert!(scan(&mut Cursor::new(&whole[..length])).is_err(), "{length}");
        }
        whole[0] = FORMAT + 1;
        let error = scan(&mut Cursor::new(whole)).unwrap_err();
        assert!(error.to_string().contains("unknown format"), "{error}");
    }
}
