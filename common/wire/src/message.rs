//! The kinds of frame.

use pomona_common::protocol::admin::AdminFrame;
use pomona_common::protocol::control::TextBundle;
use pomona_common::protocol::engine::{EngineCommand, EngineEvent};
use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::protocol::hub_origin::HubOrigin;
use pomona_common::protocol::join::{JoinAnswer, JoinRequest};
use pomona_common::protocol::renew::{RenewAnswer, RenewRequest};
use pomona_common::protocol::stream_request::StreamRequest;
use pomona_common::protocol::weights::{Manifest, WeightsRequest};
use pomona_common::vision::VisionSpec;
use pomona_common::{Failure, SamplingDefaults, limits};

use crate::error::WireError;
use crate::{engine_command, named, positional, stream_request};

/// A value that is sent in frames.
pub trait Message: Sized {
    /// Number of the kind, never reused.
    const KIND: u8;
    /// Version of the encoding; raised when old bytes would decode differently.
    const VERSION: u8;
    /// Oldest version that is still understood.
    const OLDEST: u8;
    /// Longest frame, header excluded from the count.
    const LIMIT: usize;

    /// Protocol version that a peer needs for this message; `None` if every peer may be sent it.
    fn since(&self) -> Option<u16> {
        None
    }

    /// Appends the payload for a peer with this version of the protocol.
    ///
    /// # Errors
    /// [`WireError::Encode`] or [`WireError::Refused`].
    fn encode_payload(&self, protocol: u16, frame: &mut Vec<u8>) -> Result<(), WireError>;

    /// Decodes the payload under this kind's limit.
    ///
    /// # Errors
    /// [`WireError::Decode`], [`WireError::TrailingBytes`] or [`WireError::Refused`].
    fn decode_payload(payload: &[u8]) -> Result<Self, WireError>;
}

/// Declares a message whose payload is its derived bincode, the same for every peer.
macro_rules! message {
    ($type:ty, kind $kind:literal, versions $oldest:literal to $version:literal, limit $limit:expr $(, since $since:expr)?) => {
        impl Message for $type {
            const KIND: u8 = $kind;
            const VERSION: u8 = $version;
            const OLDEST: u8 = $oldest;
            const LIMIT: usize = $limit;

            $(fn since(&self) -> Option<u16> {
                $since(self)
            })?

            fn encode_payload(&self, _protocol: u16, frame: &mut Vec<u8>) -> Result<(), WireError> {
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
            const OLDEST: u8 = 1;
            const LIMIT: usize = limits::REQUEST_FRAME_BYTES;

            fn encode_payload(&self, protocol: u16, frame: &mut Vec<u8>) -> Result<(), WireError> {
                $module::encode(self, protocol, frame)
            }

            fn decode_payload(payload: &[u8]) -> Result<Self, WireError> {
                let (tag, fields) = payload.split_first().ok_or(WireError::Truncated)?;
                $module::decode(*tag, fields)
            }
        }
    };
}

// Kinds 1 and 2 are in `control_message`.
request_message!(StreamRequest, kind 3, stream_request);
message!(GenerationEvent, kind 4, versions 1 to 1, limit limits::STREAM_FRAME_BYTES, since GenerationEvent::since);
message!(TextBundle, kind 5, versions 1 to 1, limit limits::TEXT_BUNDLE_BYTES);
request_message!(EngineCommand, kind 6, engine_command);
message!(EngineEvent, kind 7, versions 1 to 1, limit limits::ENGINE_FRAME_BYTES);
message!(JoinRequest, kind 8, versions 1 to 1, limit limits::JOIN_FRAME_BYTES);
message!(JoinAnswer, kind 9, versions 1 to 1, limit limits::JOIN_FRAME_BYTES);
message!(WeightsRequest, kind 10, versions 1 to 1, limit limits::JOIN_FRAME_BYTES);
message!(Manifest, kind 11, versions 1 to 1, limit limits::MANIFEST_FRAME_BYTES);
message!(RenewRequest, kind 12, versions 1 to 1, limit limits::JOIN_FRAME_BYTES);
message!(RenewAnswer, kind 13, versions 1 to 1, limit limits::JOIN_FRAME_BYTES);
message!(SamplingDefaults, kind 14, versions 1 to 1, limit limits::JOIN_FRAME_BYTES);
message!(AdminFrame, kind 15, versions 1 to 1, limit limits::CONTROL_FRAME_BYTES);
message!(Result<Option<VisionSpec>, Failure>, kind 16, versions 1 to 1, limit limits::JOIN_FRAME_BYTES);

impl Message for HubOrigin {
    const KIND: u8 = 17;
    const VERSION: u8 = 1;
    const OLDEST: u8 = 1;
    const LIMIT: usize = limits::CONTROL_FRAME_BYTES;

    fn encode_payload(&self, _protocol: u16, frame: &mut Vec<u8>) -> Result<(), WireError> {
        named::encode(self, frame)
    }

    fn decode_payload(payload: &[u8]) -> Result<Self, WireError> {
        named::decode_skippable(payload)
    }
}
