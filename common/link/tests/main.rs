//! The integration tests of this crate, as one program: each further one would compile and link the same code again.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test")]

mod certificates;
mod dial_back;
mod join;
mod renew;
mod restart;
mod sessions;
#[cfg(any(target_os = "linux", clippy))]
mod two_addresses;
