//! Transfers weights between nodes: over separate connections, from all nodes that have them, in verified chunks. What
//! was fetched becomes a model when its digests are the catalogue's.
//!
//! A manifest lists files and the SHA-256 of chunks of 4 MiB. What arrived is kept for the next attempt, and both
//! ends slow down while an engine works. Nodes that do not reach each other both dial a coordinator, which passes the
//! chunks on unread. A rented Mac first asks the hub for the manifest's chunks.

mod assembly;
mod error;
mod fetch;
pub(crate) mod fetcher;
mod from_hub;
mod from_nodes;
mod orders;
mod partial;
pub(crate) mod pusher;
mod serve;
mod sources;
mod work;

use std::io;

pub use assembly::{FetchEvent, Observer};
pub use error::{FetchError, SourceFault};
pub use fetch::Fetch;
pub(crate) use orders::FetchOrder;
pub use serve::WeightsServer;
pub use sources::WeightSources;

/// Disk work, off the threads that keep sessions alive.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
}
