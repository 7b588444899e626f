//! The header around a message's payload.

use std::io::{Read, Write};

use crate::error::WireError;
use crate::message::Message;

/// Bytes before the payload.
pub const HEADER_BYTES: usize = 6;

/// A message as one frame.
///
/// # Errors
/// The message exceeds its kind's limit or cannot be encoded.
pub fn encode<M: Message>(message: &M) -> Result<Vec<u8>, WireError> {
    let mut frame = vec![0, 0, 0, 0, M::KIND, M::VERSION];
    message.encode_payload(&mut frame)?;
    let len = frame.len() - 4;
    if frame.len() - HEADER_BYTES > M::LIMIT {
        return Err(WireError::TooLong { len, limit: M::LIMIT });
    }
    frame[..4].copy_from_slice(&(len as u32).to_le_bytes());
    Ok(frame)
}

/// Length of what follows the four length bytes.
///
/// # Errors
/// It is over the limit of `M`, or too short for kind and version.
pub fn body_len<M: Message>(length: [u8; 4]) -> Result<usize, WireError> {
    let len = u32::from_le_bytes(length) as usize;
    if len < HEADER_BYTES - 4 {
        return Err(WireError::Truncated);
    }
    if len - (HEADER_BYTES - 4) > M::LIMIT {
        return Err(WireError::TooLong { len, limit: M::LIMIT });
    }
    Ok(len)
}

/// Decodes what followed the four length bytes.
///
/// # Errors
/// Wrong kind, another version, or a payload that is not a message.
pub fn decode_body<M: Message>(body: &[u8]) -> Result<M, WireError> {
    let [kind, version, payload @ ..] = body else {
        return Err(WireError::Truncated);
    };
    if *kind != M::KIND {
        return Err(WireError::Kind { got: *kind, want: M::KIND });
    }
    if *version != M::VERSION {
        return Err(WireError::Version { got: *version, known: M::VERSION });
    }
    M::decode_payload(payload)
}

/// Reads one frame; `None` at a clean end.
///
/// # Errors
/// As [`body_len`] and [`decode_body`], or the reader fails or ends inside a frame.
pub fn read_from<M: Message>(reader: &mut impl Read) -> Result<Option<M>, WireError> {
    let mut length = [0; 4];
    let mut filled = 0;
    while filled < 4 {
        match reader.read(&mut length[filled..]).map_err(WireError::Io)? {
            0 if filled == 0 => return Ok(None),
            0 => return Err(WireError::Truncated),
            n => filled += n,
        }
    }
    let mut body = vec![0; body_len::<M>(length)?];
    reader.read_exact(&mut body).map_err(|error| match error.kind() {
        std::io::ErrorKind::UnexpectedEof => WireError::Truncated,
        _ => WireError::Io(error),
    })?;
    decode_body(&body).map(Some)
}

/// Writes one frame.
///
/// # Errors
/// As [`encode`], or the writer fails.
pub fn write_to<M: Message>(writer: &mut impl Write, message: &M) -> Result<(), WireError> {
    let frame = encode(message)?;
    writer.write_all(&frame).map_err(WireError::Io)?;
    writer.flush().map_err(WireError::Io)?;
    Ok(())
}
