//! Cost of structured output, against plain answers of the same engine in the same run.

use std::path::Path;

use pomona_rig::{Ports, Process};
use serde_json::{Value, json};

use super::machines::cluster;
use super::rounds::{Samples, ratio};
use super::work_folder;
use crate::commands::{cargo, output};
use crate::load::{Server, closed_loop_with};
use crate::model;

const STREAMS: usize = 8;
const REQUESTS: usize = 16;
const TOKENS: u32 = 96;

/// Tokens a second at eight streams, plain and by a schema, and the time of a mask.
pub(super) fn structured(programs: &Path, rounds: usize) -> anyhow::Result<(Value, Value)> {
    let work = work_folder("structured")?;
    let state = work.join("state");
    let name = model::ensure(&state, &programs.join("pomona"))?;
    let ports = Ports::free();
    let mut pomona = cluster(programs, &state, "mlx", ports);
    let _running =
        Process::serve(&mut pomona, &work.join("pomona.log"), &ports.coordinator_url("/v1/ready"))?;
    let server = Server {
        base: ports.coordinator_url("/v1"),
        model: name.to_owned(),
        interactive: json!({}),
        batch: json!({}),
        interactive_model: None,
    };
    // Both are as long as they may be.
    let story = json!({ "type": "string", "minLength": 5000 });
    let schema = json!({ "type": "object", "properties": { "story": story }, "required": ["story"] });
    let format = json!({ "type": "json_schema", "json_schema": { "name": "story", "schema": schema } });
    let sides = [json!({ "ignore_eos": true }), json!({ "response_format": format })];
    let mut samples = [Samples::default(), Samples::default()];
    for _ in 0..rounds {
        for (extra, samples) in sides.iter().zip(&mut samples) {
            let measured = closed_loop_with(&server, STREAMS, REQUESTS, TOKENS, extra);
            samples.push(measured.map(|measured| measured.tok_s));
        }
    }
    let [plain, structured] = samples;
    let mut masks = cargo();
    masks
        .args(["bench", "--locked", "-p", "pomona-grammar", "--bench", "mask"])
        .env("POMONA_BENCH_TOKENIZER", state.join("node/models").join(name).join("tokenizer.json"));
    let masks = output("mask", &mut masks)?;
    let masks: Value = serde_json::from_str(masks.lines().last().unwrap_or_default())?;
    let mut figures = json!({
        "tok/s at 8 streams, plain": plain.cell(),
        "tok/s at 8 streams, structured": structured.cell(),
        "structured, of plain": ratio(&structured, &plain),
    });
    for (name, figure) in masks["figures"].as_object().into_iter().flatten() {
        figures[name] = figure.clone();
    }
    Ok((figures, Value::Null))
}
