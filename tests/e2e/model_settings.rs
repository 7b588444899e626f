//! The settings of a model reach the real engine, on a tiny model with random weights.

use pomona_tests::{Machine, SOON, eventually, get_from, post_to, send};
use serde_json::{Value, json};

use crate::families::{RANDOM_MODEL, pull_random_model, with_random_model};

const KV_BUDGET_MIB: u64 = 4;
/// Tokens that fill the budget without `kv_bits`: a key and a value have 32 numbers each, in f32.
const PLAIN_TOKENS: u64 = (KV_BUDGET_MIB << 20) / (2 * 32 * 4);

/// Waits for an answer, and returns the model's usable context.
fn context_after_an_answer(machine: &Machine) -> u64 {
    let body = json!({ "model": RANDOM_MODEL, "prompt": "Ripe", "max_tokens": 4 });
    eventually("the model answers", SOON, || post_to(machine.node, "/v1/completions", &body).0 == 200);
    let (_, model) = get_from(machine.node, &format!("/v1/models/{RANDOM_MODEL}"));
    let model: Value = serde_json::from_str(&model).unwrap();
    model["context_window"].as_u64().unwrap()
}

/// Zero while the engine does not report the model.
fn weight_bytes(machine: &Machine) -> f64 {
    let (_, metrics) = get_from(machine.node, "/metrics");
    let label = format!("model=\"{RANDOM_MODEL}\"");
    let mut lines = metrics.lines();
    let line = lines.find(|line| line.starts_with("pomona_model_weight_bytes{") && line.contains(&label));
    line.and_then(|line| line.rsplit(' ').next()?.parse().ok()).unwrap_or(0.0)
}

#[test]
fn real_engine_gets_kv_bits_after_a_restart_and_a_draft_model_after_its_pull() {
    let mut machine = with_random_model();
    machine.set("POMONA_ENGINE_DEVICE", "cpu");
    machine.set("POMONA_KV_BUDGET_MIB", KV_BUDGET_MIB.to_string());
    machine.configure(&format!("[models.{RANDOM_MODEL}]\nkv_bits = 8\ndraft_model = 'small'"));
    machine.start_node("mlx");
    eventually("the model is loaded", SOON, || weight_bytes(&machine) > 0.0);
    let alone = weight_bytes(&machine);
    let context = context_after_an_answer(&machine);
    assert!(context > PLAIN_TOKENS, "{context}: {}", machine.log());

    send("KILL", machine.engine_pid());
    assert_eq!(context_after_an_answer(&machine), context);

    pull_random_model(&machine, "small");
    eventually("the model is loaded with its draft model", SOON, || weight_bytes(&machine) > 1.5 * alone);
    assert_eq!(context_after_an_answer(&machine), context);
}
