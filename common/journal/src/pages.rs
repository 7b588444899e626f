//! Reads a journal piece by piece, while it grows.

use std::fs::File;
use std::hash::{DefaultHasher, Hasher};
use std::io::{self, BufRead, BufReader, Seek, SeekFrom};
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::{LossesByDay, numbers, path};

/// A page ends with the line that passes this size.
pub const PAGE_BYTES: usize = 512 << 10;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// Empty at the end of the journal.
    pub lines: Vec<String>,
    /// File, offset and hash of the last line read.
    pub cursor: String,
    /// Whether files that the previous cursor had not passed were deleted to make room.
    pub follows_gap: bool,
    /// Lines that never reached the journal, filled in by its writer.
    #[serde(default, skip_serializing_if = "LossesByDay::is_empty")]
    pub losses: LossesByDay,
    /// Whether the writer has lines that it cannot add now, but may add later.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_behind: bool,
}

impl Page {
    /// Whether its size ended it, and not the journal's end.
    pub fn is_full(&self) -> bool {
        self.lines.iter().map(String::len).sum::<usize>() >= PAGE_BYTES
    }
}

/// Reads the lines after a page's cursor. A cursor that is empty, or whose line is no longer there, as after a
/// restore, reads from the start: lines may come twice, and none is skipped.
///
/// # Errors
/// A file cannot be read.
pub fn read_after(folder: &Path, cursor: &str) -> io::Result<Page> {
    let numbers = numbers(folder)?;
    let parts = parts(cursor);
    let (first, first_offset) = resume(folder, &parts).unwrap_or_default();
    let mut page = Page {
        cursor: cursor.to_owned(),
        follows_gap: parts.first().or(Some(&1)) < numbers.first(),
        ..Page::default()
    };
    let mut bytes = 0;
    for number in numbers.into_iter().filter(|number| *number >= first) {
        let mut offset = if number == first { first_offset } else { 0 };
        let mut reader = open_at(folder, number, offset)?;
        while let Some(line) = next_line(&mut reader)? {
            page.cursor = format!("{number}:{offset}:{}", hash(&line));
            offset += line.len() as u64 + 1;
            if let Ok(text) = String::from_utf8(line)
                && !text.is_empty()
            {
                bytes += text.len();
                page.lines.push(text);
            }
            if bytes >= PAGE_BYTES {
                return Ok(page);
            }
        }
    }
    Ok(page)
}

/// Visits all lines, the oldest first, with one page in memory.
///
/// # Errors
/// A file cannot be read.
pub fn for_each_line(folder: &Path, mut visit: impl FnMut(String)) -> io::Result<()> {
    let mut page = read_after(folder, "")?;
    while !page.lines.is_empty() {
        page.lines.into_iter().for_each(&mut visit);
        page = read_after(folder, &page.cursor)?;
    }
    Ok(())
}

/// Whether [`read_after`] would go on after this cursor, and not from the start.
pub fn can_resume(folder: &Path, cursor: &str) -> bool {
    resume(folder, &parts(cursor)).is_some()
}

fn parts(cursor: &str) -> Vec<u64> {
    cursor.split(':').map_while(|part| part.parse().ok()).collect()
}

/// File and offset after the cursor's line, if that is unchanged.
fn resume(folder: &Path, cursor: &[u64]) -> Option<(u64, u64)> {
    let [number, offset, expected] = cursor.try_into().ok()?;
    let line = next_line(&mut open_at(folder, number, offset).ok()?).ok()??;
    (hash(&line) == expected).then(|| (number, offset + line.len() as u64 + 1))
}

fn open_at(folder: &Path, number: u64, offset: u64) -> io::Result<BufReader<File>> {
    let mut file = File::open(path(folder, number))?;
    file.seek(SeekFrom::Start(offset))?;
    Ok(BufReader::new(file))
}

/// A line that is still being written has no end, and is left for later.
fn next_line(reader: &mut impl BufRead) -> io::Result<Option<Vec<u8>>> {
    let mut line = Vec::new();
    reader.read_until(b'\n', &mut line)?;
    Ok((line.pop() == Some(b'\n')).then_some(line))
}

fn hash(line: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(line);
    hasher.finish()
}
