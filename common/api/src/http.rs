//! HTTP itself, without handlers: the `server` with its limits and TLS, the table of `routes` with their roles, and
//! the status and envelope of each `error`.

pub(crate) mod error;
pub(crate) mod routes;
pub(crate) mod server;
