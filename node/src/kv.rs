//! The node's part in keeping and moving KV: the cache on disk, transfers between nodes, and standby copies. Engines read
//! and write the KV itself; the node authorises, and copies bytes.

pub mod disk_cache;
pub(crate) mod fetcher;
pub(crate) mod server;
pub(crate) mod sockets;
pub(crate) mod standby;
