//! Throughput of every model family on the processor, against mlx_lm.server on the same weights in f32.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::rivals::{self, Rivals, Terms};
use super::rounds::{Samples, ratio};
use super::{THREADS, work_folder};
use crate::commands::run;
use crate::load::closed_loop_with;
use crate::{model, python};

/// Folders of `node/engine/tests/tiny`, one for each architecture.
const TINY: [&str; 14] = [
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
];
const STREAMS: [usize; 2] = [1, 8];

pub(super) fn families(programs: &Path, rounds: usize) -> anyhow::Result<(Value, Value)> {
    let packages = python::oracle()?;
    let tiny = TINY.map(|name| {
        (
            format!("tiny {name}"),
            crate::root().join("node/engine/tests/tiny").join(name),
        )
    });
    // Random weights would end answers at any time; token 0 is their end.
    let tiny = tiny.map(|model| (model, 192, json!({ "logit_bias": { "0": -100 } })));
    let real = import_real(programs)?
        .into_iter()
        .map(|model| (model, 32, json!({})));
    let (mut figures, mut raw) = (json!({}), json!({}));
    for ((name, source), tokens, extra) in tiny.into_iter().chain(real) {
        let rivals = start(programs, &packages, &source)?;
        for streams in STREAMS {
            let (mut ours, mut theirs) = (Samples::default(), Samples::default());
            for _ in 0..rounds {
                for (server, samples) in [(&rivals.ours, &mut ours), (&rivals.theirs, &mut theirs)] {
                    let measured = closed_loop_with(server, streams, streams, tokens, &extra);
                    samples.push(measured.map(|measured| measured.tok_s));
                }
            }
            let row = format!("tok_s_{streams}");
            figures[&name][format!("{row}: Pomona's speedup")] = ratio(&ours, &theirs);
            for (side, samples) in [("pomona", &ours), ("mlx_lm", &theirs)] {
                let cell = samples.cell();
                if cell["failures"] != 0 {
                    figures[&name][format!("{row}: {side}")] = cell;
                }
                raw[&name][&row][side] = json!(samples.values());
            }
        }
        println!("{name}: {}", figures[&name]);
    }
    Ok((figures, raw))
}

/// Converts the real models from GGUF, and returns their names and folders.
fn import_real(programs: &Path) -> anyhow::Result<Vec<(String, PathBuf)>> {
    let state = work_folder("families-store")?;
    let import = |file: PathBuf| {
        let name = file.file_stem().unwrap_or_default().to_string_lossy();
        let folder = model::import(&programs.join("pomona"), &state, &name, &file)?;
        Ok((format!("real {name}"), folder))
    };
    model::other_families()?.into_iter().map(import).collect()
}

fn start(programs: &Path, packages: &Path, source: &Path) -> anyhow::Result<Rivals> {
    let work = work_folder("families")?;
    let (servable, weights) = (work.join("servable"), work.join("f32"));
    for (script, from, to) in [
        ("servable.py", source, &servable),
        ("dequantize.py", &servable, &weights),
    ] {
        let path = crate::root().join("xtask/mlx").join(script);
        run(script, python::python(packages).arg(path).args([from, to]))?;
    }
    fs::remove_dir_all(servable)?;
    rivals::start(&Terms {
        programs,
        work: &work,
        weights: &weights,
        names: &["f32"],
        packages,
        environment: &[("OPENBLAS_NUM_THREADS", THREADS.into())],
    })
}
