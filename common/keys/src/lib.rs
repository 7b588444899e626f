//! API keys at an endpoint: their format, permissions and remaining limits. Pure: time and randomness are parameters.
//!
//! Each endpoint enforces limits on its own, from the usage that all endpoints have reported to the cluster (some
//! seconds old) and its own since then. So endpoints that are asked at the same moment may together admit what each
//! would admit alone. No usage is lost or counted twice when the leader changes.
#![forbid(unsafe_code)]

mod answer_length;
mod deferred;
mod denied;
mod learned;
mod meter;
mod ring;
mod secret;
mod withdrawals;

pub use answer_length::{default_answer_lengths, line_reservation};
pub use deferred::DeferredUsage;
pub use denied::{Bound, Denied};
pub use learned::KeyCache;
pub use meter::{Meter, Reserved};
pub use ring::KeyRing;
pub use secret::{KeySecret, PREFIX};
pub use withdrawals::Withdrawals;
