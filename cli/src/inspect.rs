//! Commands that show and diagnose the cluster and this machine.

pub(crate) mod doctor;
pub(crate) mod logs;
pub(crate) mod nodes;
pub(crate) mod page;
mod remote_models;
pub(crate) mod selftest;
pub(crate) mod status;
pub(crate) mod urls;
pub(crate) mod voters;
pub(crate) mod why;
