//! Values in MessagePack, with named fields. In a request, unknown hints are skipped, and any other unknown name is
//! refused. In a control message, every field with a default that cannot be read is skipped.

use std::cell::Cell;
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
/// Fields that are tried alone in one value: several times as many as a report has.
const MAX_TRIED_FIELDS: usize = 1024;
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

/// Decodes a value, and leaves out the fields with a default that this program cannot read, down to so many `levels` of
/// maps.
pub(crate) fn decode_skippable<T: DeserializeOwned>(bytes: &[u8], levels: usize) -> Result<T, WireError> {
    let mut whole = deserializer(bytes);
    let error = match T::deserialize(&mut whole) {
        Ok(value) if whole.get_ref().rest.is_empty() => return Ok(value),
        Ok(_) => return Err(WireError::TrailingBytes(whole.get_ref().rest.len())),
        Err(error) => error,
    };

    let decode = |bytes: &[u8]| T::deserialize(&mut deserializer(bytes)).ok();
    let readable =
        readable_part(bytes, levels, &|bytes| decode(bytes).is_some(), &Cell::new(MAX_TRIED_FIELDS));
    readable.and_then(|readable| decode(&readable)).ok_or(WireError::Fields(error))
}

/// A map without its unreadable fields. serde gives up a whole struct at an unknown variant in one field, so each field
/// is tried alone.
fn readable_part(
    map: &[u8],
    levels: usize,
    is_readable: &dyn Fn(&[u8]) -> bool,
    tries_left: &Cell<usize>,
) -> Option<Vec<u8>> {
    let levels_below = levels.checked_sub(1)?;
    let (count, mut rest) = match map {
        [marker @ SHORT_MAP..=LAST_SHORT_MAP, rest @ ..] => (u16::from(marker - SHORT_MAP), rest),
        [MAP_16, high, low, rest @ ..] => (u16::from_be_bytes([*high, *low]), rest),
        _ => return None,
    };

    let (mut fields, mut kept) = (Vec::new(), 0_u16);
    for _ in 0..count {
        tries_left.set(tries_left.get().checked_sub(1)?);
        let (name, after_name) = split_value(rest)?;
        let value;
        (value, rest) = split_value(after_name)?;

        let reads_alone = |value: &[u8]| is_readable(&[&[SHORT_MAP + 1], name, value].concat());
        let readable = if reads_alone(value) {
            Some(value.to_vec())
        } else {
            readable_part(value, levels_below, &reads_alone, tries_left).filter(|part| reads_alone(part))
        };
        if let Some(value) = readable {
            fields.extend([name, &value].concat());
            kept += 1;
        }
    }
    rest.is_empty().then(|| [&[MAP_16][..], &kept.to_be_bytes(), &fields].concat())
}

/// Splits after the first value.
fn split_value(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut deserializer = deserializer(bytes);
    IgnoredAny::deserialize(&mut deserializer).ok()?;
    Some(bytes.split_at(bytes.len() - deserializer.get_ref().rest.len()))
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
