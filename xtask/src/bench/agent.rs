//! A coding agent's conversation at its real length, on scale models: what is prefilled, what memory holds, and how
//! long an editor waits beside it.

pub(super) mod cache;
mod client;
mod conversation;
mod editor;
mod scale;
mod servers;

use std::path::Path;

use anyhow::{bail, ensure};
use serde_json::{Value, json};

use self::conversation::Size;
use self::scale::{MODELS, ScaleModels};
use super::results::Results;
use super::work_folder;
use crate::python;

/// Scale models and their budgets are sized for the f32 of a CPU.
const CPU: &str = "cpu";
/// Lists the parts to run, separated by commas: names of models, [`EDITOR`] and [`PEER`]. All run by default.
const PARTS_VARIABLE: &str = "POMONA_BENCH_AGENT";
const EDITOR: &str = "editor";
const PEER: &str = "peer";

pub(super) const NOTES: [&str; 2] = [
    "Scale models have real token counts and chat templates, and 1/256 of the KV bytes under 1/256 of a 32 GB Mac's budget. \
     The attention model stops at its usable context.",
    "Scratch memory and time slices are not scaled. With one layer of full attention, a row that grows is in memory twice; a \
     real model copies it layer by layer. The editor has a model of its own.",
];

/// Returns the figures and the raw samples. Counts are deterministic, so only times take `rounds`.
pub(super) fn agent(programs: &Path, rounds: usize) -> anyhow::Result<(Value, Value)> {
    let selection = std::env::var(PARTS_VARIABLE).ok();
    let parts = parts(selection.as_deref())?;
    let models = ScaleModels::write(work_folder("agent")?)?;
    let peer = parts.contains(&PEER).then(python::oracle).transpose()?;
    let mut results = Results::default();
    for model in MODELS.iter().filter(|model| parts.contains(&model.name)) {
        let mut group = results.group(&format!("{}, like {}", model.name, model.like));
        let run = conversation::run(programs, &models, model, Size::Full, CPU, peer.as_deref());
        match run {
            Ok(run) => run.report(&mut group),
            Err(error) => group.fail(&error),
        }
    }
    if parts.contains(&EDITOR) {
        let mut group = results.group("editor beside two agents");
        if let Err(error) = editor::measure(programs, &models, rounds, &mut group) {
            group.fail(&error);
        }
    }
    Ok((results.figures, json!({ "parts": parts, "samples": results.raw })))
}

/// Checks the counts of a short conversation with each model. Measures no time, and needs no peer.
pub(crate) fn check_counts(programs: &Path, device: &str) -> anyhow::Result<()> {
    let models = ScaleModels::write(work_folder(&format!("agent-short-{device}"))?)?;
    let mut results = Results::default();
    for model in &MODELS {
        conversation::run(programs, &models, model, Size::Short, device, None)?
            .report(&mut results.group(model.name));
    }
    ensure!(results.missed.is_empty(), "{}", results.missed.join("; "));
    Ok(())
}

fn parts(selection: Option<&str>) -> anyhow::Result<Vec<&str>> {
    let all: Vec<&str> = MODELS.iter().map(|model| model.name).chain([EDITOR, PEER]).collect();
    let Some(selection) = selection else {
        return Ok(all);
    };
    let parts: Vec<&str> = selection.split(',').map(str::trim).collect();
    if let Some(unknown) = parts.iter().find(|part| !all.contains(part)) {
        bail!("{PARTS_VARIABLE} has `{unknown}`, expected some of {}", all.join(","));
    }
    ensure!(parts.iter().any(|part| *part != PEER), "{PARTS_VARIABLE} needs a model beside `{PEER}`");
    Ok(parts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_selection_is_rejected() {
        assert_eq!(parts(None).unwrap().len(), MODELS.len() + 2);
        assert_eq!(parts(Some("windowed, peer")).unwrap(), ["windowed", "peer"]);
        for selection in ["", "peer", "windowed,recurent"] {
            assert!(parts(Some(selection)).is_err(), "{selection}");
        }
    }
}
