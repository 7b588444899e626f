//! The pure decisions of a node: which targets its ingress asks, which requests leave a laptop, how much time batch
//! work gets, which KV may be on disk, when its engine may tune itself, whether it is ill or wedged, whether a spoiled
//! model is loaded again, what a failure of the GPU rules out, when models change places, and how energy is divided.
//! Time and readings are parameters.
#![forbid(unsafe_code)]

pub mod alone;
pub mod disk_cache;
pub mod dormancy;
pub mod energy;
pub mod gpu_backoff;
pub mod illness;
pub mod ingress;
pub mod offload;
pub mod pace;
pub mod power_saving;
pub mod promptness;
pub mod reload;
pub mod scarcity;
pub mod tuning;
pub mod turns;
pub mod version_change;
pub mod watchdog;

pub use ingress::{Attempt, IngressTarget, LocalModel, Reachable, attempts};
pub use pace::{AgentPacer, Pacer, Warmth};
pub use promptness::{Promptness, Strain};
pub use scarcity::Scarcity;
pub use watchdog::Watchdog;
