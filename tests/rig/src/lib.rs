//! What tests and benchmarks share: processes that end with their owner, ports, scripted sensors, and one HTTP client.
#![forbid(unsafe_code)]
#![allow(clippy::expect_used, reason = "helpers of tests")]

pub mod cheap_engine;
pub mod events;
pub mod http;
mod ports;
mod process;
mod python;
pub mod resources;
pub mod sensors;
pub mod servers;
pub mod stores;
mod streamed;

pub use ports::{Ports, free_port};
pub use process::{Process, READY_TIMEOUT, wrapped};
pub use python::{INTERPRETER_FILE, interpreter, python, recorded_interpreter};
pub use streamed::Streamed;
