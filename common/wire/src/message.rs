//! The kinds of frame.

use pomona_common::limits;
use pomona_common::protocol::admin::AdminFrame;
use pomona_common::protocol::control::TextBundle;
use pomona_common::protocol::engine::{EngineCommand, EngineEvent};
use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::protocol::hub_origin::HubOrigin;
use pomona_common::protocol::join::{JoinAnswer, JoinRequest};
use pomona_common::protocol::renew::{RenewAnswer, RenewRequest};
use pomona_common::protocol::stream_request::StreamRequest;
use pomona_common::protocol::weights::{Manifest, WeightsRequest};

use crate::error::WireError;
use crate::{engine_command, named, positional, stream_request};

/// A value that is sent in frames.
pub trait Message: Sized {
    /// Number of the kind, never reused.
    const KIND: u8;
    /// Version of the encoding; raised when old bytes would decode differently.
    const VERSION: u8;
    /// Longest frame, header excluded from the count.
    const LIMIT: usize;

    /// Appends the payload.
    ///
    /// # Errors
    /// [`WireError::Encode`] or [`WireError::Refused`].
    fn encode_payload(&self, frame: &mut Vec<u8>) -> Result<(), WireError>;

    /// Decodes the payload under this kind's limit.
    ///
    /// # Errors
    /// [`WireError::Decode`], [`WireError::TrailingBytes`] or [`WireError::Refused`].
    fn decode_payload(payload: &[u8]) -> Result<Self, WireError>;
}

/// Declares a message whose payload is its derived bincode.
macro_rules! message {
    ($type:ty, kind $kind:literal, limit $limit:expr) => {
        impl Message for $type {
            const KIND: u8 = $kind;
            const VERSION: u8 = 1;
            const LIMIT: usize = $limit;

            fn encode_payload(&self, frame: &mut Vec<u8>) -> Result<(), WireError> {
                positional::encode(self, frame)
            }

            fn decode_payload(payload: &[u8]) -> Result<Self, WireError> {
                positional::decode_within::<Self, { positional::MEMORY_FACTOR * $limit }>(payload)
            }
        }
    };
}

/// Declares a message that may carry a request; its module lists its tags.
macro_rules! request_message {
    ($type:ty, kind $kind:literal, $module:ident) => {
        impl Message for $type {
            const KIND: u8 = $kind;
            const VERSION: u8 = 1;
            const LIMIT: usize = limits::REQUEST_FRAME_BYTES;

            fn encode_payload(&self, frame: &mut Vec<u8>) -> Result<(), WireError> {
                $module::encode(self, frame)
            }

            fn decode_payload(payload: &[u8]) -> Result<Self, WireError> {
                let (tag, fields) = payload.split_first().ok_or(WireError::Truncated)?;
                $module::decode(*tag, fields)
            }
        }
    };
}

// Kinds 1 and 2 are in `control_message`, and 14 and 16 are never used again.
request_message!(StreamRequest, kind 3, stream_request);
message!(GenerationEvent, kind 4, limit limits::STREAM_FRAME_BYTES);
message!(TextBundle, kind 5, limit limits::TEXT_BUNDLE_BYTES);
request_message!(EngineCommand, kind 6, engine_command);
message!(EngineEvent, kind 7, limit limits::ENGINE_FRAME_BYTES);
message!(JoinRequest, kind 8, limit limits::JOIN_FRAME_BYTES);
message!(JoinAnswer, kind 9, limit limits::JOIN_FRAME_BYTES);
message!(WeightsRequest, kind 10, limit limits::JOIN_FRAME_BYTES);
message!(Manifest, kind 11, limit limits::MANIFEST_FRAME_BYTES);
message!(RenewRequest, kind 12, limit limits::JOIN_FRAME_BYTES);
message!(RenewAnswer, kind 13, limit limits::JOIN_FRAME_BYTES);
message!(AdminFrame, kind 15, limit limits::CONTROL_FRAME_BYTES);

impl Message for HubOrigin {
    const KIND: u8 = 17;
    const VERSION: u8 = 1;
    const LIMIT: usize = limits::CONTROL_FRAME_BYTES;

    fn encode_payload(&self, frame: &mut Vec<u8>) -> Result<(), WireError> {
        named::encode(self, frame)
    }

    fn decode_payload(payload: &[u8]) -> Result<Self, WireError> {
        named::decode_skippable(payload, 1)
    }
}
