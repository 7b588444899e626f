//! Frames between the processes of Pomona: length, kind, version, payload. The one place that
//! touches bincode and MessagePack.
//!
//! ```text
//! | u32 length of the rest, little endian | u8 kind | u8 version | payload |
//! ```
//! A frame of another kind or of a newer version is refused by name before its payload is
//! looked at, and nothing longer than the kind's limit is read.
//!
//! Payloads are bincode, except for a [`Request`](pomona_common::Request), a request to a cloud and the control
//! messages: those are MessagePack with named fields, so that they can grow.
#![forbid(unsafe_code)]

mod control_message;
mod engine_command;
mod error;
mod frame;
mod message;
mod named;
mod positional;
pub mod stored;
mod stream_request;

pub use error::WireError;
pub use frame::{HEADER_BYTES, body_len, decode_body, encode, read_from, write_to};
pub use message::Message;

/// The version, and a digest of the sources of all messages. A node starts only an engine that names the same.
pub const BUILD: &str = concat!(env!("CARGO_PKG_VERSION"), "+", env!("SOURCES_DIGEST"));
