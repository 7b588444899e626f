//! Messages between clients, nodes, coordinators and engines.

pub mod admin;
pub mod batch_call;
pub mod blobs;
pub mod control;
pub mod coordinator_facts;
pub mod disk_cache;
pub mod engine;
pub mod folder_problem;
pub mod generation;
pub mod hub_origin;
pub mod illness;
pub mod instructions;
pub mod join;
pub mod kv_permit;
pub mod model_use;
pub mod node_facts;
pub mod prefill;
pub mod renew;
pub mod request_outcome;
pub mod revived_keys;
pub mod selftest_problem;
pub mod stall;
pub mod stall_cause;
pub mod store;
pub mod store_listing;
pub mod stream_request;
pub mod trial;
pub mod weights;

/// The version of the protocol between nodes and coordinators. The handshake refuses any other. A new field of a value
/// that travels by name keeps the number, and a changed meaning raises it.
pub const PROTOCOL: u16 = 31;
