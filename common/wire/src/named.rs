//! Values in MessagePack, with named fields. In a request, unknown hints are skipped, and any other unknown name is
//! refused. In a peer's facts, every field that cannot be read is skipped.

use std::io::{self, Read};

use pomona_common::{Failure, ModelName, Request, limits};
use rmp_serde::decode::{Error, ReadReader};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};

use crate::error::{WireError, too_old_for, unreadable};

/// Levels of nesting, in unknown hints too. Today's deepest request has seven.
const MAX_DEPTH: usize = 16;
/// A value takes one to four reads, and a message of a chat is three values. The limit bounds the memory of a
/// request: an empty string is one byte here, and 24 once it is decoded.
const MAX_READS: usize = 16 * limits::MESSAGES;
/// Longest part of a peer's text that an error repeats.
const QUOTED_CHARS: usize = 100;
/// The beginning of the path of every hint.
const HINTS: &str = "hints.";
/// MessagePack's markers of maps: those that hold a length of up to 15, and the one that a 16-bit length follows.
const SHORT_MAP: u8 = 0x80;
const LAST_SHORT_MAP: u8 = 0x8f;
const MAP_16: u8 = 0xde;

pub(crate) fn encode(value: &impl Serialize, frame: &mut Vec<u8>) -> Result<(), WireError> {
    rmp_serde::encode::write_named(frame, value).map_err(|error| WireError::refused(unreadable(error)))
}

pub(crate) fn decode_request(bytes: &[u8]) -> Result<Request, WireError> {
    let mut request: Request = decode(bytes)?;
    request.limit_hints();
    Ok(request)
}

/// Decodes a request that has a field `model`.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, WireError> {
    let mut deserializer = deserializer(bytes);
    let mut unknown_field = None;
    let decoded = serde_ignored::deserialize(&mut deserializer, |path| {
        // A question mark stands for the content of a variant.
        let path = path.to_string().replace("?.", "");
        if !path.starts_with(HINTS) {
            unknown_field.get_or_insert(path);
        }
    });
    let unknown_need = unknown_field.or_else(|| decoded.as_ref().err().and_then(unknown_variant));
    if let Some(need) = unknown_need {
        return Err(WireError::refused(refusal_of(&need, bytes)));
    }
    let value = decoded.map_err(|error| WireError::refused(malformed(&error)))?;
    match deserializer.get_ref().rest.len() {
        0 => Ok(value),
        trailing => Err(WireError::TrailingBytes(trailing)),
    }
}

/// Decodes a struct with `#[serde(default)]`, and leaves out the fields that this program cannot read.
///
/// serde gives up a whole struct at an unknown variant in one field, so each field is first tried alone.
pub(crate) fn decode_skippable<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, WireError> {
    let (count, mut rest) = match bytes {
        [marker @ SHORT_MAP..=LAST_SHORT_MAP, rest @ ..] => (u16::from(marker - SHORT_MAP), rest),
        [MAP_16, high, low, rest @ ..] => (u16::from_be_bytes([*high, *low]), rest),
        [] | [MAP_16, ..] => return Err(WireError::Truncated),
        [marker, ..] => return Err(WireError::Tag(*marker)),
    };

    let (mut readable, mut readable_count) = (Vec::new(), 0);
    for _ in 0..count {
        let field;
        (field, rest) = split_field(rest).map_err(WireError::Fields)?;
        if decode_map::<T>(1, field).is_ok() {
            readable.extend_from_slice(field);
            readable_count += 1;
        }
    }
    if !rest.is_empty() {
        return Err(WireError::TrailingBytes(rest.len()));
    }

    decode_map(readable_count, &readable).map_err(WireError::Fields)
}

/// Splits after the first name and its value.
fn split_field(fields: &[u8]) -> Result<(&[u8], &[u8]), Error> {
    let mut deserializer = deserializer(fields);
    let _name = IgnoredAny::deserialize(&mut deserializer)?;
    let _value = IgnoredAny::deserialize(&mut deserializer)?;
    Ok(fields.split_at(fields.len() - deserializer.get_ref().rest.len()))
}

fn decode_map<T: DeserializeOwned>(count: u16, fields: &[u8]) -> Result<T, Error> {
    let map = [&[MAP_16][..], &count.to_be_bytes(), fields].concat();
    T::deserialize(&mut deserializer(&map))
}

fn deserializer(bytes: &[u8]) -> rmp_serde::Deserializer<ReadReader<CountedReader<'_>>> {
    let reader = CountedReader { rest: bytes, reads_left: MAX_READS };
    let mut deserializer = rmp_serde::Deserializer::new(reader);
    deserializer.set_max_depth(MAX_DEPTH);
    deserializer
}

/// The name in serde's error for an unknown variant, such as a newer task.
fn unknown_variant(error: &Error) -> Option<String> {
    let Error::Syntax(message) = error else {
        return None;
    };
    let (name, _) = message.strip_prefix("unknown variant `")?.split_once('`')?;
    Some(name.to_owned())
}

fn refusal_of(need: &str, bytes: &[u8]) -> Failure {
    #[derive(Deserialize)]
    struct Head {
        model: ModelName,
    }
    match Head::deserialize(&mut deserializer(bytes)) {
        Ok(head) => too_old_for(&head.model, &format!("`{}`", quoted(need))),
        Err(error) => malformed(&error),
    }
}

fn malformed(error: &Error) -> Failure {
    match error {
        Error::DepthLimitExceeded => unreadable(format_args!("it is nested {MAX_DEPTH} levels deep or more")),
        Error::InvalidMarkerRead(cause) | Error::InvalidDataRead(cause) => match cause.kind() {
            io::ErrorKind::OutOfMemory => unreadable("it has too many values"),
            _ => unreadable("it is truncated"),
        },
        other => unreadable(quoted(&other.to_string())),
    }
}

/// Makes a peer's text fit for a log line.
fn quoted(text: &str) -> String {
    let printable = text.chars().filter(|character| !character.is_control());
    printable.take(QUOTED_CHARS).collect()
}

/// Fails after [`MAX_READS`] reads.
struct CountedReader<'a> {
    rest: &'a [u8],
    reads_left: usize,
}

impl Read for CountedReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.reads_left = self.reads_left.checked_sub(1).ok_or(io::ErrorKind::OutOfMemory)?;
        self.rest.read(buffer)
    }
}
