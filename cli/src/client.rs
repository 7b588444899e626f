//! Clients of the admin API and of `/v1`, through which commands reach the cluster.

pub(crate) mod admin;
pub(crate) mod agreed;
pub(crate) mod endpoint;
pub(crate) mod nodes;
pub(crate) mod pulls;
