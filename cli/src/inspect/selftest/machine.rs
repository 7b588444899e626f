//! The system and its sensors.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use pomona_probe::{Probe, Sensor};
use serde_json::json;
use tokio::process::Command;

use super::report::Finding;
use crate::terminal::format;

/// Time that a probe's threads need for their first readings.
const PROBE_WARM_UP: Duration = Duration::from_secs(3);
/// Placement depends on these; machines differ in the others.
const REQUIRED_SENSORS: [&str; 2] = ["memory_total", "memory_available"];
const QUARANTINE: &str = "com.apple.quarantine";

pub(super) async fn system(engine: Option<PathBuf>) -> anyhow::Result<Finding> {
    let (chip, os) = pomona_probe::chip_and_os(None);
    let memory = pomona_probe::usable_memory(None);
    let folder = engine.and_then(|engine| Some(engine.canonicalize().ok()?.parent()?.to_owned()));
    let mut quarantined = Vec::new();
    if let Some(folder) = folder.as_ref().filter(|_| pomona_common::platform::is_macos()) {
        for name in ["pomona-engine", "mlx/libmlx.dylib"] {
            if is_quarantined(&folder.join(name)).await {
                quarantined.push(name);
            }
        }
    }
    let finding = match folder.filter(|_| !quarantined.is_empty()) {
        Some(folder) => Finding::failed(format!(
            "macOS has quarantined {}: if you trust its source, run `xattr -dr {QUARANTINE} .` in {}/",
            quarantined.join(" and "),
            folder.display()
        )),
        None => {
            let memory = memory.map_or_else(|| "memory unknown".into(), |bytes| format::gib(bytes as f64));
            Finding::passed(format!("Pomona {}, {chip}, {memory}, {os}", env!("CARGO_PKG_VERSION")))
        }
    };
    Ok(finding.with(json!({
        "chip": chip, "architecture": std::env::consts::ARCH, "os": os, "memory_bytes": memory,
        "is_laptop": pomona_probe::has_battery(None), "quarantined": quarantined,
    })))
}

async fn is_quarantined(path: &Path) -> bool {
    let mut command = Command::new("xattr");
    command.args(["-p", QUARANTINE]).arg(path);
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await;
    output.is_ok_and(|output| output.status.success())
}

/// Reads a probe that was made at `since`.
pub(super) async fn sensors(mut probe: Probe, since: Instant) -> anyhow::Result<Finding> {
    tokio::time::sleep(PROBE_WARM_UP.saturating_sub(since.elapsed())).await;
    let sensors = tokio::task::spawn_blocking(move || probe.sensors()).await?;
    Ok(judge(&sensors).with(serde_json::to_value(sensors)?))
}

fn judge(sensors: &[Sensor]) -> Finding {
    let is_read = |name: &str| sensors.iter().any(|one| one.name == name && one.value.is_some());
    if let Some(name) = REQUIRED_SENSORS.into_iter().find(|name| !is_read(name)) {
        return Finding::failed(format!("{name} is unavailable, and placement needs it"));
    }
    let read = |sensor: &Sensor| Some(format!("{} {}", sensor.name, sensor.value.as_ref()?));
    let mut found = sensors.iter().filter_map(read).collect::<Vec<_>>().join(", ");
    let unavailable = sensors.iter().filter(|sensor| sensor.value.is_none());
    let unavailable: Vec<_> = unavailable.map(|sensor| sensor.name).collect();
    if !unavailable.is_empty() {
        found = format!("{found}\nunavailable: {}", unavailable.join(", "));
    }
    Finding::passed(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_missing_memory_readings_fail() {
        let without = |missing: &str| {
            judge(&["power", "memory_total", "memory_available"].map(|name| Sensor {
                name,
                source: "",
                raw: None,
                value: (name != missing).then(|| "1".to_owned()),
            }))
        };
        assert_eq!(
            without("power"),
            Finding::passed("memory_total 1, memory_available 1\nunavailable: power")
        );
        assert_eq!(
            without("memory_total"),
            Finding::failed("memory_total is unavailable, and placement needs it")
        );
    }
}
