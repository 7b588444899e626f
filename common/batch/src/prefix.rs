//! Reduces a prompt to hashes of its blocks, so that sorting brings common prefixes together.

use std::hash::{DefaultHasher, Hasher};

use serde_json::Value;

/// Members of any endpoint's body that make up the prompt, in the order of a chat template.
const PROMPT_MEMBERS: [&str; 6] = ["tools", "system", "instructions", "messages", "input", "prompt"];
/// About 60 tokens. Each block takes four bytes, so 200 MB of prompts take 3 MB.
const BLOCK_BYTES: usize = 256;
/// These first messages also end a block, so that a short common one counts. All could outweigh their text.
const ALIGNED_PARTS: usize = 4;

/// Hashes a body's prompt, independent of the order of keys, of white space and of escapes.
pub(crate) fn block_hashes(body: &Value) -> Box<[u32]> {
    let parts = PROMPT_MEMBERS.into_iter().flat_map(|name| match &body[name] {
        Value::Null => [].iter(),
        // A prompt of token ids is one part, and so are the tools.
        Value::Array(items) if name != "tools" && !items.first().is_some_and(Value::is_number) => {
            items.iter()
        }
        value => std::slice::from_ref(value).iter(),
    });
    let mut writer = BlockWriter::default();
    for (number, part) in parts.enumerate() {
        writer.write_value(part);
        if number < ALIGNED_PARTS {
            writer.end_block();
        }
    }
    writer.end_block();
    writer.hashes.into()
}

#[derive(Default)]
struct BlockWriter {
    hashes: Vec<u32>,
    pending: Vec<u8>,
}

impl BlockWriter {
    fn write_value(&mut self, value: &Value) {
        match value {
            Value::String(text) => self.write_text(text),
            Value::Array(items) => items.iter().for_each(|item| self.write_value(item)),
            Value::Object(members) => {
                let mut members: Vec<_> = members.iter().collect();
                members.sort_unstable_by_key(|(key, _)| *key);
                for (key, member) in members {
                    self.write_text(key);
                    self.write_value(member);
                }
            }
            scalar => self.write_text(&scalar.to_string()),
        }
    }

    fn write_text(&mut self, text: &str) {
        let mut rest = text.as_bytes();
        while !rest.is_empty() {
            let (piece, after) = rest.split_at(rest.len().min(BLOCK_BYTES - self.pending.len()));
            self.pending.extend_from_slice(piece);
            if self.pending.len() == BLOCK_BYTES {
                self.end_block();
            }
            rest = after;
        }
    }

    fn end_block(&mut self) {
        if !self.pending.is_empty() {
            let mut hasher = DefaultHasher::new();
            hasher.write(&self.pending);
            self.hashes.push(hasher.finish() as u32);
            self.pending.clear();
        }
    }
}
