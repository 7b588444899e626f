//! Throughput and TTFT on the CPU, against mlx_lm.server on the same weights in f32.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, anyhow};
use pomona_common::quantile::quantile;
use serde_json::{Value, json};

use super::rounds::{Samples, ratio};
use super::{THREADS, rivals, work_folder};
use crate::load::{Server, closed_loop, mixed};

/// Mixed load per round.
const MIXED: Duration = Duration::from_secs(20);
/// Tokens per request of the closed loop.
const LOOP_TOKENS: u32 = 64;
const STREAMS: [usize; 3] = [1, 4, 8];
const TWO_MODELS: &str = "pomona, two models";

pub(super) fn engine(programs: &Path, rounds: usize) -> anyhow::Result<(Value, Value)> {
    let work = work_folder("engine")?;
    let rivals = rivals::in_f32(programs, &work, &["f32", "f32-editor"])?;
    let (ours, theirs) = (&rivals.ours, &rivals.theirs);
    let two_models = Server { interactive_model: Some("f32-editor".into()), ..ours.clone() };
    let mut raw = Vec::new();
    for round in 0..rounds {
        for (side, server) in [("pomona", ours), ("mlx_lm", theirs), (TWO_MODELS, &two_models)] {
            let mut entry = json!({ "round": round, "side": side });
            if let Err(error) = measure(server, side != TWO_MODELS, &mut entry) {
                entry["error"] = json!(format!("{error:#}"));
            }
            println!("{entry}");
            raw.push(entry);
        }
    }
    Ok((figures(&raw), json!({ "threads": THREADS, "rounds": raw })))
}

fn measure(server: &Server, with_loops: bool, entry: &mut Value) -> anyhow::Result<()> {
    if with_loops {
        for streams in STREAMS {
            let figures = closed_loop(server, streams, streams * 2, LOOP_TOKENS)?;
            entry[format!("loop_{streams}")] = json!({ "tok_s": figures.tok_s, "ttft_s": figures.ttft_s });
        }
    }
    let figures = mixed(server, 6, MIXED, Duration::from_secs(1))?;
    entry["mixed"] = json!({
        "unloaded_s": figures.unloaded_s, "loaded_s": figures.loaded_s, "aggregate_tok_s": figures.aggregate_tok_s,
    });
    Ok(())
}

fn figures(raw: &[Value]) -> Value {
    let of = |side: &str, pointer: &str| -> Samples {
        let rounds = raw.iter().filter(|entry| entry["side"] == side);
        rounds
            .map(|entry| match entry["error"].as_str() {
                Some(error) => Err(anyhow!("{error}")),
                None => entry.pointer(pointer).and_then(Value::as_f64).context("not measured"),
            })
            .collect()
    };
    let requests = |side: &str, field: &str| -> Vec<f64> {
        let rounds = raw.iter().filter(|entry| entry["side"] == side);
        let lists = rounds.filter_map(|entry| entry["mixed"][field].as_array());
        lists.flatten().filter_map(Value::as_f64).collect()
    };
    let mut figures = json!({});
    for streams in STREAMS {
        let pointer = format!("/loop_{streams}/tok_s");
        let (ours, theirs) = (of("pomona", &pointer), of("mlx_lm", &pointer));
        figures[format!("throughput_{streams}")] = json!({ "pomona_tok_s": ours.cell(), "mlx_lm_tok_s": theirs.cell(), "ratio": ratio(&ours, &theirs) });
    }
    for side in ["pomona", TWO_MODELS, "mlx_lm"] {
        let unloaded = quantile(&requests(side, "unloaded_s"), 0.5);
        let loaded = requests(side, "loaded_s");
        let aggregate = of(side, "/mixed/aggregate_tok_s");
        let mut count = aggregate.derived(0.0);
        count["value"] = json!(loaded.len());
        figures[format!("mixed: {side}")] = json!({
            "unloaded_p50_s": aggregate.derived(unloaded),
            "loaded_requests": count,
            "loaded_p50_s": aggregate.derived(quantile(&loaded, 0.5)),
            "p50_over_unloaded": aggregate.derived(quantile(&loaded, 0.5) / unloaded),
            "aggregate_tok_s": aggregate.cell(),
            "aggregate_ratio": ratio(&aggregate, &of("mlx_lm", "/mixed/aggregate_tok_s")),
        });
    }
    figures
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_that_fails_late_counts_as_failed_in_every_row() {
        let round = |tok_s: f64| json!({ "side": "pomona", "loop_1": { "tok_s": tok_s } });
        let mut failed = round(99.0);
        failed["error"] = json!("status 500");
        let figures = figures(&[round(1.0), failed, round(2.0), round(3.0)]);
        let cell = &figures["throughput_1"]["pomona_tok_s"];
        assert_eq!(cell["value"], 2.0);
        assert_eq!(cell["errors"], json!(["status 500"]));
    }
}
