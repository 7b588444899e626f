//! Decides where a request goes, and how its answer survives a lost target. Time and observations are parameters.
#![forbid(unsafe_code)]

pub mod affinity;
mod candidate;
pub mod failover;
pub mod handover;
mod pace;
mod prompt_memory;
pub mod recent_samples;
mod rendezvous;
pub mod router;
pub mod standby;
mod work;

pub use affinity::{Affinity, Holders, PrefixHashes, PrefixHit};
pub use candidate::{Candidate, ReportAge};
pub use failover::{FailoverStream, Next};
pub use handover::{Handover, WarmUp};
pub use prompt_memory::PromptMemory;
pub use rendezvous::Rendezvous;
pub use router::{Route, route};
pub use work::Work;
