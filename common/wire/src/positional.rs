//! Payloads in bincode, where a value's position gives its meaning.

use pomona_common::limits;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::WireError;

/// A message may take this many times more in memory than on the wire.
pub(crate) const MEMORY_FACTOR: usize = 4;

pub(crate) fn encode(value: &impl Serialize, frame: &mut Vec<u8>) -> Result<(), WireError> {
    bincode::serde::encode_into_std_write(value, frame, bincode::config::standard())
        .map_err(WireError::Encode)?;
    Ok(())
}

/// Decodes all of the bytes, into at most `MEMORY` bytes.
pub(crate) fn decode_within<T: DeserializeOwned, const MEMORY: usize>(bytes: &[u8]) -> Result<T, WireError> {
    let config = bincode::config::standard().with_limit::<MEMORY>();
    let (value, used) = bincode::serde::decode_from_slice(bytes, config).map_err(WireError::Decode)?;
    if used != bytes.len() {
        return Err(WireError::TrailingBytes(bytes.len() - used));
    }
    Ok(value)
}

/// Decodes the fields after the tag of a message that may carry a request.
pub(crate) fn decode_fields<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, WireError> {
    decode_within::<T, { MEMORY_FACTOR * limits::REQUEST_FRAME_BYTES }>(bytes)
}

/// Defines `encode_tagged` and `decode_tagged` for the listed variants of an enum: a tag, then the fields. That is the
/// derived encoding, but tags may have gaps. The variants that match `except` get nothing.
macro_rules! tagged {
    ($type:ident except $except:pat, $($tag:literal => $variant:ident $(($value:ident))? $({ $($field:ident),* })?,)*) => {
        fn encode_tagged(message: &$type, frame: &mut Vec<u8>) -> Result<(), WireError> {
            match message {
                $($type::$variant $(($value))? $({ $($field),* })? => {
                    frame.push($tag);
                    $crate::positional::encode(&($($value,)? $($($field,)*)?), frame)
                })*
                $except => Ok(()),
            }
        }

        fn decode_tagged(tag: u8, fields: &[u8]) -> Result<$type, WireError> {
            match tag {
                $($tag => {
                    let ($($value,)? $($($field,)*)?) = $crate::positional::decode_fields(fields)?;
                    Ok($type::$variant $(($value))? $({ $($field),* })?)
                })*
                _ => Err(WireError::Tag(tag)),
            }
        }
    };
}

pub(crate) use tagged;
