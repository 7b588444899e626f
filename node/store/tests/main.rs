//! The integration tests of this crate, as one program: each further one would compile and link the same code again.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::print_stdout, reason = "a test")]

mod damaged;
mod published;
mod recorded_tokens;
mod vocabularies;
