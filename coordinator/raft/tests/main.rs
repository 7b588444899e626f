//! The integration tests of this crate, as one program: each further one would compile and link the same code again.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::print_stdout, reason = "a test")]

mod disk;
mod disk_full;
mod elections;
mod far_apart;
mod many_writers;
mod restored;
mod state_writes;
mod torn_writes;

/// Bound of a wait for something that takes seconds. Only a failing test reaches it, however busy the machine is.
const TIMEOUT: std::time::Duration = std::time::Duration::from_mins(5);
