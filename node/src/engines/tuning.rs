//! Reads the records that the engine's tuner writes, and adds the verdict that a hung engine cannot.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use pomona_common::machine::selftest::FastPath;
use pomona_common::machine::tuning::{RunningStep, STEP_FILE, TuningRecord};
use pomona_common::{ModelName, StateFolder};

use crate::files;

/// A record has a few hundred bytes; a larger file is not read.
const MAX_RECORD_BYTES: u64 = 1 << 20;

/// The records in a machine's state folder, ordered by their models. Damaged files are skipped.
pub fn records(state: &Path) -> Vec<TuningRecord> {
    read_folder(&StateFolder::new(state).tuning())
}

/// The folder of the records, which lies beside the node's own.
pub(crate) fn folder(node_folder: &Path) -> PathBuf {
    StateFolder::containing(node_folder).tuning()
}

/// Whether a record shows a running trial of one of these models.
pub(crate) fn has_running_trial(node_folder: &Path, loaded: &BTreeSet<ModelName>) -> bool {
    let is_loaded = |record: &TuningRecord| loaded.iter().any(|model| record.models.contains(model.as_str()));
    read_folder(&folder(node_folder)).iter().any(|record| record.running.is_some() && is_loaded(record))
}

/// Blames the variants of the step in which an engine has hung or failed, before the next one starts. Returns whether
/// any is dropped.
pub(crate) fn blame_last_step(node_folder: &Path, is_certain: bool) -> bool {
    let folder = folder(node_folder);
    let text = fs::read(folder.join(STEP_FILE)).unwrap_or_default();
    let Ok(step) = serde_json::from_slice::<RunningStep>(&text) else {
        return false;
    };
    let path = folder.join(format!("{}.json", step.shape));
    let Some(mut record) = read(&path) else {
        return false;
    };
    let dropped = record.note_lost_step(&step.variants, is_certain);
    if let Err(error) = files::write_json(&path, &record) {
        tracing::warn!(%error, "failed to record the variants of the engine's last step");
        return false;
    }
    if !dropped.is_empty() {
        let variants = FastPath::list(dropped.iter().copied());
        tracing::warn!(
            variants,
            "the engine hung or failed in a step with these variants: they are off for good"
        );
    }
    !dropped.is_empty()
}

/// Removes an ended engine's note of its step, so that it is not taken for the next engine's.
pub(crate) fn forget_step(node_folder: &Path) {
    let _ = fs::remove_file(folder(node_folder).join(STEP_FILE));
}

fn read_folder(folder: &Path) -> Vec<TuningRecord> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let mut records: Vec<TuningRecord> = entries.filter_map(|entry| read(&entry.path())).collect();
    records.sort_by(|a, b| (&a.models, &a.key.shape).cmp(&(&b.models, &b.key.shape)));
    records
}

fn read(path: &Path) -> Option<TuningRecord> {
    let file = fs::metadata(path).ok()?;
    if path.extension()? != "json" || !file.is_file() || file.len() > MAX_RECORD_BYTES {
        return None;
    }
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn record(model: &str, running: Option<&str>) -> String {
        let key = json!({ "chip": "M5", "build": "b", "shape": model });
        let record = json!({
            "key": key, "models": [model], "in_use": [], "pending": [], "verdicts": {}, "running": running, "crashes": {},
        });
        record.to_string()
    }

    #[test]
    fn a_hang_is_blamed_on_the_variants_of_its_step_only() -> Result<(), Box<dyn std::error::Error>> {
        let state = tempfile::tempdir()?;
        let (node, tuning) = (state.path().join("node"), state.path().join("tuning"));
        fs::create_dir(&tuning)?;
        fs::write(tuning.join("a.json"), record("a", None))?;
        let step = r#"{"shape":"a","variants":["folded-attention"]}   "#;
        for (text, is_blamed) in [("null   ", false), (&step[..20], false), (step, true)] {
            fs::write(tuning.join(STEP_FILE), text)?;
            assert_eq!(blame_last_step(&node, true), is_blamed, "{text}");
            let verdicts = &records(state.path())[0].verdicts;
            assert_eq!(verdicts.contains_key(&FastPath::FoldedAttention), is_blamed);
        }
        forget_step(&node);
        assert!(!blame_last_step(&node, true));
        Ok(())
    }

    #[test]
    fn damaged_files_are_skipped_and_trials_count_for_loaded_models_only()
    -> Result<(), Box<dyn std::error::Error>> {
        let state = tempfile::tempdir()?;
        assert!(records(state.path()).is_empty());
        let (node, tuning) = (state.path().join("node"), state.path().join("tuning"));
        fs::create_dir_all(tuning.join("folder.json"))?;
        fs::write(tuning.join("1.json"), record("b", Some("delta-kernel")))?;
        fs::write(tuning.join("2.json"), record("a", None))?;
        fs::write(tuning.join("3.json"), &record("c", None)[..40])?;
        fs::write(tuning.join("4.partial"), record("d", None))?;
        let shapes: Vec<_> = records(state.path()).into_iter().map(|record| record.key.shape).collect();
        assert_eq!(shapes, ["a", "b"]);
        assert!(has_running_trial(&node, &BTreeSet::from(["b".parse()?])));
        assert!(!has_running_trial(&node, &BTreeSet::from(["a".parse()?])));
        Ok(())
    }

    #[test]
    fn one_end_that_may_have_another_cause_drops_no_variant() -> Result<(), Box<dyn std::error::Error>> {
        let state = tempfile::tempdir()?;
        let (node, tuning) = (state.path().join("node"), state.path().join("tuning"));
        fs::create_dir(&tuning)?;
        for shape in ["a", "b"] {
            fs::write(tuning.join(format!("{shape}.json")), record(shape, None))?;
        }
        fs::write(tuning.join(STEP_FILE), r#"{"shape":"a","variants":["folded-attention"]}"#)?;
        let verdicts =
            || records(state.path()).iter().map(|record| record.verdicts.len()).collect::<Vec<_>>();

        assert!(!blame_last_step(&node, false));
        assert_eq!(verdicts(), [0, 0]);

        assert!(blame_last_step(&node, false));
        assert_eq!(verdicts(), [1, 0]);
        Ok(())
    }
}
