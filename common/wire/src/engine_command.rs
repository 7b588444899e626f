//! The tags of a node's commands to its engine.

use pomona_common::Request;
use pomona_common::protocol::engine::EngineCommand;

use crate::error::WireError;
use crate::named;
use crate::positional::tagged;

/// Followed by the sequence in eight little-endian bytes, so that a request that cannot be read can still be failed.
const START: u8 = 23;

// The gaps are the tag above, and tags that are never used again.
tagged! {
    EngineCommand except EngineCommand::Start { .. },
    0 => Load { model, folder },
    1 => Unload(model),
    3 => Cancel { sequence },
    4 => Knobs(knobs),
    5 => Report,
    7 => Pace(percent),
    8 => Slos(slos),
    9 => Short(is_short),
    14 => AutomaticBudget { memory_bytes },
    16 => Speculation(is_on),
    17 => DiskCache(settings),
    18 => FetchKv { sequence, socket },
    19 => ServeKv { socket, model, weights, salt },
    20 => ModelOptions { model, options },
    21 => TuningFolder(folder),
    22 => MayTune(is_allowed),
    24 => ReportSpeeds,
    25 => FetchStages { sequence, sockets },
    26 => AgentPace(percent),
    27 => MemoryShare(percent),
    28 => Reserve { model, bytes },
}

pub(crate) fn encode(command: &EngineCommand, frame: &mut Vec<u8>) -> Result<(), WireError> {
    let EngineCommand::Start { sequence, request } = command else {
        return encode_tagged(command, frame);
    };
    encode_start(*sequence, request, frame).map_err(|error| error.of_sequence(*sequence))
}

pub(crate) fn decode(tag: u8, fields: &[u8]) -> Result<EngineCommand, WireError> {
    if tag == START { decode_start(fields) } else { decode_tagged(tag, fields) }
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
