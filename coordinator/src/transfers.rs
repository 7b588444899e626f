//! Weights and KV that move between nodes: the permits, and the relay for nodes that cannot reach each other.

pub(crate) mod kv_permits;
pub(crate) mod weights;
