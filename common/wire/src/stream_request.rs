//! The tags of the opening message of a stream.

use pomona_common::protocol::stream_request::StreamRequest;

use crate::error::WireError;
use crate::named;
use crate::positional::tagged;

const RUN: u8 = 18;
const SPILL: u8 = 19;

// The gaps are the two tags above, and tags that are never used again. Coordinators of all versions send each other `Blob`.
tagged! {
    StreamRequest except StreamRequest::Run(_) | StreamRequest::Spill(_),
    1 => FetchText(model),
    9 => FetchUsage(cursor),
    10 => TryKnobs(trial),
    12 => Admin(call),
    13 => Store(request),
    14 => PermitKv(request),
    15 => ExpectKv(permit),
    16 => Batch(call),
    17 => Blob(request),
}

pub(crate) fn encode(message: &StreamRequest, frame: &mut Vec<u8>) -> Result<(), WireError> {
    match message {
        StreamRequest::Run(request) => {
            frame.push(RUN);
            named::encode(request, frame)
        }
        StreamRequest::Spill(text) => {
            frame.push(SPILL);
            named::encode(text, frame)
        }
        other => encode_tagged(other, frame),
    }
}

pub(crate) fn decode(tag: u8, fields: &[u8]) -> Result<StreamRequest, WireError> {
    match tag {
        RUN => Ok(StreamRequest::Run(Box::new(named::decode_request(fields)?))),
        SPILL => Ok(StreamRequest::Spill(named::decode(fields)?)),
        _ => decode_tagged(tag, fields),
    }
}
