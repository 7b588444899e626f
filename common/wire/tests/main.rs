//! The integration tests of this crate, as one program: each further one would compile and link the same code again.

mod frames;
mod named;
