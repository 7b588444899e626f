//! A node's messages to a coordinator: bincode, except for its facts.

use pomona_common::limits;
use pomona_common::protocol::control::NodeMessage;

use crate::error::WireError;
use crate::{named, positional};

/// The highest of bincode's one-byte tags, so that the positional variants can go on counting up.
const FACTS: u8 = 250;
const MAX_MEMORY: usize = positional::MEMORY_FACTOR * limits::CONTROL_FRAME_BYTES;

pub(crate) fn encode(message: &NodeMessage, frame: &mut Vec<u8>) -> Result<(), WireError> {
    let NodeMessage::Facts(facts) = message else {
        return positional::encode(message, frame);
    };
    frame.push(FACTS);
    named::encode(facts, frame)
}

pub(crate) fn decode(payload: &[u8]) -> Result<NodeMessage, WireError> {
    match payload {
        [FACTS, fields @ ..] => named::decode_skippable(fields).map(NodeMessage::Facts),
        _ => positional::decode_within::<NodeMessage, MAX_MEMORY>(payload),
    }
}
