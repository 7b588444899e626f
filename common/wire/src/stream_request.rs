//! The tags of the opening message of a stream.

use pomona_common::protocol::stream_request::StreamRequest;

use crate::error::{WireError, check_needs};
use crate::legacy::{self, Release};
use crate::named;
use crate::positional::tagged;

const RUN: u8 = 18;
const SPILL: u8 = 19;

// The gaps are the two tags above, and those of requests up to 0.3.0.
tagged! {
    StreamRequest except StreamRequest::Run(_) | StreamRequest::Spill(_),
    1 => FetchText(model),
    8 => AdminQuery(path),
    9 => FetchUsage(cursor),
    10 => TryKnobs(trial),
    11 => FetchSampling(model),
    12 => Admin(call),
    13 => Store(request),
    14 => PermitKv(request),
    15 => ExpectKv(permit),
    16 => Batch(call),
    17 => Blob(request),
    20 => FetchVision(model),
}

pub(crate) fn encode(message: &StreamRequest, protocol: u16, frame: &mut Vec<u8>) -> Result<(), WireError> {
    match (message, Release::of(protocol)) {
        (StreamRequest::Run(request), None) => {
            check_needs(request, protocol)?;
            frame.push(RUN);
            named::encode(request, frame)
        }
        (StreamRequest::Spill(text), None) => {
            frame.push(SPILL);
            named::encode(text, frame)
        }
        (StreamRequest::Run(request), Some(release)) => legacy::encode_run(request, release, frame),
        (StreamRequest::Spill(text), Some(release)) => legacy::encode_spill(text, release, frame),
        (other, _) => encode_tagged(other, frame),
    }
}

pub(crate) fn decode(tag: u8, fields: &[u8]) -> Result<StreamRequest, WireError> {
    match tag {
        RUN => Ok(StreamRequest::Run(Box::new(named::decode_request(fields)?))),
        SPILL => Ok(StreamRequest::Spill(named::decode(fields)?)),
        _ => match decode_tagged(tag, fields)? {
            Some(message) => Ok(message),
            None => legacy::decode_stream_request(tag, fields),
        },
    }
}
