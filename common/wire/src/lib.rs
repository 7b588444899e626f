//! Frames between the processes of Pomona: length, kind, version, payload. The one place that
//! touches bincode and MessagePack.
//!
//! ```text
//! | u32 length of the rest, little endian | u8 kind | u8 version | payload |
//! ```
//! A frame of another kind or of a newer version is refused by name before its payload is
//! looked at, and nothing longer than the kind's limit is read.
//!
//! Payloads are bincode, except for a [`Request`](pomona_common::Request), a request to a cloud and the peers' facts:
//! those are MessagePack with named fields, so that they can grow. [`legacy`] translates requests for 0.3.0 and older.
//!
//! [`pomona_common::protocol_versions`] lists what each version of the protocol brought, and [`stored::VERSION`] does so
//! for stored values.
#![forbid(unsafe_code)]

mod control_message;
mod engine_command;
mod error;
mod frame;
pub mod legacy;
mod message;
mod named;
mod positional;
pub mod stored;
mod stream_request;

pub use error::{WireError, unmet_need};
pub use frame::{HEADER_BYTES, body_len, decode_body, encode, encode_for, read_from, write_to};
pub use message::Message;
