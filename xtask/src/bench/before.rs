//! Compares the way of a request with that of another build, whose folder `POMONA_BENCH_BEFORE` names. The two take
//! turns, with the echo engine.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Context;
use pomona_rig::Process;
use serde_json::{Value, json};

use super::gateway::{Client, gateway, start};
use super::{quantile, work_folder};
use crate::model;

const PROMPT_TOKENS: u32 = 100_000;
const LONG_REQUESTS: usize = 200;
const GATEWAY_FIGURES: [&str; 5] = [
    "direct_p50_ms",
    "added_p50_ms",
    "straight_to_node_req_s",
    "through_coordinator_req_s",
    "coordinator_us_per_request",
];

/// The programs of the other build.
pub(super) fn folder() -> Option<PathBuf> {
    std::env::var_os("POMONA_BENCH_BEFORE").map(PathBuf::from)
}

/// Prints each figure's samples on both sides, and the ratio of their medians.
pub(super) fn compare(programs: &Path, rounds: usize) -> anyhow::Result<()> {
    let before =
        folder().context("set POMONA_BENCH_BEFORE to the folder of another release build of `pomona`")?;
    let sides = [before, programs.to_owned()];
    let mut samples: BTreeMap<&str, [Vec<f64>; 2]> = BTreeMap::new();
    for round in 0..rounds {
        for side in turns(round) {
            let (figures, _) = gateway(&sides[side])?;
            for name in GATEWAY_FIGURES {
                samples.entry(name).or_default()[side].push(figures[name].as_f64().context(name)?);
            }
        }
        for (side, ms) in long_prompt_ms(&sides)?.into_iter().enumerate() {
            samples.entry("long_prompt_p50_ms").or_default()[side].push(ms);
        }
    }
    for (name, [before, now]) in samples {
        let ratio = quantile(&now, 0.5) / quantile(&before, 0.5);
        println!("{}", json!({ "figure": name, "ratio": ratio, "before": before, "now": now }));
    }
    Ok(())
}

/// Each side's median time of a long prompt through the coordinator. The sides alternate by request: one side's run is
/// so short that a passing slowdown of the machine would cover it.
fn long_prompt_ms(sides: &[PathBuf; 2]) -> anyhow::Result<[f64; 2]> {
    let mut clusters =
        [LongPrompt::start(&sides[0], "long-prompt-before")?, LongPrompt::start(&sides[1], "long-prompt")?];
    let mut times = [Vec::new(), Vec::new()];
    for request in 0..LONG_REQUESTS {
        for side in turns(request) {
            times[side].push(clusters[side].client.ask()?);
        }
    }
    Ok(times.map(|times| quantile(&times, 0.5)))
}

/// Neither side is always the first.
fn turns(round: usize) -> [usize; 2] {
    [round % 2, (round + 1) % 2]
}

/// A cluster, and its client with the long prompt. That is sent as token ids, so that tokenising hides nothing.
struct LongPrompt {
    client: Client,
    _node: Process,
    _coordinator: Process,
}

impl LongPrompt {
    fn start(programs: &Path, folder: &str) -> anyhow::Result<Self> {
        let work = work_folder(folder)?;
        let pomona = programs.join("pomona");
        let source = model::import(&pomona, &work.join("source"), model::NAME, &model::gguf()?)?;
        let config_path = source.join("config.json");
        let mut config: Value = serde_json::from_slice(&std::fs::read(&config_path)?)?;
        config["max_position_embeddings"] = (2 * PROMPT_TOKENS).into();
        std::fs::write(&config_path, config.to_string())?;
        model::import(&pomona, &work.join("node"), model::NAME, &source)?;

        let last_core = std::thread::available_parallelism()?.get() - 1;
        let (ports, _coordinator, _node) = start(programs, &work, &format!("0-{last_core}"))?;
        let prompt: Vec<u32> = (0..PROMPT_TOKENS).map(|at| at * 7919 % 49_000).collect();
        let client = Client::with_prompt(ports.coordinator, model::NAME, &json!(prompt))?;
        Ok(Self { client, _node, _coordinator })
    }
}
