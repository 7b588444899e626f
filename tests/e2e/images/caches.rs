//! An image is part of a prompt's identity: in memory, on disk, on another node, and after a failover.

use std::path::Path;

use pomona_rig::events::{Event, Events, content};
use pomona_rig::http::open_stream;
use pomona_tests::batches::{CHAT, Client};
use pomona_tests::images::{chat, pictures, question};
use pomona_tests::{Machine, SOON, agent, eventually, post_to};
use serde_json::{Value, json};

use super::{GEMMA, QWEN, machine, start, start_node, top_logprobs};
use crate::coordinators::open_founder;
use crate::disk_cache::{assert_same_logprobs, create_key, long_prompt};
use crate::sleep::seen;

/// A turn that computed its picture again would miss this share.
const MIN_CACHED_SHARE: f64 = 0.99;
/// Fewest tokens of a picture in either model.
const IMAGE_TOKENS: f64 = 64.0;
/// Many times the steps that a node makes while it is killed.
const LONG_ANSWER: usize = 2000;

/// 7,500 tokens, so that two short turns are less than a hundredth of a prompt.
fn system_prompt() -> String {
    long_prompt("Cherry tree")
}

/// A long system prompt, a picture, and so many turns after it.
fn conversation(model: &str, picture: &Path, later_turns: usize) -> Value {
    let said = |role: &str, text: &str| json!({ "role": role, "content": text });
    let mut messages = vec![said("system", &system_prompt()), question(picture)];
    for _ in 0..later_turns {
        messages.extend([said("assistant", "Red"), said("user", "Why?")]);
    }
    chat(model, &messages)
}

fn ask(machine: &Machine, body: &Value) -> Value {
    let (status, answer) = post_to(machine.coordinator, CHAT, body);
    assert_eq!(status, 200, "{answer}");
    answer
}

/// Asks with a new key, whose caches are empty.
fn ask_cold(machine: &Machine, key_name: &str, body: &Value) -> Value {
    let (port, key) = (machine.coordinator, &create_key(machine, key_name));
    let answer = Client { port, key }.ok("POST", CHAT, body);
    assert_eq!(count(&answer, "cached_tokens"), 0.0, "{answer}");
    answer
}

fn count(answer: &Value, field: &str) -> f64 {
    answer["pomona"][0][field].as_f64().unwrap()
}

#[track_caller]
fn assert_reused(answer: &Value, field: &str) {
    let share = count(answer, field) / count(answer, "prompt_tokens");
    assert!(share >= MIN_CACHED_SHARE, "{field}: {answer}");
}

fn assert_same_answer(reused: &Value, cold: &Value) {
    assert_same_logprobs(&top_logprobs(reused).concat(), &top_logprobs(cold).concat());
}

fn reuses_only_the_same_image(model: &str) {
    let [picture, other] = pictures();
    let mut machine = machine(&[model]);
    machine.admit_guests();
    start(&mut machine, &[model]);
    let with_other = ask(&machine, &conversation(model, &other, 0));
    let first_turn = conversation(model, &picture, 0);
    let first = ask(&machine, &first_turn);
    let shared = system_prompt().len() as f64..count(&first, "prompt_tokens") - IMAGE_TOKENS;
    assert!(shared.contains(&count(&first, "cached_tokens")), "{first}");
    assert_same_answer(&first, &ask_cold(&machine, "first", &first_turn));
    let [own, others] = [&first, &with_other].map(|answer| top_logprobs(answer).concat());
    let differs = |(own, other): (&f64, &f64)| (own - other).abs() > 0.01;
    assert!(own.iter().zip(&others).any(differs), "{own:?}, {others:?}");

    let second = ask(&machine, &conversation(model, &picture, 1));
    assert_reused(&second, "cached_tokens");

    // Ctrl-C reaches the engine too.
    machine.signal("INT");
    eventually("the machine stops", SOON, || machine.has_ended_well());
    start(&mut machine, &[model]);
    let third_turn = conversation(model, &picture, 2);
    let third = ask(&machine, &third_turn);
    assert_reused(&third, "disk_tokens");
    assert_same_answer(&third, &ask_cold(&machine, "third", &third_turn));
}

#[test]
fn real_engine_reuses_states_after_the_same_image_also_after_a_restart() {
    reuses_only_the_same_image(QWEN);
}

#[test]
fn real_engine_reuses_windows_after_the_same_image_also_after_a_restart() {
    reuses_only_the_same_image(GEMMA);
}

#[test]
fn real_engine_fetches_a_turn_with_an_image_from_another_node() {
    let [picture, _] = pictures();
    let (coordinator, mut laptop, mut rack) = (open_founder(), machine(&[QWEN]), machine(&[QWEN]));
    start_node(&coordinator, &mut laptop, "laptop");
    ask(&coordinator, &conversation(QWEN, &picture, 0));
    // A coordinator asks the rack before laptops.
    start_node(&coordinator, &mut rack, "rack");
    let next_turn = conversation(QWEN, &picture, 1);
    let fetched = ask(&coordinator, &next_turn);
    assert_eq!(fetched["pomona"][0]["node"], seen(&coordinator, "rack")["id"]);
    assert_reused(&fetched, "peer_tokens");
    assert_same_answer(&fetched, &ask_cold(&coordinator, "cold", &next_turn));
}

/// Streams a long answer about a picture, and calls `disturb` at its first text. Returns its log-probabilities, and the
/// node that ended it.
fn stream(coordinator: &Machine, disturb: impl FnOnce()) -> (Vec<Vec<f64>>, Value) {
    let mut body = chat(QWEN, &[question(&pictures()[0])]);
    body["max_tokens"] = LONG_ANSWER.into();
    body["ignore_eos"] = true.into();
    body["stream"] = true.into();
    body["stream_options"] = json!({ "include_usage": true });
    let url = format!("http://127.0.0.1:{}{CHAT}", coordinator.coordinator);
    let mut events = Events::new(open_stream(&agent(), &url, &body).unwrap());
    let (mut logprobs, mut last, mut disturb) = (Vec::new(), Value::Null, Some(disturb));
    while let Some(Event::Json(event)) = events.next_event().unwrap() {
        assert!(event["error"].is_null(), "{event}");
        if let Some(disturb) = disturb.take_if(|_| content(&event).is_some()) {
            disturb();
        }
        logprobs.extend(top_logprobs(&event));
        last = event;
    }
    assert_eq!(logprobs.len(), LONG_ANSWER, "{last}");
    assert!(last["usage"]["unseen_images"].is_null(), "{last}");
    (logprobs, last["pomona"][0]["node"].take())
}

#[test]
fn real_engine_continues_an_answer_about_an_image_when_its_node_dies() {
    let coordinator = open_founder();
    let [_laptop, mut rack] = ["laptop", "rack"].map(|role| {
        let mut node = machine(&[QWEN]);
        // An answer that repeats itself would end many times sooner.
        node.set("POMONA_SPECULATION", "false");
        start_node(&coordinator, &mut node, role);
        node
    });
    let (undisturbed, node) = stream(&coordinator, || ());
    assert_eq!(node, seen(&coordinator, "rack")["id"]);
    let (continued, node) = stream(&coordinator, || rack.kill());
    assert_eq!(node, seen(&coordinator, "laptop")["id"]);
    assert_same_logprobs(&continued.concat(), &undisturbed.concat());
}
