//! The programs that can be an engine: the echo, the proxy for adopted servers, and the self-test and tuning records of
//! `pomona-engine`. The `supervisor` runs them.

pub mod adopted;
pub mod echo;
pub mod engine_check;
pub(crate) mod pipes;
pub mod tuning;
