//! Decides where a request goes, and how its answer survives a lost target. Time and observations are parameters.
#![forbid(unsafe_code)]

pub mod affinity;
mod candidate;
mod crashed_prompts;
pub mod failover;
mod fitness;
pub mod handover;
mod pace;
mod prompt_memory;
mod rebalancing;
pub mod recent_samples;
mod rendezvous;
pub mod router;
mod sharing;
pub mod standby;
mod work;

pub use affinity::{Affinity, Holders, PrefixHashes, PrefixHit};
pub use candidate::{Candidate, Health, ReportAge};
pub use crashed_prompts::CrashedPrompts;
pub use failover::{FailoverStream, Next};
pub use fitness::{Drawback, Drawbacks, Effect, Purpose};
pub use handover::{Handover, WarmUp};
pub use prompt_memory::PromptMemory;
pub use rebalancing::{faster_node, is_clearly_faster};
pub use rendezvous::Rendezvous;
pub use router::{Route, route};
pub use sharing::hold_back_laptops;
pub use work::Work;
