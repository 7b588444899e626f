//! Reads the check that the running Pomona makes of its own sends to the local network.

use std::time::Duration;

use pomona_admin::network_check::{Denial, NetworkCheck};
use pomona_cluster_config::Config;

use crate::host::machine::Machine;
use crate::host::part::Part;
use crate::host::wait::wait_until;
use crate::terminal::tables;

pub(crate) const THIS_MACHINE: &str = "this machine";
/// A coordinator checks within a second.
const FIRST_CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// `None` if nothing runs that needs the network.
pub(crate) fn of_running(config: &Config) -> Option<NetworkCheck> {
    let check = NetworkCheck::read(&config.state)?;
    let is_author = |part| Machine::of(config).pid(part) == Some(check.pid);
    Part::ALL.into_iter().any(is_author).then_some(check)
}

pub(crate) fn denial(config: &Config) -> Option<Denial> {
    of_running(config)?.denial()
}

/// Waits for the check of a coordinator that has just opened its port.
pub(crate) fn wait_for_first(config: &Config) {
    wait_until(FIRST_CHECK_TIMEOUT, || of_running(config).is_some());
}

/// Prints the denial with its remedy, if there is one.
pub(crate) fn warn(config: &Config) {
    if let Some(denial) = denial(config) {
        tables::inform(&format!("warning: {}", denial.explain(THIS_MACHINE)));
    }
}
