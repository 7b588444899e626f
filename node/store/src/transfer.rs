//! The protocol by which one engine gives KV to another, over a byte stream that their nodes copy.
//!
//! | message | from | content |
//! |---|---|---|
//! | [`Request`] | target | JSON; unknown fields are ignored |
//! | [`Offer`] | source | JSON |
//! | payloads | source | those of the disk cache's blocks and tails, as they follow from request and offer |
//!
//! Either side ends a transfer by closing the stream.
//!
//! A stage of a shared prefill gets a [`StageRequest`] instead, and makes no offer. Its payloads do not exist yet, and its
//! target may have no room for them, so the target polls for each. Neither side then stays silent or leaves bytes unread
//! for long, which nodes and relays would take for a failure.

mod frames;
mod messages;
mod socket;
mod stages;
#[cfg(test)]
mod tests;

pub use frames::Frames;
pub use messages::{Offer, Request, StageOutput, StageRequest};
pub use socket::{Download, Upload};
pub use stages::StageDownload;

fn invalid(message: &'static str) -> std::io::Error {
    std::io::Error::new(std::io::ErrorKind::InvalidData, message)
}
