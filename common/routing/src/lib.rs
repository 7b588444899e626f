//! Decides where a request goes, and how its answer survives a lost target. Time and observations are parameters.
#![forbid(unsafe_code)]

pub mod affinity;
pub mod failover;
pub mod handover;
pub mod prefills;
mod prompt_memory;
pub mod recent_samples;
mod report_age;
pub mod router;

pub use affinity::{Affinity, PrefixHashes, PrefixHit};
pub use failover::{FailoverStream, Next};
pub use handover::{Handover, WarmUp};
pub use prefills::Prefills;
pub use prompt_memory::PromptMemory;
pub use report_age::ReportAge;
pub use router::{Candidate, Route, route};
