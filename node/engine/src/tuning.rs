//! Timing of models on this machine: the tuner, which chooses among variants of fast paths, and the commands of
//! benchmarks.

pub mod bench;
pub mod tuner;
pub(crate) mod variants;
