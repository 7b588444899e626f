//! KV follows a conversation to another node: real engines, on a tiny model with random weights.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use pomona_tests::{
    Machine, SOON, eventually, greedy, hold_request, send, stream_counting_start, stream_from,
};
use serde_json::{Value, json};

use crate::coordinators::founder;
use crate::disk_cache::{assert_same_answer, assert_same_logprobs, complete, create_key, long_prompt};
use crate::families::{RANDOM_MODEL, serve, with_random_model};
use crate::sleep::seen;

/// Many times the steps that a source makes during a move.
const ANSWER_TOKENS: u32 = 4000;

fn machine() -> Machine {
    let mut machine = with_random_model();
    machine.set("POMONA_ENGINE_DEVICE", "cpu");
    // Greedy answers repeat themselves, and would end many times sooner.
    machine.set("POMONA_SPECULATION", "false");
    machine.set("POMONA_LOOP_GUARD", "false");
    machine
}

/// Starts a node that is named after its role.
fn start_node(coordinator: &Machine, role: &str) -> Machine {
    let mut node = machine();
    node.join(coordinator, &["token", "create", "--role", role, "--name", role]);
    node.start_node("mlx");
    eventually("the node has loaded the model", SOON, || {
        seen(coordinator, role)["report"]["engine"]["models"][RANDOM_MODEL].is_object()
    });
    node
}

fn count(accounting: &Value, field: &str) -> u64 {
    accounting[0][field].as_u64().unwrap_or(0)
}

#[test]
fn real_engine_answer_leaves_a_drained_node_with_its_kv() {
    let mut body = greedy(&long_prompt("Row"), ANSWER_TOKENS);
    body["model"] = RANDOM_MODEL.into();
    body["logprobs"] = true.into();
    body["stream"] = true.into();
    body["stream_options"] = json!({ "include_usage": true });
    let started = AtomicUsize::new(0);
    let coordinator = founder();
    let (undisturbed, laptop, _rack) = std::thread::scope(|scope| {
        let undisturbed = scope.spawn(|| {
            let mut alone = machine();
            serve(&mut alone, "mlx", &[RANDOM_MODEL]);
            stream_from(alone.node, &body)
        });
        let [laptop, rack] = ["laptop", "rack"].map(|role| start_node(&coordinator, role));
        (undisturbed.join().unwrap(), laptop, rack)
    });

    let (engine, port) = (laptop.engine_pid(), laptop.node);
    // A node whose last report shows no answer is drained at once.
    let mut endless = greedy("Fig", 60_000);
    endless["model"] = RANDOM_MODEL.into();
    let earlier = hold_request(port, endless);
    eventually("the laptop reports an answer", SOON, || {
        seen(&coordinator, "laptop")["report"]["engine"]["classes"]["interactive"]["running"] == 1
    });
    let moved = std::thread::scope(|scope| {
        let client = scope.spawn(|| stream_counting_start(port, &body, &started));
        eventually("the answer runs", SOON, || started.load(Ordering::Relaxed) == 1);
        drop(earlier);
        // The answer must not end during a slow command.
        send("STOP", engine);
        let (is_drained, _, errors) = coordinator.pomona(&["node", "drain", "laptop"]);
        send("CONT", engine);
        assert!(is_drained, "{errors}");
        client.join().unwrap()
    });

    let accounting = &moved.accounting;
    assert!(moved.done && moved.error.is_none(), "{:?}", moved.error);
    assert_eq!(accounting[0]["node"], seen(&coordinator, "rack")["id"], "{accounting}");
    assert!(count(accounting, "peer_tokens") > 0, "{accounting}");
    assert_eq!(moved.usage["completion_tokens"], ANSWER_TOKENS);
    assert_eq!(moved.text, undisturbed.text);
    assert_same_logprobs(&moved.logprobs, &undisturbed.logprobs);
}

#[test]
fn real_engine_fetches_a_next_turn_only_for_its_key_and_from_a_live_node() {
    let coordinator = founder();
    let mut laptop = start_node(&coordinator, "laptop");
    let [other, owner] = ["other", "owner"].map(|name| create_key(&coordinator, name));
    let (first, second) = (long_prompt("Row"), long_prompt("Fig"));
    complete(&coordinator, &owner, &first);
    let second_at_laptop = complete(&coordinator, &owner, &second);

    // A coordinator asks the rack before laptops.
    let _rack = start_node(&coordinator, "rack");
    let rack_id = seen(&coordinator, "rack")["id"].clone();
    let at_rack = |key: &str, prompt: &str| {
        let answer = complete(&coordinator, key, prompt);
        assert_eq!(answer["pomona"][0]["node"], rack_id, "{answer}");
        answer
    };
    let next = format!("{first}Which row is first?");
    let cold = at_rack(&other, &next);
    assert_eq!(count(&cold["pomona"], "cached_tokens"), 0, "{cold}");
    let fetched = at_rack(&owner, &next);
    assert!(count(&fetched["pomona"], "peer_tokens") > 0, "{fetched}");
    assert_same_answer(&fetched, &cold);

    // The coordinator still names the laptop as the source, until it misses its reports.
    laptop.kill();
    let missed = at_rack(&owner, &second);
    assert_eq!(count(&missed["pomona"], "cached_tokens"), 0, "{missed}");
    assert_same_answer(&missed, &second_at_laptop);
}

#[test]
fn real_engine_fetches_a_next_turn_from_an_idle_mac_whose_lease_ends() {
    let coordinator = founder();
    let _rented = start_node(&coordinator, "rented");
    let (key, first) = (create_key(&coordinator, "agent"), long_prompt("Row"));
    complete(&coordinator, &key, &first);
    let _rack = start_node(&coordinator, "rack");
    eventually("the rented Mac reports its cache", SOON, || {
        seen(&coordinator, "rented")["capacity"]["engine"]["cached"].as_u64() > Some(0)
    });

    let lease = ["node", "lease", "rented", "--hours", "1", "--drain-minutes", "60"];
    let (is_set, _, errors) = coordinator.pomona(&lease);
    assert!(is_set, "{errors}");
    // The agent runs a tool, for several rounds of the planner.
    std::thread::sleep(Duration::from_secs(2));
    let next = complete(&coordinator, &key, &format!("{first}Which row is first?"));
    assert_eq!(next["pomona"][0]["node"], seen(&coordinator, "rack")["id"], "{next}");
    assert!(count(&next["pomona"], "peer_tokens") > 0, "{next}");
}
