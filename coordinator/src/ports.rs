//! The HTTP and QUIC ports: where they listen, which room gets a connection, dials to nodes that cannot reach this
//! machine, and recovery after its sleep.

pub(crate) mod dial_back;
pub(crate) mod listening;
pub(crate) mod reception;
pub(crate) mod team_endpoint;
pub(crate) mod wake;
