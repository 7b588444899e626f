//! The simulator: a whole cluster on one thread. The decisions of the product (planner, dispatch, entry, relay,
//! ladder, gates, contacts, leases, planning delay, scheduler, clocks) over Macs, a network, people and clients that
//! are made up, and a log that is ideal. A seed decides everything, and gives the same history byte by byte.
//!
//! | file | |
//! |---|---|
//! | `answers.rs` | endpoints of coordinators and nodes, in place of `common/dispatch` |
//! | `engine.rs` | the product's scheduler; `mac.rs` gives its steps time and energy |
//! | `engine/disk.rs`, `world/transfers.rs` | the disk cache, and KV from disks, other nodes and stages |
//! | `mac.rs`, `macs.toml` | a Mac: speed, power, heat, memory, battery, and its person; each number has its source |
//! | `day/`, `policy.rs` | a working day of a team, and the routers that Pomona is compared with |
//! | `day/mixed.rs`, `day/conversation.rs`, `policy/by_load.rs` | that day with coding agents on mixed chips, and the earlier routing |
//! | `trouble.rs`, `world/invariants.rs` | what happens to a cluster, and what every command of a leader must keep |
//! | `small_team.rs`, `world/owners.rs` | Macs that refuse other people's requests, or have memory for one of two models |
//! | `gates/reference.rs` | when gates must act, by the table of `docs/reference/thresholds.md` alone |
//! | `quotas.rs`, `world/spills.rs` | what keys and clouds took, compared with what is counted |
//! | `planted/` | bugs as patches, each with the test that has to notice it |
//!
//! `POMONA_TEST_SEEDS=2000 cargo test --release -p pomona-sim` runs more seeds.
#![forbid(unsafe_code)]
#![cfg_attr(test, allow(clippy::unwrap_used, clippy::panic, reason = "a test"))]

pub mod answers;
pub mod cluster;
pub mod coordinator;
pub mod day;
pub mod engine;
pub mod faults;
pub mod gates;
pub mod log;
pub mod mac;
pub mod machine;
pub mod models;
pub mod node;
pub mod policy;
pub mod quotas;
pub mod side_by_side;
pub mod small_team;
#[cfg(test)]
mod tests;
pub mod tokens;
pub mod trouble;
pub mod wire;
pub mod world;
