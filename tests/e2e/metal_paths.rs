//! The real engine with the decisions that it takes on a Mac, on a tiny Qwen3.5 with experts and an MTP head.

#[cfg(any(target_os = "linux", clippy))]
mod spoiled;

use std::fs;
use std::ops::Range;
use std::path::Path;

use pomona_tests::{Machine, SOON, eventually, get_from, post_to, root};
use serde_json::{Value, json};

use crate::tiny;

const MODEL: &str = "qwen";
const TINY: &str = "qwen3_5_moe_q4";
const DAMAGED: &str = "it computes NaN or infinity right after a load";

/// A machine with the model after `change`, on an emulated chip.
pub(crate) fn machine(device: &str, change: impl FnOnce(&Path)) -> Machine {
    let head = root().join("node/engine/tests/mtp").join(TINY);
    tiny::machine(MODEL, TINY, device, |folder| {
        fs::copy(head.join("model.safetensors"), folder.join("mtp.safetensors")).unwrap();
        change(folder);
    })
}

fn start(machine: &mut Machine) {
    machine.start_up("mlx");
    eventually("the model is loaded", SOON, || get_from(machine.node, "/v1/ready").0 == 200);
}

/// Random weights end an answer at random, so a bias makes them repeat one letter.
fn chat(machine: &Machine, messages: &[Value], max_tokens: u32) -> (u16, Value) {
    let body = json!({ "model": MODEL, "messages": messages, "max_tokens": max_tokens, "logit_bias": { "64": 100 } });
    post_to(machine.node, "/v1/chat/completions", &body)
}

fn user(text: &str) -> Value {
    json!({ "role": "user", "content": text })
}

/// The place of a tensor of the first layer in the bytes of the model's file.
fn tensor_range(file: &[u8], name: &str) -> Range<usize> {
    let data = 8 + u64::from_le_bytes(file[..8].try_into().unwrap()) as usize;
    let header: Value = serde_json::from_slice(&file[8..data]).unwrap();
    let offsets = &header[format!("language_model.model.layers.0.{name}")]["data_offsets"];
    let [start, end] = [0, 1].map(|nth| data + offsets[nth].as_u64().unwrap() as usize);
    start..end
}

/// Damages the weights. A planted fault would not do, because the retry on plain operations repairs it.
fn plant_nan(folder: &Path) {
    let file = folder.join("model.safetensors");
    let mut bytes = fs::read(&file).unwrap();
    let tensor = tensor_range(&bytes, "linear_attn.dt_bias");
    // All bits set is NaN in every floating-point type.
    bytes[tensor][..4].fill(0xff);
    fs::write(&file, bytes).unwrap();
}

/// A bad disk changes no file's times, so the store keeps its digest. So does a record without stamps that is newer than the files.
fn hide_change_from_store(folder: &Path) {
    let file = folder.join("pomona.json");
    let mut record: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    record["stamps"] = Value::Null;
    fs::write(file, record.to_string()).unwrap();
}

/// Waits until `doctor` and `nodes` name the model with the reason for which it is given up, and its requests get that.
#[track_caller]
fn assert_is_given_up(machine: &Machine, reason: &str) {
    for command in ["doctor", "nodes"] {
        eventually(&format!("{command} names the model"), SOON, || {
            machine.pomona(&[command]).1.contains(&format!("{MODEL}: {reason}"))
        });
    }
    let (status, answer) = chat(machine, &[user("Hi")], 8);
    assert!(status == 503 && answer.to_string().contains(reason), "{status}: {answer}");
}

#[test]
fn an_agents_turns_are_drafted_and_cached_also_after_a_restart() {
    let mut machine = machine("metal-on-cpu", |_| {});
    start(&mut machine);
    let rules: String = (100..220).map(|nth| format!("Rule {nth} holds. ")).collect();
    let mut messages = vec![json!({ "role": "system", "content": rules })];
    let mut accepted = 0;
    let mut turn = |machine: &Machine, question: &str| {
        messages.push(user(question));
        let (status, answer) = chat(machine, &messages, 40);
        assert_eq!(status, 200, "{answer}");
        assert_eq!(answer["choices"][0]["message"]["content"], "a".repeat(40));
        messages.push(json!({ "role": "assistant", "content": "a".repeat(40) }));
        accepted += answer["pomona"][0]["accepted_tokens"].as_u64().unwrap_or(0);
        let count = |value: &Value| value.as_f64().unwrap_or(0.0);
        let (usage, from_disk) = (&answer["usage"], count(&answer["pomona"][0]["disk_tokens"]));
        let cached = count(&usage["prompt_tokens_details"]["cached_tokens"]);
        [cached, from_disk].map(|tokens| tokens / count(&usage["prompt_tokens"]))
    };
    assert_eq!(turn(&machine, "Begin."), [0.0; 2]);
    for _ in 0..3 {
        assert!(turn(&machine, "Go on.")[0] > 0.95);
    }
    // Ctrl-C reaches the engine too.
    machine.signal("INT");
    eventually("the machine stops", SOON, || machine.has_ended_well());
    start(&mut machine);
    let shares = turn(&machine, "Go on.");
    assert!(shares[1] > 0.95, "{shares:?}");
    assert!(accepted > 0);
    assert!(machine.log().contains("metal-on-cpu"));
}

