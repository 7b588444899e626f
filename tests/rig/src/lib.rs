//! What tests and benchmarks share: processes that end with their owner, ports, and one HTTP client.
#![forbid(unsafe_code)]
#![allow(clippy::expect_used, reason = "helpers of tests")]

pub mod events;
pub mod http;
mod ports;
mod streamed;

pub use ports::{free_port, free_ports};
pub use streamed::Streamed;
