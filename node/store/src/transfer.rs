//! The protocol by which one engine gives KV to another, over a byte stream that their nodes copy.
//!
//! | message | from | content |
//! |---|---|---|
//! | [`Request`] | target | JSON; unknown fields are ignored |
//! | [`Offer`] | source | JSON |
//! | payloads | source | those of the disk cache's blocks and tails, as they follow from request and offer |
//!
//! Either side ends a transfer by closing the stream.

mod frames;
mod messages;
mod socket;
#[cfg(test)]
mod tests;

pub use frames::Frames;
pub use messages::{Offer, Request};
pub use socket::{Download, Upload};

fn invalid(message: &'static str) -> std::io::Error {
    std::io::Error::new(std::io::ErrorKind::InvalidData, message)
}
