//! Keeps the machine that runs the tests out of their verdicts, and their leftovers out of that machine.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

use pomona_rig::sensors;

use crate::root;

/// Makes the machine the calm one of [`sensors`]. A configuration file with a script of its own keeps that.
pub(crate) fn calm_sensors(command: &mut Command, configuration: &Path) {
    sensors::configure(command, &sensors::calm_file());
    if std::fs::read_to_string(configuration).is_ok_and(|text| text.contains("script =")) {
        command.env_remove("POMONA_PROBE_SCRIPT");
    }
}

/// A configuration for a first machine that is to be a laptop, whatever runs the tests.
pub fn with_battery(configuration: &str) -> String {
    let script = root().join("tests/laptop_readings.json");
    format!("{configuration}\n[probe]\nscript = {script:?}\n")
}

/// Detaches the encrypted volume that a killed rented node leaves mounted in its state folder.
pub(crate) fn detach_volume(state: &Path) {
    let models = state.join("node/models");
    let [outer, inner] = [state, &models].map(|path| path.metadata().map(|found| found.dev()).ok());
    if cfg!(target_os = "macos") && inner.is_some() && inner != outer {
        let _ = Command::new("hdiutil").args(["detach", "-force"]).arg(models).output();
    }
}
