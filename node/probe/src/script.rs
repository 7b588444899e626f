//! Readings from a file, read again at every sample so that a test can change them.
//!
//! The file has a key for everything that a decision reads from the probe, so a scripted machine can be the same on
//! every host.

use std::path::{Path, PathBuf};

use pomona_common::machine::conditions::Supply;
use pomona_common::machine::report::{MachineReport, Thermal};
use pomona_common::unit::{Bytes, Percent, Reading, Watts};
use serde::Deserialize;

/// The contents of the file. A missing key or `null` leaves the host's own reading.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Script {
    pub(crate) chip: Option<String>,
    pub(crate) os: Option<String>,
    pub(crate) memory_total_bytes: Option<u64>,
    thermal: Option<ThermalName>,
    power_watts: Option<f32>,
    swap_used_bytes: Option<u64>,
    pub(crate) swapped_out_bytes: Option<u64>,
    memory_available_bytes: Option<u64>,
    pressure_percent: Option<f32>,
    has_battery: Option<bool>,
    on_battery: Option<bool>,
    battery_percent: Option<f32>,
    low_power: Option<bool>,
    gpu_percent: Option<f32>,
    indexing: Option<bool>,
    video: Option<bool>,
    capture: Option<bool>,
    locked: Option<bool>,
    idle_s: Option<u64>,
}

/// Thermal states, spelt as commands print them.
#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
enum ThermalName {
    Nominal,
    Fair,
    Serious,
    Critical,
}

/// A script's file, and the latest contents that could be parsed.
pub(crate) struct ScriptFile {
    path: PathBuf,
    pub(crate) script: Script,
}

impl ScriptFile {
    pub(crate) fn open(path: PathBuf) -> Self {
        Self { script: Script::read(Some(&path)), path }
    }

    /// Reads the file again. A half-written file changes nothing, or the host's readings would show for one sample.
    pub(crate) fn refresh(&mut self) {
        match std::fs::read(&self.path).map(|bytes| serde_json::from_slice(&bytes)) {
            Ok(Ok(script)) => self.script = script,
            Ok(Err(_)) => {}
            Err(_) => self.script = Script::default(),
        }
    }
}

impl Script {
    /// Returns an empty script if there is no file, or if it cannot be read.
    pub(crate) fn read(path: Option<&Path>) -> Self {
        let bytes = path.and_then(|path| std::fs::read(path).ok());
        bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default()
    }

    /// Whether the machine has a battery, if the file says so, or has a reading that only such a machine has.
    pub(crate) fn has_battery(&self) -> Option<bool> {
        let is_implied = self.on_battery == Some(true) || self.battery_percent.is_some();
        self.has_battery.or(is_implied.then_some(true))
    }

    /// Replaces what the file names.
    pub(crate) fn apply(&self, report: &mut MachineReport) {
        if let Some(chip) = &self.chip {
            report.chip.clone_from(chip);
        }
        if let Some(os) = &self.os {
            report.os.clone_from(os);
        }
        if let Some(watts) = self.power_watts.filter(|watts| watts.is_finite()) {
            report.power = Reading::Scripted(Watts(watts));
            report.power_source = "scripted".to_owned();
        }

        replace(&mut report.thermal, self.thermal.map(Thermal::from));
        replace(&mut report.memory_total, self.memory_total_bytes.map(Bytes));
        replace(&mut report.memory_available, self.memory_available_bytes.map(Bytes));
        replace(&mut report.swap_used, self.swap_used_bytes.map(Bytes));
        let pressure = self.pressure_percent.filter(|percent| percent.is_finite());
        replace(&mut report.pressure, pressure.map(Percent));

        let conditions = &mut report.conditions;
        let supply =
            self.on_battery.map(|on_battery| if on_battery { Supply::Battery } else { Supply::Mains });
        if self.has_battery == Some(false) {
            conditions.battery = Reading::Unavailable;
        }
        replace(&mut conditions.supply, supply);
        replace(&mut conditions.battery, self.battery_percent.map(Percent));
        replace(&mut conditions.low_power, self.low_power);
        replace(&mut conditions.gpu, self.gpu_percent.map(Percent));

        let activity = &mut conditions.activity;
        replace(&mut activity.indexing, self.indexing);
        replace(&mut activity.video, self.video);
        replace(&mut activity.capture, self.capture);
        replace(&mut activity.locked, self.locked);
        replace(&mut activity.idle_s, self.idle_s);
    }
}

impl From<ThermalName> for Thermal {
    fn from(name: ThermalName) -> Self {
        match name {
            ThermalName::Nominal => Self::Nominal,
            ThermalName::Fair => Self::Fair,
            ThermalName::Serious => Self::Serious,
            ThermalName::Critical => Self::Critical,
        }
    }
}

