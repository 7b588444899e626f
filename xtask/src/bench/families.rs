//! Throughput of every model family on the processor, against mlx_lm.server on the same weights in f32.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::ensure;
use serde_json::{Map, Value, json};

use super::rivals::{self, Rivals, Terms};
use super::rounds::{Samples, ratio};
use super::{THREADS, work_folder};
use crate::commands::run;
use crate::load::closed_loop_with;
use crate::{model, python};

/// Folders of `node/engine/tests/tiny`, one for each architecture that mlx-lm runs.
const TINY: [&str; 22] = [
    "qwen2",
    "qwen3",
    "qwen3_moe",
    "qwen3_5",
    "qwen3_5_moe_q4",
    "qwen3_next_q4",
    "gemma3",
    "gemma4_q4",
    "gemma4_moe_q4",
    "gpt_oss_mxfp4",
    "glm4_moe_q4",
    "minimax_q4",
    "ministral3_q4",
    "lfm2_q4",
    "lfm2_moe_q4",
    "granite_q4",
    "muse_glimmer_q4",
    "laguna_q4",
    "glm4_moe_lite",
    PACKED,
    "ling3",
    "nemotron",
];
/// This family's rotated products exist only for packed weights.
const PACKED: &str = "bonsai2_q2";
/// Selects the models with real weights.
const REAL: &str = "real";
/// Lists the models to measure, separated by commas: names of [`TINY`], and [`REAL`]. All by default.
const SELECTION_VARIABLE: &str = "POMONA_BENCH_FAMILIES";
const STREAMS: [usize; 2] = [1, 8];

/// Measures the selected models. The others keep their stored figures.
pub(super) fn families(programs: &Path, rounds: usize) -> anyhow::Result<(Value, Value)> {
    let selection = std::env::var(SELECTION_VARIABLE).ok();
    let selected = selected(selection.as_deref())?;
    let results = crate::figures::result_file("families");
    let (mut figures, mut raw) = match selection {
        Some(_) if results.exists() => stored(&results)?,
        _ => (json!({}), json!({})),
    };
    let packages = python::oracle()?;
    let tiny = TINY.into_iter().filter(|name| selected.contains(name)).map(|name| {
        let folder = crate::root().join("node/engine/tests/tiny").join(name);
        // Random weights would end answers at any time; token 0 is their end.
        ((format!("tiny {name}"), folder), 192, json!({ "logit_bias": { "0": -100 } }))
    });
    let real = selected.contains(&REAL).then(|| import_real(programs)).transpose()?;
    let real = real.into_iter().flatten().map(|model| (model, 32, json!({})));
    for ((name, source), tokens, extra) in tiny.chain(real) {
        let measured =
            start(programs, &packages, &source).map(|rivals| measure(&rivals, rounds, tokens, &extra));
        let (own_figures, own_raw) = measured
            .unwrap_or_else(|error| (json!({ "start": Samples::from_iter([Err(error)]).cell() }), json!({})));
        println!("{name}: {own_figures}");
        figures[&name] = own_figures;
        raw[&name] = own_raw;
    }
    Ok((figures, raw))
}

fn selected(selection: Option<&str>) -> anyhow::Result<Vec<&str>> {
    let all: Vec<&str> = TINY.into_iter().chain([REAL]).collect();
    let Some(selection) = selection else {
        return Ok(all);
    };
    let names: Vec<&str> = selection.split(',').map(str::trim).collect();
    for name in &names {
        ensure!(
            all.contains(name),
            "{SELECTION_VARIABLE} names {name:?}, which is none of {}",
            all.join(", ")
        );
    }
    Ok(names)
}

/// The stored figures and samples. Each model's samples get the conditions of their own run.
fn stored(results: &Path) -> anyhow::Result<(Value, Value)> {
    let mut result: Value = serde_json::from_slice(&fs::read(results)?)?;
    let (mut figures, mut raw) = (result["figures"].take(), result["raw"].take());
    if let Some(figures) = figures.as_object_mut() {
        figures.retain(|name, _| raw.get(name).is_some());
    }
    for samples in raw.as_object_mut().into_iter().flat_map(Map::values_mut) {
        if samples["measured"].is_null() {
            samples["measured"] =
                json!({ "commit": result["commit"], "date": result["date"], "machine": result["machine"] });
        }
    }
    Ok((figures, raw))
}

fn measure(rivals: &Rivals, rounds: usize, tokens: u32, extra: &Value) -> (Value, Value) {
    let (mut figures, mut raw) = (json!({}), json!({}));
    for streams in STREAMS {
        let (mut ours, mut theirs) = (Samples::default(), Samples::default());
        for _ in 0..rounds {
            for (server, samples) in [(&rivals.ours, &mut ours), (&rivals.theirs, &mut theirs)] {
                let measured = closed_loop_with(server, streams, streams, tokens, extra);
                samples.push(measured.map(|measured| measured.tok_s));
            }
        }
        let row = format!("tok_s_{streams}");
        figures[format!("{row}: Pomona's speedup")] = ratio(&ours, &theirs);
        for (side, samples) in [("pomona", &ours), ("mlx_lm", &theirs)] {
            let cell = samples.cell();
            if cell["failures"] != 0 {
                figures[format!("{row}: {side}")] = cell;
            }
            raw[&row][side] = json!(samples.values());
        }
    }
    (figures, raw)
}

/// Converts the real models from GGUF, and returns their names and folders.
fn import_real(programs: &Path) -> anyhow::Result<Vec<(String, PathBuf)>> {
    let state = work_folder("families-store")?;
    let import = |file: PathBuf| {
        let name = file.file_stem().unwrap_or_default().to_string_lossy();
        let folder = model::import(&programs.join("pomona"), &state, &name, &file)?;
        Ok((format!("real {name}"), folder))
    };
    [model::gemma()?, model::qwen()?].into_iter().map(import).collect()
}

fn start(programs: &Path, packages: &Path, source: &Path) -> anyhow::Result<Rivals> {
    let work = work_folder("families")?;
    let (servable, weights) = (work.join("servable"), work.join("f32"));
    let convert = |script: &str, from: &Path, to: &Path| {
        let path = crate::root().join("xtask/mlx").join(script);
        run(script, python::python(packages).arg(path).args([from, to]))
    };
    if source.ends_with(PACKED) {
        convert("servable.py", source, &weights)?;
    } else {
        convert("servable.py", source, &servable)?;
        convert("dequantize.py", &servable, &weights)?;
        fs::remove_dir_all(servable)?;
    }
    rivals::start(&Terms {
        programs,
        work: &work,
        weights: &weights,
        names: &["f32"],
        packages,
        environment: &[("OPENBLAS_NUM_THREADS", THREADS.into())],
    })
}
