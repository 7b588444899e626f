//! Connects a Mac's power supply and its assertions against sleep to the processes of Pomona.

use std::time::Duration;

use pomona_clocks::PowerSource;
use pomona_cluster_config::Config;

use crate::host::machine::Machine;
use crate::host::part::Part;
use crate::host::wait::wait_until;

/// A running Pomona takes its assertion within about a second of the need.
const ASSERTION_TIMEOUT: Duration = Duration::from_secs(3);

/// `None` if `pmset` does not tell.
pub(crate) fn power_source() -> Option<PowerSource> {
    let supply = pomona_probe::power_supply()?;
    Some(match (supply.is_mains, supply.has_battery) {
        (true, false) => PowerSource::DesktopOnMains,
        (true, true) => PowerSource::LaptopOnMains,
        (false, _) => PowerSource::Battery,
    })
}

/// Whether macOS lists an assertion against idle sleep for the running node or coordinator. Waits briefly for one.
pub(crate) fn is_held_awake(config: &Config) -> bool {
    let pids: Vec<_> = Part::ALL.into_iter().filter_map(|part| Machine::of(config).pid(part)).collect();
    wait_until(ASSERTION_TIMEOUT, || {
        pomona_probe::idle_sleep_preventers().iter().any(|pid| pids.contains(pid))
    })
}
