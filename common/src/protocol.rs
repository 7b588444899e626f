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
pub mod stream_request;
pub mod trial;
pub mod weights;

/// The version of the protocol between nodes, coordinators and engines. Any other is refused, so a change is a release
/// for which all machines stop. Additions travel by name instead.
pub const PROTOCOL: u16 = 30;
