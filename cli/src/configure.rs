//! Commands that set up this machine: its configuration file, ports, TLS, engines and disk cache.

pub(crate) mod cache;
pub(crate) mod config_command;
pub(crate) mod engines;
pub(crate) mod import;
pub(crate) mod listen;
mod no_effect;
pub(crate) mod tls;
pub(crate) mod variables;
