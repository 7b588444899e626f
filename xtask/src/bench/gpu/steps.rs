//! The time of a step by its number of drafts, plain and with folded attention.
//!
//! Its results have a file of their own, so that a run of this part leaves the comparison's commit and notes alone.

use std::path::Path;

use anyhow::{Context, anyhow};
use serde_json::{Value, json};

use super::folder::Folder;
use super::summary::entries;
use crate::bench::rounds::Samples;
use crate::commands::output;
use crate::figures;

pub(super) const FILE: &str = "gpu-steps.json";
const DRAFTS: [u32; 7] = [0, 1, 2, 4, 7, 15, 31];
const CHUNK_TOKENS: u32 = 1024;
const ARMS: [&str; 2] = ["plain", "folded-attention"];
/// CUDA takes over a minute to compile each quantised kernel, once on a machine.
const TIMEOUT_S: u64 = 900;

const METHOD: &[&str] = &[
    "Random 4-bit weights in the shapes of the named models. One row's step is timed with its logits, after a context of \
     zeros. Drafting, sampling and the scheduler are left out.",
    "The variants take turns. A round's time is the median of three steps, after a round that compiles kernels. Steps are \
     not padded, as on Metal; on CUDA the engine pads those of models without recurrent layers to 64 tokens.",
    "A variant that does not cover a step or a model leaves it on the plain path. These are CUDA's kernels, and predict no \
     time on a Mac.",
];

/// Measures one model at one context in one process. Returns a cell for each row.
pub(super) fn measure(folder: &Folder, model: &str, context: usize, rounds: usize) -> Value {
    let drafts = DRAFTS.map(|drafts| drafts.to_string()).join(",");
    let mut engine = folder.engine(TIMEOUT_S);
    // As the node sets it: MLX otherwise ends a process that has computed many shapes.
    engine.env("MLX_ENABLE_CACHE_THRASHING_CHECK", "0");
    engine.arg("steps").arg("--model").arg(folder.weights(model));
    engine.args([
        format!("--context={context}"),
        format!("--drafts={drafts}"),
        format!("--chunk={CHUNK_TOKENS}"),
        format!("--rounds={rounds}"),
    ]);
    let times = output("pomona-engine", &mut engine)
        .and_then(|text| serde_json::from_str(&text).context("the engine's times are not JSON"));
    rows(context, &times)
}

fn rows(context: usize, times: &anyhow::Result<Value>) -> Value {
    let steps = DRAFTS.iter().map(|drafts| format!("{drafts} drafts"));
    let mut rows = json!({});
    for (nth, step) in steps.chain([format!("chunk of {CHUNK_TOKENS}")]).enumerate() {
        for arm in ARMS {
            let mut samples = Samples::default();
            match times.as_ref().map(|times| times[arm][nth].as_array()) {
                Ok(Some(rounds)) => rounds.iter().for_each(|ms| samples.push(ms.as_f64().context("no time"))),
                Ok(None) => samples.push(Err(anyhow!("the engine gave no times"))),
                Err(error) => samples.push(Err(anyhow!("{error:#}"))),
            }
            rows[format!("{step} at {context}, ms: {arm}")] = samples.cell();
        }
    }
    rows
}

/// The rows by model, from the raw results by model and context.
pub(super) fn figures(raw: &Value) -> Value {
    let of_model = |contexts: &Value| -> Value {
        let rows = entries(contexts).flat_map(|(_, context)| entries(&context["rows"]));
        rows.map(|(row, cell)| (row.clone(), cell.clone())).collect()
    };
    entries(raw).map(|(model, contexts)| (model.clone(), of_model(contexts))).collect()
}

pub(super) fn write(out: &Path, raw: &Value) -> anyhow::Result<()> {
    figures::write(out, "gpu --parts steps", METHOD, &figures(raw), raw)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::gpu::CONTEXTS;

    fn results(context: usize, times: &anyhow::Result<Value>) -> Value {
        figures(&json!({ "qwen3.5-9b": { "context": { "rows": rows(context, times) } } }))
    }

    #[test]
    fn each_time_gets_the_row_of_its_step_and_variant() {
        let steps = |first: usize| (first..first + 8).map(|ms| [ms; 3]).collect::<Vec<_>>();
        let times = json!({ "plain": steps(10), "folded-attention": steps(20) });
        let results = results(300, &Ok(times));
        let median = |row: &str| &results["qwen3.5-9b"][row]["value"];
        assert_eq!(*median("4 drafts at 300, ms: folded-attention"), 23.0);
        assert_eq!(*median("chunk of 1024 at 300, ms: plain"), 17.0);
        assert!(figures::verdict(&results).is_ok());
    }

    #[test]
    fn an_engine_that_fails_or_leaves_times_out_fails_the_benchmark() {
        for times in [Err(anyhow!("killed")), Ok(json!({}))] {
            assert!(figures::verdict(&results(300, &times)).is_err());
        }
    }

    #[test]
    fn the_page_has_a_label_for_every_row() {
        let page = include_str!("../../figures/page.md");
        for context in CONTEXTS {
            for (row, _) in entries(&rows(context, &Ok(json!({})))) {
                assert!(page.contains(&format!("{{qwen3.5-9b > {row}}}")), "{row}");
            }
        }
    }
}
