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
pub mod selftest_problem;
pub mod stall;
pub mod stall_cause;
pub mod store;
pub mod stream_request;
pub mod trial;
pub mod weights;
