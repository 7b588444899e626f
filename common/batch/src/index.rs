//! Locates the requests of a job's input, and orders them for the prefix cache.

use std::io::{self, Read, Seek, SeekFrom};

use pomona_common::limits;
use serde_json::Value;

use crate::request::RequestReader;
use crate::{images, prefix};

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
    /// The part of `length` that encodes images.
    pub image_bytes: u32,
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

            let body = parse(request.body);
            // The body is a slice of the line.
            let within_line = request.body.as_ptr().addr() - line.bytes.as_ptr().addr();
            entries.push(Entry {
                offset: line.offset + within_line as u64,
                length: request.body.len() as u32,
                image_bytes: images::encoded_bytes(&body) as u32,
                line: line.number,
                model,
            });
            keys.push((model, prefix::block_hashes(&body)));
        }
        let mut order: Vec<u32> = (0..entries.len() as u32).collect();
        order.sort_by_key(|index| &keys[*index as usize]);
        Ok(Self { entries, order, models })
    }
}

/// A body of too many values could take gigabytes to parse. As null, it loses its place in the order, and counts as text.
fn parse(body: &str) -> Value {
    let values = body.bytes().filter(|byte| matches!(byte, b',' | b'[' | b'{')).count();
    if values > limits::JSON_VALUES { Value::Null } else { serde_json::from_str(body).unwrap_or_default() }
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
