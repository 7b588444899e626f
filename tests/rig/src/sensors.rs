//! Scripted sensors, so that a machine of a test or of the demo takes no reading from its host.
//!
//! Every script starts from `tests/calm_readings.json`: a Mac without a battery that has nothing to do. Its chip is a
//! Pro, since a laptop with a base chip hands its batch work to any rack, however cool it is.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Map, Value, json};

/// The calm machine's memory.
pub const MEMORY_BYTES: u64 = 24 << 30;
/// A laptop with this chip has a power budget of 45 W. The calm machine's chip has 35 W.
pub const LARGE_CHIP: &str = "Apple M4 Max";

const CALM_READINGS: &str = include_str!("../../calm_readings.json");
/// The readings that `pmset` and `ioreg` give on a Mac.
const OF_MACOS_TOOLS: [&str; 8] =
    ["has_battery", "on_battery", "low_power", "indexing", "video", "capture", "locked", "idle_s"];

/// The script of the calm machine.
pub fn calm_file() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("calm_readings.json")
}

/// Makes a `pomona` command read this script, and no power sensor of the host.
pub fn configure(command: &mut Command, script: &Path) {
    command.env("POMONA_PROBE_POWER", "false").env("POMONA_PROBE_SCRIPT", script);
}

/// The calm machine's readings with these changes. A `null` gives a reading back to its sensor.
fn readings(changes: &Value) -> Value {
    let mut readings: Map<String, Value> = serde_json::from_str(CALM_READINGS).expect("an object");
    readings.extend(changes.as_object().expect("an object of changes").clone());
    readings.into()
}

/// The calm machine's readings with these changes, for a machine whose supply and activity come from the stand-ins for macOS's tools.
pub fn readings_beside_stand_ins(changes: &Value) -> Value {
    let mut all = Map::from_iter(OF_MACOS_TOOLS.map(|key| (key.to_owned(), Value::Null)));
    all.extend(changes.as_object().expect("an object of changes").clone());
    readings(&all.into())
}

/// Writes a script of the calm machine with these changes.
pub fn write(script: &Path, changes: &Value) {
    try_write(script, changes).expect("a script of readings");
}

/// As [`write()`], for a command that people run.
///
/// # Errors
/// The folder cannot be written.
pub fn try_write(script: &Path, changes: &Value) -> std::io::Result<()> {
    // A rename, because a process that reads a half-written script would use its host's readings.
    let draft = script.with_extension("new");
    fs::write(&draft, format!("{:#}\n", readings(changes)))?;
    fs::rename(draft, script)
}

/// Writes a script of a machine with the [`LARGE_CHIP`] that draws this power.
pub fn write_watts(script: &Path, watts: impl Into<f64>) {
    write(script, &json!({ "chip": LARGE_CHIP, "power_watts": watts.into() }));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_constant_is_the_calm_machines_memory() {
        assert_eq!(readings(&json!({}))["memory_total_bytes"], MEMORY_BYTES);
    }

    #[test]
    fn the_laptop_differs_from_the_calm_machine_only_by_its_battery() {
        let laptop: Value = serde_json::from_str(include_str!("../../laptop_readings.json")).expect("JSON");

        assert_eq!(laptop, readings(&json!({ "has_battery": true })));
    }
}
