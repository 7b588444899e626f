//! A coordinator finds the KV of conversations that it does not know: real engines, on a tiny model with random weights.

use pomona_tests::batches::{Client, create_key};
use pomona_tests::{Machine, SOON, eventually};
use serde_json::{Value, json};

use crate::coordinators::{founder, leads};
use crate::disk_cache::{assert_same_answer, long_prompt};
use crate::families::{RANDOM_MODEL, with_random_model};
use crate::sleep::seen;

const NAMES: [&str; 2] = ["one", "two"];

/// With a key, since Macs without one share no cache.
fn complete((port, key): (u16, &str), prompt: &str) -> Value {
    let body =
        json!({ "model": RANDOM_MODEL, "prompt": prompt, "temperature": 0, "max_tokens": 8, "logprobs": 1 });
    let client = Client { port, key };
    client.wait_ready();
    client.ok("POST", "/v1/completions", &body)
}

fn wait_for_replicas(coordinator: &Machine) {
    eventually("both nodes have loaded the model", SOON, || {
        let has_it =
            |name: &&str| seen(coordinator, name)["report"]["engine"]["models"][RANDOM_MODEL].is_object();
        leads(coordinator) && NAMES.iter().all(has_it)
    });
}

#[track_caller]
fn assert_cached(answer: &Value) {
    let count = |field: &str| answer["pomona"][0][field].as_u64().unwrap_or(0);
    let (cached, prompt) = (count("cached_tokens"), answer["usage"]["prompt_tokens"].as_u64().unwrap());
    assert!(cached * 10 >= prompt * 9, "{cached} of {prompt}: {answer}");
}

#[test]
fn real_engine_kv_is_found_after_a_coordinators_restart_whoever_holds_it() {
    let mut coordinator = founder();
    let nodes = NAMES.map(|name| {
        let mut node = with_random_model();
        node.set("POMONA_ENGINE_DEVICE", "cpu");
        // Without standby copies, only the holder has a conversation.
        node.set("POMONA_DISK_CACHE_MIB", "0");
        node.join(&coordinator, &["token", "create", "--role", "rack", "--name", name]);
        node.start_node("mlx");
        node
    });
    wait_for_replicas(&coordinator);

    let key = &create_key(&coordinator, "agent", &[]);
    // One beginning gives them one rendezvous order, so one of the two holders is not its first.
    let system = "Be brief. ".repeat(110);
    let firsts = ["Row", "Fig"].map(|subject| format!("{system}{}", &long_prompt(subject)[..2000]));
    let mut uncached = Vec::new();
    for (node, first) in nodes.iter().zip(&firsts) {
        let answer = complete((node.node, key), first);
        assert_eq!(answer["pomona"][0]["node"], node.node_id().trim(), "{answer}");
        uncached.push(answer);
    }
    let known = format!("{system}{}", &long_prompt("Nut")[..2000]);
    complete((coordinator.coordinator, key), &known);

    coordinator.kill();
    coordinator.start_coordinator();
    wait_for_replicas(&coordinator);

    assert_cached(&complete((coordinator.coordinator, key), &format!("{known}Which is first?")));
    // The coordinator now knows a holder of the system prompt, which must not hide the others.
    for (first, uncached) in firsts.iter().zip(&uncached) {
        let again = complete((coordinator.coordinator, key), first);
        assert_cached(&again);
        assert_same_answer(&again, uncached);
    }
}
