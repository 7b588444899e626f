//! Every reading beside the raw value that it was made of, for bug reports.

use std::collections::BTreeMap;
use std::fmt::Display;

use pomona_common::machine::report::MachineReport;
use pomona_common::unit::{Bytes, Percent, Reading};
use serde::Serialize;

/// Characters of a raw value; the rest is cut.
const MAX_RAW_CHARS: usize = 400;

/// One reading of the machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Sensor {
    pub name: &'static str,
    /// The file, call or tool that is read; empty where this system has none.
    pub source: &'static str,
    /// The relevant lines of the source; `None` if it gave none, or a library reads it.
    pub raw: Option<String>,
    /// What Pomona makes of it, with its unit; `None` is unavailable.
    pub value: Option<String>,
}

/// Source and raw value, by the name of the sensor.
pub(crate) type RawValues = BTreeMap<&'static str, (&'static str, String)>;

/// Readings that are no part of a [`MachineReport`].
pub(crate) struct Extra {
    pub(crate) swapped_out: Reading<Bytes>,
    pub(crate) listen_backlog: Option<u32>,
    pub(crate) open_files: Option<u64>,
}

pub(crate) fn list(report: &MachineReport, extra: &Extra, raw: &RawValues) -> Vec<Sensor> {
    let (conditions, activity) = (&report.conditions, &report.conditions.activity);
    let bytes = |reading: Reading<Bytes>| text(reading, |bytes| format!("{} MiB", bytes.get() >> 20));
    let percent = |reading: Reading<Percent>| text(reading, |percent| format!("{:.0} %", percent.get()));
    let values = [
        ("power", text(report.power, |watts| format!("{:.1} W", watts.get()))),
        ("gpu", percent(conditions.gpu)),
        ("thermal", plain(report.thermal)),
        ("pressure", percent(report.pressure)),
        ("memory_total", bytes(report.memory_total)),
        ("memory_available", bytes(report.memory_available)),
        ("compressed", bytes(conditions.compressed)),
        ("swap_used", bytes(report.swap_used)),
        ("swapped_out", bytes(extra.swapped_out)),
        ("rss", bytes(report.agent.rss)),
        ("footprint", bytes(report.agent.footprint)),
        ("supply", plain(conditions.supply)),
        ("battery", percent(conditions.battery)),
        ("low_power", plain(conditions.low_power)),
        ("indexing", plain(activity.indexing)),
        ("video", plain(activity.video)),
        ("capture", plain(activity.capture)),
        ("locked", plain(activity.locked)),
        ("idle", text(activity.idle_s, |seconds| format!("{seconds} s"))),
        ("listen_backlog", plain(Reading::measured(extra.listen_backlog))),
        ("open_files", plain(Reading::measured(extra.open_files))),
    ];
    let sensor = |(name, value): (&'static str, Option<String>)| {
        let (source, raw) = raw.get(name).map_or(("", ""), |(source, raw)| (*source, raw.trim()));
        Sensor {
            name,
            source,
            raw: (!raw.is_empty()).then(|| raw.chars().take(MAX_RAW_CHARS).collect()),
            value,
        }
    };
    values.into_iter().map(sensor).collect()
}

fn text<T>(reading: Reading<T>, show: impl Fn(T) -> String) -> Option<String> {
    match reading {
        Reading::Measured(value) => Some(show(value)),
        Reading::Scripted(value) => Some(format!("{} (scripted)", show(value))),
        Reading::Unavailable => None,
    }
}

fn plain<T: Display>(reading: Reading<T>) -> Option<String> {
    text(reading, |value| value.to_string())
}

/// The lines of `text` that contain one of `keys`, with single spaces.
pub(crate) fn lines_with(text: &str, keys: &[&str]) -> String {
    let lines = text.lines().filter(|line| keys.iter().any(|key| line.contains(key)));
    let lines = lines.map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "));
    lines.collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sensor_has_its_raw_value_beside_the_reading() {
        let report = MachineReport {
            pressure: Reading::Measured(Percent(90.0)),
            swap_used: Reading::Scripted(Bytes(3 << 20)),
            ..MachineReport::default()
        };
        let extra = Extra { swapped_out: Reading::Unavailable, listen_backlog: Some(128), open_files: None };
        let raw = RawValues::from([
            ("pressure", ("sysctl", "2\n".to_owned())),
            ("idle", ("ioreg", "x".repeat(10 * MAX_RAW_CHARS))),
        ]);
        let sensors = list(&report, &extra, &raw);
        let of = |name: &str| {
            let sensor = sensors.iter().find(|sensor| sensor.name == name)?;
            Some((sensor.source, sensor.raw.as_deref(), sensor.value.as_deref()))
        };
        assert_eq!(of("pressure"), Some(("sysctl", Some("2"), Some("90 %"))));
        assert_eq!(of("swap_used"), Some(("", None, Some("3 MiB (scripted)"))));
        assert_eq!(of("listen_backlog"), Some(("", None, Some("128"))));
        let cut = "x".repeat(MAX_RAW_CHARS);
        assert_eq!(of("idle"), Some(("ioreg", Some(cut.as_str()), None)));
    }

    #[test]
    fn only_the_relevant_lines_are_kept() {
        let text = "MemTotal:     8 kB\nMemFree: 1 kB\nSwapFree:\t2 kB\n";
        assert_eq!(lines_with(text, &["MemTotal", "Swap"]), "MemTotal: 8 kB\nSwapFree: 2 kB");
    }
}
