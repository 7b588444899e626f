//! This machine as a host of Pomona: its identity, settings, processes, services and log files.

pub(crate) mod awake;
pub(crate) mod installation;
pub(crate) mod interrupt;
pub(crate) mod job_files;
pub(crate) mod lasting_warnings;
pub(crate) mod log_rotation;
pub(crate) mod machine;
pub(crate) mod network_check;
pub(crate) mod part;
pub(crate) mod platform;
pub(crate) mod process;
pub(crate) mod root;
pub(crate) mod runtime;
pub(crate) mod service;
pub(crate) mod settings;
pub(crate) mod start;
pub(crate) mod store_node;
pub(crate) mod wait;
