//! A client of OpenAI-compatible servers outside the cluster. Their addresses come from the configuration alone: no
//! request names a destination, and no redirect is followed. Each phase of an answer has its own timeout. A server's
//! health is judged by its tokens, not by its status page.
#![forbid(unsafe_code)]

mod body;
mod breaker;
mod client;
mod connect;
mod error;
mod events;
mod pool;
mod proxy;
mod rate;
mod roots;
mod timeouts;

pub use breaker::Breaker;
pub use client::answer::CompletionStream;
pub use client::{Client, Settings, Turn};
pub use error::{Phase, UpstreamError};
pub use events::{Events, Piece};
pub use proxy::{Proxy, bypasses_proxy};
pub use rate::Rate;
pub use roots::trusted_roots;
pub use timeouts::Timeouts;
