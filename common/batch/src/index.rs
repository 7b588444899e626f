//! Locates the requests of a job's input, and orders them for the prefix cache.

use std::io::{self, Read, Seek, SeekFrom};

use crate::prefix;
use crate::request::RequestReader;

/// A request's *index* is its position among the requests of the input, from 0.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Index {
    /// By index.
    pub entries: Vec<Entry>,
    /// Indexes in run order: by model, and with common prefixes adjacent.
    pub order: Vec<u32>,
    /// In the order of their first requests.
    pub models: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry {
    /// Byte offset of the body in the input.
    pub offset: u64,
    /// Bytes of the body.
    pub length: u32,
    /// Counted from 1, with blank lines.
    pub line: u32,
    /// Position in [`Index::models`].
    pub model: usize,
}

impl Index {
    /// Reads validated input once.
    pub fn build(input: &mut dyn Read) -> io::Result<Self> {
        let mut reader = RequestReader::new(input);
        let (mut entries, mut models, mut keys) = (Vec::new(), Vec::<String>::new(), Vec::new());
        while let Some((request, line)) = reader.next_with_line()? {
            let known = models.iter().position(|model| *model == request.model);
            let model = known.unwrap_or(models.len());
            if known.is_none() {
                models.push(request.model);
            }
            // The body is a slice of the line.
            let within_line = request.body.as_ptr().addr() - line.bytes.as_ptr().addr();
            entries.push(Entry {
                offset: line.offset + within_line as u64,
                length: request.body.len() as u32,
                line: line.number,
                model,
            });
            keys.push((model, prefix::block_hashes(request.body)));
        }
        let mut order: Vec<u32> = (0..entries.len() as u32).collect();
        order.sort_by_key(|index| &keys[*index as usize]);
        Ok(Self { entries, order, models })
    }
}

impl Entry {
    pub fn read_body(&self, input: &mut (impl Read + Seek)) -> io::Result<Vec<u8>> {
        let mut body = vec![0; self.length as usize];
        input.seek(SeekFrom::Start(self.offset))?;
        input.read_exact(&mut body)?;
        Ok(body)
    }
}

#[cfg(test)]
mod tests;