fn replace<T>(reading: &mut Reading<T>, scripted: Option<T>) {
    if let Some(value) = scripted {
        *reading = Reading::Scripted(value);
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn a_battery_is_named_or_implied_by_its_readings() -> std::io::Result<()> {
        let folder = tempfile::tempdir()?;
        let file = folder.path().join("readings.json");
        for (contents, expected) in [
            (r#"{"has_battery": true}"#, Some(true)),
            (r#"{"battery_percent": 80}"#, Some(true)),
            (r#"{"on_battery": true}"#, Some(true)),
            (r#"{"has_battery": false, "on_battery": true}"#, Some(false)),
            (r#"{"on_battery": false, "power_watts": 9}"#, None),
        ] {
            std::fs::write(&file, contents)?;
            assert_eq!(Script::read(Some(&file)).has_battery(), expected, "{contents}");
        }
        Ok(())
    }

    #[test]
    fn a_scripted_mini_takes_nothing_from_the_hot_laptop_that_runs_it() -> serde_json::Result<()> {
        let script: Script = serde_json::from_str(
            r#"{"chip": "Apple M4 Pro", "os": "Darwin 26.2", "memory_total_bytes": 64, "thermal": "nominal",
                "has_battery": false}"#,
        )?;
        let mut report = MachineReport {
            chip: "Apple M1".into(),
            os: "Darwin 15.0".into(),
            memory_total: Reading::Measured(Bytes(8)),
            thermal: Reading::Measured(Thermal::Serious),
            ..MachineReport::default()
        };
        report.conditions.battery = Reading::Measured(Percent(5.0));

        script.apply(&mut report);

        assert_eq!((report.chip.as_str(), report.os.as_str()), ("Apple M4 Pro", "Darwin 26.2"));
        assert_eq!(report.memory_total, Reading::Scripted(Bytes(64)));
        assert_eq!(report.thermal, Reading::Scripted(Thermal::Nominal));
        assert_eq!(report.conditions.battery, Reading::Unavailable);
        Ok(())
    }

    /// The pattern names every field, so a new key does not compile until the tests' machine has it.
    #[test]
    fn the_calm_machine_of_the_tests_names_every_reading() -> serde_json::Result<()> {
        let script = serde_json::from_str(include_str!("../../../tests/calm_readings.json"))?;

        assert!(matches!(
            script,
            Script {
                chip: Some(_),
                os: Some(_),
                memory_total_bytes: Some(_),
                thermal: Some(ThermalName::Nominal),
                // `probe.power = false` turns the host's sensor off.
                power_watts: None,
                swap_used_bytes: Some(0),
                swapped_out_bytes: Some(0),
                memory_available_bytes: Some(_),
                pressure_percent: Some(_),
                has_battery: Some(false),
                on_battery: Some(false),
                battery_percent: None,
                low_power: Some(false),
                gpu_percent: Some(_),
                indexing: Some(false),
                video: Some(false),
                capture: Some(false),
                locked: Some(false),
                idle_s: Some(_),
            }
        ));
        Ok(())
    }

    #[test]
    fn a_half_written_file_keeps_the_last_readings_and_a_deleted_one_ends_them() -> std::io::Result<()> {
        let folder = tempfile::tempdir()?;
        let path = folder.path().join("readings.json");
        std::fs::write(&path, r#"{"chip": "Apple M4"}"#)?;
        let mut file = ScriptFile::open(path.clone());

        for half in ["", r#"{"chip": "App"#] {
            std::fs::write(&path, half)?;
            file.refresh();
            assert_eq!(file.script.chip.as_deref(), Some("Apple M4"));
        }

        std::fs::remove_file(&path)?;
        file.refresh();
        assert_eq!(file.script.chip, None);
        Ok(())
    }

    #[test]
    fn scripted_readings_are_never_marked_measured() -> std::io::Result<()> {
        let folder = tempfile::tempdir()?;
        let file = folder.path().join("readings.json");
        let contents = r#"{"power_watts": 70, "swap_used_bytes": 7, "memory_available_bytes": 8, "pressure_percent": 9,
            "on_battery": true, "battery_percent": 40, "low_power": true, "gpu_percent": 3, "indexing": true, "video": true,
            "capture": true, "locked": false, "idle_s": 5}"#;
        std::fs::write(&file, contents)?;
        let mut report = MachineReport {
            power: Reading::Measured(Watts(12.0)),
            swap_used: Reading::Measured(Bytes(1)),
            ..MachineReport::default()
        };
        Script::read(Some(&file)).apply(&mut report);
        let conditions = &report.conditions;
        let activity = &conditions.activity;
        assert_eq!(report.power, Reading::Scripted(Watts(70.0)));
        assert_eq!(report.power_source, "scripted");
        assert_eq!(report.swap_used, Reading::Scripted(Bytes(7)));
        assert_eq!(report.memory_available, Reading::Scripted(Bytes(8)));
        assert_eq!(report.pressure, Reading::Scripted(Percent(9.0)));
        assert_eq!(conditions.supply, Reading::Scripted(Supply::Battery));
        assert_eq!(conditions.battery, Reading::Scripted(Percent(40.0)));
        assert_eq!(conditions.low_power, Reading::Scripted(true));
        assert_eq!(activity.idle_s, Reading::Scripted(5));
        assert_eq!(activity.locked, Reading::Scripted(false));
        Ok(())
    }
}
