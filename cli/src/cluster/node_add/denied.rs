//! Denials of the local network, which keep a new machine from its coordinator. Only its user may lift one.

use std::fmt;
use std::time::Duration;

use anyhow::bail;
use pomona_cluster_config::Config;
use pomona_common::HostPort;

use super::remote::Remote;
use crate::host::network_check::{self, THIS_MACHINE};

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// The other machine's service is denied. Nothing is undone, since the remedy and a restart let it connect.
#[derive(Debug)]
pub(super) struct Denied(String);

impl fmt::Display for Denied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}\nThe installation is kept. Afterwards, run this command again.", self.0)
    }
}

impl std::error::Error for Denied {}

pub(super) fn check_service(remote: &Remote) -> Result<(), Denied> {
    remote.denial().map_or(Ok(()), |denial| Err(Denied(denial.explain(remote.name()))))
}

/// Fails if this machine's coordinator could not reply to the new machine.
pub(super) fn check_coordinator(config: &Config, new_machine: &HostPort) -> anyhow::Result<()> {
    let Some(denial) = network_check::denial(config) else {
        return Ok(());
    };
    let found = pomona_link::resolve(std::slice::from_ref(new_machine), LOOKUP_TIMEOUT);
    if found.into_iter().flatten().flatten().any(|address| denial.covers(address.ip())) {
        bail!("{}\nAfterwards, run this command again.", denial.explain(THIS_MACHINE));
    }
    network_check::warn(config);
    Ok(())
}
