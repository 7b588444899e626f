//! Leaves a loaded model idle until the tuner has measured its variants.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use pomona_common::StateFolder;
use pomona_common::machine::tuning::TuningRecord;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Waits for at most `limit`, and describes the variants for the published notes. The engine was `started` at that time.
pub(super) fn wait(state: &Path, started: SystemTime, limit: Duration) -> String {
    let deadline = Instant::now() + limit;
    loop {
        let record = record(&StateFolder::new(state).tuning(), started);
        let is_pending = record.as_ref().is_some_and(|record| !record.pending.is_empty());
        if !is_pending || Instant::now() >= deadline {
            return describe(record.as_ref());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// The record of the state's only model. Each load writes it, so an older file is of another build's shape.
fn record(folder: &Path, started: SystemTime) -> Option<TuningRecord> {
    fs::read_dir(folder).ok()?.find_map(|entry| {
        let path = entry.ok()?.path();
        if path.extension()? != "json" || fs::metadata(&path).ok()?.modified().ok()? < started {
            return None;
        }
        serde_json::from_slice(&fs::read(&path).ok()?).ok()
    })
}

fn describe(record: Option<&TuningRecord>) -> String {
    let Some(record) = record else {
        return "the tuner had no variant to try".to_owned();
    };
    let used = record.in_use.iter().map(|variant| format!("`{variant}`"));
    let used = match used.collect::<Vec<_>>().join(", ") {
        names if names.is_empty() => "no variant".to_owned(),
        names => names,
    };
    let pending: Vec<_> = record.pending.iter().map(|variant| format!("`{variant}`")).collect();
    if pending.is_empty() {
        format!("the tuner had finished, and Pomona used {used}")
    } else {
        format!("the tuner had not tried {}, and Pomona used {used}", pending.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const HOUR: Duration = Duration::from_hours(1);

    fn write_record(state: &Path, pending: &[&str]) {
        let record = json!({
            "key": { "chip": "H200", "build": "b", "shape": "s" }, "models": ["m"], "in_use": ["delta-kernel"],
            "pending": pending, "verdicts": {}, "running": null, "crashes": {},
        });
        fs::create_dir_all(StateFolder::new(state).tuning()).unwrap();
        fs::write(StateFolder::new(state).tuning().join("s.json"), record.to_string()).unwrap();
    }

    #[test]
    fn the_wait_ends_when_nothing_is_pending() {
        let state = tempfile::tempdir().unwrap();
        let waited = || wait(state.path(), SystemTime::UNIX_EPOCH, HOUR);
        assert_eq!(waited(), "the tuner had no variant to try");
        write_record(state.path(), &[]);
        assert_eq!(waited(), "the tuner had finished, and Pomona used `delta-kernel`");
    }

    #[test]
    fn variants_that_are_pending_at_the_limit_are_named() {
        let state = tempfile::tempdir().unwrap();
        write_record(state.path(), &["folded-attention"]);
        let note = wait(state.path(), SystemTime::UNIX_EPOCH, POLL_INTERVAL);
        assert!(note.contains("had not tried `folded-attention`"), "{note}");
    }

    #[test]
    fn the_record_of_an_earlier_run_is_not_waited_for() {
        let state = tempfile::tempdir().unwrap();
        write_record(state.path(), &["folded-attention"]);
        let note = wait(state.path(), SystemTime::now() + HOUR, HOUR);
        assert_eq!(note, "the tuner had no variant to try");
    }
}
