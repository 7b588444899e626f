//! Commands that take this machine through its life: start, join, back up, update, leave and uninstall.

pub(crate) mod backup;
mod former_coordinator;
pub(crate) mod join;
pub(crate) mod leave;
pub(crate) mod restore;
pub(crate) mod run;
pub(crate) mod uninstall;
pub(crate) mod up_service;
pub(crate) mod update;
mod welcome;