#[test]
fn an_answer_that_repeats_itself_ends_and_says_why() {
    let mut machine = machine("metal-on-cpu", |_| {});
    start(&mut machine);
    let (_, answer) = chat(&machine, &[user("Hi")], 30_000);
    assert_eq!(answer["choices"][0]["finish_reason"], "length", "{answer}");
    assert_eq!(answer["usage"]["completion_tokens"], 2049);
    assert_eq!(answer["pomona"][0]["cycle_tokens"], 1);
}

#[test]
fn damaged_files_are_named_and_cost_one_reload_but_no_other_model() {
    let mut machine = machine("metal-on-cpu", plant_nan);
    tiny::pull(&machine, "other", "plain", |_| {});
    start(&mut machine);
    let (status, answer) = chat(&machine, &[user(&"Hi. ".repeat(400))], 8);
    assert!(status >= 500 && answer.to_string().contains(DAMAGED), "{answer}");
    assert_is_given_up(&machine, DAMAGED);
    let other = json!({ "model": "other", "messages": [user("Hi")], "max_tokens": 4 });
    assert_eq!(post_to(machine.node, "/v1/chat/completions", &other).0, 200);
    assert_eq!(machine.log().matches("loading the model again").count(), 1);
    assert_eq!(machine.json(&["cache"])["files"], 0);

    // The remedy that the error names.
    let (is_removed, _, why) = machine.pomona(&["rm", MODEL]);
    assert!(is_removed, "{why}");
    tiny::pull(&machine, MODEL, TINY, |_| {});
    eventually("the model answers", SOON, || chat(&machine, &[user("Hi")], 8).0 == 200);
}

#[test]
fn another_node_answers_for_one_that_keeps_computing_nan() {
    let [mut broken, mut healthy] = [(); 2].map(|()| {
        let mut machine = machine("metal-on-cpu", |_| {});
        // The depth of drafts follows the machine's speed, and bf16 may round differently with it.
        machine.set("POMONA_SPECULATION", "false");
        machine
    });
    let body = json!({
        "model": MODEL, "messages": [user("Hi")], "max_tokens": 24, "temperature": 0, "ignore_eos": true,
    });
    let ask = |machine: &Machine| post_to(machine.node, "/v1/chat/completions", &body);
    start(&mut broken);
    let (status, clean) = ask(&broken);
    assert_eq!(status, 200, "{clean}");
    broken.stop();

    let stored = broken.path("node/models").join(MODEL);
    plant_nan(&stored);
    hide_change_from_store(&stored);
    start(&mut broken);
    healthy.join(&broken, &["token", "create", "--role", "rack", "--name", "healthy"]);
    healthy.start_node("mlx");
    eventually("both have loaded the model", SOON, || {
        let nodes = broken.json(&["nodes"]);
        (0..2_usize).all(|nth| !nodes[nth]["report"]["engine"]["models"][MODEL].is_null())
    });
    // An endpoint asks its own node first.
    let (status, answer) = ask(&broken);
    assert_eq!(status, 200, "{answer}");
    assert!(broken.log().contains("step failed on plain operations"));
    assert_eq!(answer["pomona"][0]["node"], healthy.node_id().trim());
    assert_eq!(answer["usage"]["completion_tokens"], 24);
    assert_eq!(answer["choices"], clean["choices"]);

    healthy.stop();
    assert_is_given_up(&broken, DAMAGED);
}

#[test]
fn a_variant_that_crashes_is_not_chosen_and_doctor_names_it() {
    let mut machine = machine("metal-on-cpu:m1", |_| {});
    machine.set("POMONA_TEST_FAULT", "f16-products:crash");
    // On a busy machine, the trials before this one would use up a session, after which the tuner rests for minutes.
    machine.set("POMONA_ENGINE_DISABLE", "joined-experts,folded-attention");
    start(&mut machine);
    eventually("doctor names the variant", 3 * SOON, || {
        let (_, findings, _) = machine.pomona(&["doctor"]);
        findings.contains("f16-products is not used: crashed the engine")
    });
    assert_eq!(chat(&machine, &[user(&"Hi. ".repeat(100))], 8).0, 200);
}

#[test]
fn a_variant_that_hangs_is_dropped_for_good_and_the_answer_goes_on() {
    let mut machine = machine("metal-on-cpu", |_| {});
    machine.set("POMONA_ENGINE_FORCE", "folded-attention");
    machine.set("POMONA_TEST_FAULT", "folded-attention:hang");
    for _ in 0..2 {
        start(&mut machine);
        // The first step with drafts lasts until the node's watchdog kills the engine.
        let (status, answer) = chat(&machine, &[user(&"Hi. ".repeat(10))], 200);
        assert_eq!(status, 200, "{answer}");
        assert_eq!(answer["choices"][0]["message"]["content"], "a".repeat(200));
        let (_, findings, _) = machine.pomona(&["doctor"]);
        assert!(findings.contains("folded-attention is not used: stalled"), "{findings}");
        machine.stop();
    }
}
