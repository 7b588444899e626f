//! Image files as clients send them: their formats and limits, their identity in a prompt, and their pixels as a vision
//! tower takes them.
//!
//! An endpoint calls [`validate`] once for a file, and puts its [`image_ids`] into the prompt. An engine checks those ids,
//! and calls [`prepare()`] if it lacks their KV. Both calls decode the file, so they belong on a thread that may block.
#![forbid(unsafe_code)]

mod colour;
mod decode;
mod error;
mod format;
mod framing;
mod identity;
mod prepare;

pub use decode::{inspect, validate};
pub use error::ImageError;
pub use identity::{FileDigest, digest, image_ids};
pub use prepare::{Pixels, prepare};
