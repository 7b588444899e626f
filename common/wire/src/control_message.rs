//! The messages between a node and a coordinator: bincode, except for their facts.

use pomona_common::limits;
use pomona_common::protocol::control::{CoordinatorMessage, NodeMessage};

use crate::error::WireError;
use crate::message::Message;
use crate::{named, positional};

/// The highest of bincode's one-byte tags, so that the positional variants can go on counting up.
const FACTS: u8 = 250;
const MAX_MEMORY: usize = positional::MEMORY_FACTOR * limits::CONTROL_FRAME_BYTES;

macro_rules! control_message {
    ($type:ident, kind $kind:literal, version $version:literal) => {
        impl Message for $type {
            const KIND: u8 = $kind;
            const VERSION: u8 = $version;
            const LIMIT: usize = limits::CONTROL_FRAME_BYTES;

            fn encode_payload(&self, frame: &mut Vec<u8>) -> Result<(), WireError> {
                let $type::Facts(facts) = self else {
                    return positional::encode(self, frame);
                };
                frame.push(FACTS);
                named::encode(facts, frame)
            }

            fn decode_payload(payload: &[u8]) -> Result<Self, WireError> {
                match payload {
                    [FACTS, fields @ ..] => named::decode_skippable(fields).map($type::Facts),
                    _ => positional::decode_within::<$type, MAX_MEMORY>(payload),
                }
            }
        }
    };
}

control_message!(NodeMessage, kind 1, version 2);
control_message!(CoordinatorMessage, kind 2, version 1);
