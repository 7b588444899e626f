//! The integration tests of this crate, as one program: each further one would compile and link the same code again.
#![allow(clippy::unwrap_used, clippy::panic, clippy::print_stdout, reason = "a test")]

mod adapters;
mod conversations;
#[path = "../src/fixtures.rs"]
mod fixtures;
mod growth;
mod harness;
mod lean_drafts;
mod lookahead;
mod parity;
mod precision;
mod states;
mod vision;
