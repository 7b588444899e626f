//! Decides which nodes a coordinator asks for a request, and what it sends them.
//!
//! | step | function |
//! |---|---|
//! | refuse it if every node with the model is set to refuse its sender (`node.share`) | [`Cluster::is_withheld`] |
//! | describe the nodes that have the model loaded | [`Cluster::candidates`] |
//! | if none can take the request, end the stops that are in its way | [`Cluster::stops_in_the_way`] |
//! | if there are none, wait for one | [`waits_for_replica`] |
//! | keep the acceptable ones, or add those that will have the model | [`Cluster::worth_asking`] |
//! | order them | [`Search::tries`] |
//! | list those that may have KV without this coordinator's knowledge | [`Cluster::rendezvous_order`] |
//! | name a source of KV for each | [`Search::request_for`] |
//! | if none was asked, say why | [`Cluster::refusal_of_owner`], [`Cluster::restriction`], [`not_loaded()`] |
//!
//! While a job's line runs, [`Cluster::faster_node`] may move it. After the answer,
//! [`Cluster::standby_targets`] chooses the node for its standby copy.

mod candidates;
mod cluster;
mod deadline;
mod illness;
mod in_flight;
mod kv_source;
mod not_loaded;
mod owners;
mod people;
mod rebalancing;
mod search;
mod standby;
mod stops;
#[cfg(test)]
mod tests;

pub use cluster::{Cluster, NodeSnapshot};
pub use in_flight::{InFlightRequests, RequestKind};
pub use kv_source::KvSource;
pub use not_loaded::not_loaded;
pub(crate) use people::sequences_but_batch;
pub use people::{PEOPLE_MEMORY, shows_people};
pub use search::{Search, is_handover, needs_further_replica, waits_for_replica};
