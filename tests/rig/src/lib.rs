//! What tests and benchmarks share: processes that end with their owner, ports, and one HTTP client.
#![forbid(unsafe_code)]
#![allow(clippy::expect_used, reason = "helpers of tests")]

pub mod events;
pub mod http;
mod ports;
mod process;
pub mod resources;
mod streamed;

pub use ports::{Ports, free_port};
pub use process::{Process, READY_TIMEOUT, wrapped};
pub use streamed::Streamed;
