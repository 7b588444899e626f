//! Messages as frames: four bytes of length, whose highest bit ends the message, the content, and a checksum.
//!
//! The checksum is GMAC under a public key, several times as fast as SHA-256. It covers the frame's number, so it finds
//! damaged, lost and repeated frames. It authenticates nothing: the nodes do that.

use std::io::{self, Read, Write};

use ring::aead::{AES_128_GCM, Aad, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce, Tag, UnboundKey};

use super::invalid;

/// Small enough for progress to show on a slow link.
const FRAME_BYTES: usize = 256 * 1024;
const LAST_FRAME: u32 = 1 << 31;
/// Its number is the version of this protocol: frames of another one fail their checksum.
const CHECKSUM_KEY: &[u8; 16] = b"pomona kv wire 1";

/// One side of a stream. The sides take turns, so both directions share one count.
#[derive(Debug)]
pub struct Frames<S> {
    stream: S,
    key: LessSafeKey,
    count: u64,
}

impl<S> Frames<S> {
    pub fn new(stream: S) -> Self {
        let Ok(key) = UnboundKey::new(&AES_128_GCM, CHECKSUM_KEY) else {
            unreachable!("the key has 128 bits");
        };
        Self { stream, key: LessSafeKey::new(key), count: 0 }
    }

    fn checksum(&mut self, header: u32, content: &[u8]) -> io::Result<Tag> {
        let mut nonce = [0; NONCE_LEN];
        nonce[..8].copy_from_slice(&self.count.to_le_bytes());
        nonce[8..].copy_from_slice(&header.to_le_bytes());
        self.count += 1;
        let (nonce, content) = (Nonce::assume_unique_for_key(nonce), Aad::from(content));
        let tag = self.key.seal_in_place_separate_tag(nonce, content, &mut []);
        tag.map_err(|_| invalid("a frame is too long"))
    }
}

impl<S: Write> Frames<S> {
    /// Writes a piece of a message, and reports the bytes of each frame.
    pub fn write(&mut self, piece: &[u8], is_last: bool, mut progress: impl FnMut(usize)) -> io::Result<()> {
        let count = piece.len().div_ceil(FRAME_BYTES).max(usize::from(is_last));
        for index in 0..count {
            let content = &piece[index * FRAME_BYTES..piece.len().min((index + 1) * FRAME_BYTES)];
            let ends = is_last && index + 1 == count;
            let header = content.len() as u32 | if ends { LAST_FRAME } else { 0 };
            let checksum = self.checksum(header, content)?;
            self.stream.write_all(&header.to_le_bytes())?;
            self.stream.write_all(content)?;
            self.stream.write_all(checksum.as_ref())?;
            progress(content.len());
        }
        Ok(())
    }
}

impl<S: Read> Frames<S> {
    /// Reads a message of at most `limit` bytes, and reports the bytes of each frame.
    pub fn read(&mut self, limit: usize, progress: impl FnMut(usize)) -> io::Result<Vec<u8>> {
        let mut message = Vec::with_capacity(limit);
        self.append(&mut message, limit, progress)?;
        Ok(message)
    }

    /// Reads a message behind the bytes of `message`, which grows to at most `limit` bytes.
    pub(super) fn append(
        &mut self,
        message: &mut Vec<u8>,
        limit: usize,
        mut progress: impl FnMut(usize),
    ) -> io::Result<()> {
        loop {
            let (mut header, mut checksum) = ([0; 4], [0; MAX_TAG_LEN]);
            self.stream.read_exact(&mut header)?;
            let header = u32::from_le_bytes(header);
            let (start, len, ends) = (message.len(), (header & !LAST_FRAME) as usize, header >= LAST_FRAME);
            if len > FRAME_BYTES.min(limit.saturating_sub(start)) || (len == 0 && !ends) {
                return Err(invalid("a frame has a wrong length"));
            }
            message.resize(start + len, 0);
            self.stream.read_exact(&mut message[start..])?;
            self.stream.read_exact(&mut checksum)?;
            if self.checksum(header, &message[start..])?.as_ref() != checksum {
                return Err(invalid("a frame is damaged"));
            }
            progress(len);
            if ends {
                return Ok(());
            }
        }
    }
}
