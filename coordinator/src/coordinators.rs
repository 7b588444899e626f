//! The other coordinators: sessions and calls between them, and this one's place in the Raft group.

pub(crate) mod address;
pub(crate) mod duplicate;
pub(crate) mod duplicate_refusal;
pub(crate) mod endpoint_offer;
pub(crate) mod members;
pub(crate) mod peers;
pub(crate) mod raft_link;
pub(crate) mod removal;
mod removed_peers;
pub(crate) mod stopped_writing;
