//! Guards against wrong numbers: the self-test of the device, the check of each step, the canary for the weights, and
//! the recovery from a failed step.

pub(crate) mod canary;
pub(crate) mod finite;
pub(crate) mod probe;
pub(crate) mod recovery;
pub mod selftest;
