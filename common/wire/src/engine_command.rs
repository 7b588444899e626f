//! A node's commands to its engine: bincode, except for the start of a sequence, whose request has named fields.

use pomona_common::Request;
use pomona_common::protocol::engine::EngineCommand;

use crate::error::WireError;
use crate::{named, positional};

const OTHER: u8 = 0;
/// Followed by the sequence in eight little-endian bytes, so that a request that cannot be read can still be failed.
const START: u8 = 1;

pub(crate) fn encode(command: &EngineCommand, frame: &mut Vec<u8>) -> Result<(), WireError> {
    let EngineCommand::Start { sequence, request } = command else {
        frame.push(OTHER);
        return positional::encode(command, frame);
    };
    encode_start(*sequence, request, frame).map_err(|error| error.of_sequence(*sequence))
}

pub(crate) fn decode(tag: u8, fields: &[u8]) -> Result<EngineCommand, WireError> {
    match tag {
        OTHER => positional::decode_fields(fields),
        START => decode_start(fields),
        _ => Err(WireError::Tag(tag)),
    }
}

fn encode_start(sequence: u64, request: &Request, frame: &mut Vec<u8>) -> Result<(), WireError> {
    frame.push(START);
    frame.extend(sequence.to_le_bytes());
    named::encode(request, frame)
}

fn decode_start(fields: &[u8]) -> Result<EngineCommand, WireError> {
    let (sequence, request) = fields.split_first_chunk().ok_or(WireError::Truncated)?;
    let sequence = u64::from_le_bytes(*sequence);
    let request = named::decode_request(request).map_err(|error| error.of_sequence(sequence))?;
    Ok(EngineCommand::Start { sequence, request: Box::new(request) })
}
