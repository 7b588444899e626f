//! What an endpoint counts and shows.
//!
//! | module | holds |
//! |---|---|
//! | `ingress_stats` | the counters of this endpoint, and its limit of concurrent requests |
//! | `caller_semaphore` | the permits of that limit |
//! | `outcome` | the count of each request by how it ended |
//! | `usage` | one record for each request |
//! | `reported`, `stall` | the last report of a node, and its batch work that gets no time |
//! | `health` | a coordinator's view of all members, connected or not |
//! | `engine_stats` | the engines' reports as `GET /v1/batch/stats` |
//! | `metrics` | counters and reports as `GET /metrics` |

pub(crate) mod caller_semaphore;
pub(crate) mod engine_stats;
pub(crate) mod health;
pub(crate) mod ingress_stats;
pub(crate) mod metrics;
pub(crate) mod outcome;
pub(crate) mod reported;
pub(crate) mod stall;
pub(crate) mod usage;
