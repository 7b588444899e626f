//! The integration tests of this crate, as one program: each further one would compile and link the same code again.
#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "a test")]

mod images;
mod model_files;
mod templates;
