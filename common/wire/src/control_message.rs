//! The messages between a node and a coordinator: named fields, compressed. A report is mostly names, which would double
//! an idle laptop's traffic.

use std::io::{Read, Write};

use flate2::Compression;
use flate2::bufread::DeflateDecoder;
use flate2::write::DeflateEncoder;
use pomona_common::limits::CONTROL_MESSAGE_BYTES;
use pomona_common::protocol::control::{CoordinatorMessage, NodeMessage};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::WireError;
use crate::message::Message;
use crate::named;

/// The variant, its fields, and their fields: a fact of a report is the smallest part that is skipped.
const SKIPPABLE_LEVELS: usize = 3;

macro_rules! control_message {
    ($type:ident, kind $kind:literal) => {
        impl Message for $type {
            const KIND: u8 = $kind;
            const VERSION: u8 = 3;
            const LIMIT: usize = CONTROL_MESSAGE_BYTES;

            fn encode_payload(&self, frame: &mut Vec<u8>) -> Result<(), WireError> {
                encode(self, frame)
            }

            fn decode_payload(payload: &[u8]) -> Result<Self, WireError> {
                decode(payload)
            }
        }
    };
}

control_message!(NodeMessage, kind 1);
control_message!(CoordinatorMessage, kind 2);

fn encode(message: &impl Serialize, frame: &mut Vec<u8>) -> Result<(), WireError> {
    let mut plain = Vec::new();
    named::encode(message, &mut plain)?;
    check_length(&plain)?;

    let mut encoder = DeflateEncoder::new(frame, Compression::default());
    encoder.write_all(&plain).and_then(|()| encoder.try_finish()).map_err(WireError::Io)
}

fn decode<T: DeserializeOwned>(payload: &[u8]) -> Result<T, WireError> {
    let mut plain = Vec::new();
    let mut decoder = DeflateDecoder::new(payload);
    (&mut decoder)
        .take(CONTROL_MESSAGE_BYTES as u64 + 1)
        .read_to_end(&mut plain)
        .map_err(WireError::Inflate)?;
    check_length(&plain)?;

    match decoder.into_inner().len() {
        0 => named::decode_skippable(&plain, SKIPPABLE_LEVELS),
        trailing => Err(WireError::TrailingBytes(trailing)),
    }
}

fn check_length(plain: &[u8]) -> Result<(), WireError> {
    let (len, limit) = (plain.len(), CONTROL_MESSAGE_BYTES);
    (len <= limit).ok_or(WireError::TooLong { len, limit })
}
