//! The shapes in which 0.1.0 to 0.3.0 send requests, and their translation to and from today's.
//!
//! Such a request is a `Generation` with `Extension`s beside it. Reading needs no version, because every shape
//! has its own tag. Writing drops the hints that a release does not know, and refuses the needs.

mod engine;
mod events;
mod release;
mod shapes;
mod streams;

pub(crate) use engine::{decode_start, encode_start};
pub use events::event_for;
pub(crate) use release::Release;
pub(crate) use streams::{decode_stream_request, encode_run, encode_spill};
