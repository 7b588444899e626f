//! Standby copies between real engines, on tiny models with random weights.

mod families;
mod long;

use pomona_tests::batches::{CHAT, Client};
use pomona_tests::{Machine, SOON, eventually, post_to};
use serde_json::{Value, json};

use crate::coordinators::{leads, open_founder};
use crate::disk_cache::{assert_same_logprobs, create_key};
use crate::sleep::seen;
use crate::tiny;

const MODEL: &str = "tiny";
const ATTENTION: &str = "qwen3";
const RECURRENT: &str = "qwen3_5";
const WINDOWED: &str = "gemma3";

/// Tokens of a conversation that is copied.
const LONG: usize = 2000;
/// Tokens of one whose states and windows are copied without an idle minute.
const VERY_LONG: usize = 4200;
const MIN_CACHED_SHARE: f64 = 0.9;

const MADE: &str = "made a standby copy";
const DEFERRED: &str = "deferred a standby copy";
const FAILED: &str = "failed to make a standby copy";

struct Node {
    name: &'static str,
    machine: Machine,
}

impl Node {
    fn joined(coordinator: &Machine, family: &str, name: &'static str, role: &str) -> Self {
        let machine = tiny::machine(MODEL, family, "cpu", |_| {});
        machine.join(coordinator, &["token", "create", "--role", role, "--name", name]);
        Self { name, machine }
    }

    fn has_made(&self, answer: &Value, coordinator: &Machine) -> bool {
        answer["pomona"][0]["node"] == seen(coordinator, self.name)["id"]
    }

    fn cache(&self, field: &str) -> u64 {
        self.machine.json(&["cache"])[field].as_u64().unwrap()
    }
}

fn start(coordinator: &Machine, nodes: &mut [Node]) {
    for node in &mut *nodes {
        node.machine.start_node("mlx");
    }
    wait_until_ready(coordinator, nodes);
}

fn wait_until_ready(coordinator: &Machine, nodes: &[Node]) {
    for node in nodes {
        eventually("the node has the model and a disk cache", SOON, || {
            let status = seen(coordinator, node.name);
            status["report"]["engine"]["models"][MODEL].is_object()
                && status["capacity"]["engine"]["contexts"][MODEL].is_number()
                && node.machine.path("node/kv-cache.key").exists()
        });
    }
}

fn start_rack(coordinator: &Machine, family: &str, names: &[&'static str]) -> Vec<Node> {
    let join = |name: &&'static str| Node::joined(coordinator, family, name, "rack");
    let mut nodes: Vec<Node> = names.iter().map(join).collect();
    start(coordinator, &mut nodes);
    nodes
}

/// An unmarked chat with a system prompt of `tokens`, after its first turn and so many more. A token is a letter.
fn turn(subject: &str, tokens: usize, earlier: usize) -> Value {
    let said = |role: &str, text: &str| json!({ "role": role, "content": text });
    let rules: String = (100..999).map(|nth| format!("{subject} {nth} holds. ")).collect();
    let mut messages = vec![said("system", &rules[..tokens]), said("user", "Begin.")];
    for _ in 0..=earlier {
        messages.extend([said("assistant", "Done."), said("user", "Go on.")]);
    }
    json!({
        "model": MODEL, "messages": messages, "temperature": 0, "max_tokens": 4, "ignore_eos": true, "logprobs": true,
    })
}

fn ask(port: u16, body: &Value) -> Value {
    let (status, answer) = post_to(port, CHAT, body);
    assert_eq!(status, 200, "{answer}");
    answer
}

fn share(answer: &Value, field: &str) -> f64 {
    let count = |field: &str| answer["pomona"][0][field].as_f64().unwrap_or(0.0);
    count(field) / count("prompt_tokens")
}

/// Waits until the coordinator has logged so many lines of these kinds.
fn wait_for_copies(coordinator: &Machine, kinds: &[&str], count: usize) {
    eventually("the copy has ended", SOON, || {
        let log = coordinator.log();
        assert!(!log.contains(FAILED), "{log}");
        kinds.iter().map(|kind| log.matches(kind).count()).sum::<usize>() >= count
    });
}

fn kill_maker(answer: &Value, coordinator: &Machine, nodes: &mut [Node]) {
    let maker = nodes.iter_mut().find(|node| node.has_made(answer, coordinator));
    maker.expect("a node has answered").machine.kill();
}

/// Asks at the coordinator, and compares with the same request under a new key, whose caches are empty.
fn ask_cached(coordinator: &Machine, body: &Value) -> Value {
    ask_cached_at(coordinator, coordinator.coordinator, body)
}

fn ask_cached_at(coordinator: &Machine, endpoint: u16, body: &Value) -> Value {
    let name = format!("cold-{}", body["messages"].as_array().unwrap().len());
    let (port, key) = (coordinator.coordinator, &create_key(coordinator, &name));
    let cached = ask(endpoint, body);
    assert!(share(&cached, "cached_tokens") >= MIN_CACHED_SHARE, "{cached}");
    let cold = Client { port, key }.ok("POST", CHAT, body);
    assert_eq!(cold["pomona"][0]["cached_tokens"], 0, "{cold}");
    assert_eq!(cached["choices"][0]["message"], cold["choices"][0]["message"]);
    let logprobs = |answer: &Value| -> Vec<f64> {
        let tokens = answer["choices"][0]["logprobs"]["content"].as_array().unwrap();
        tokens.iter().map(|token| token["logprob"].as_f64().unwrap()).collect()
    };
    assert_same_logprobs(&logprobs(&cached), &logprobs(&cold));
    cached
}

fn survives_its_coordinator_and_its_node(family: &str, tokens: usize) {
    let mut coordinator = open_founder();
    let port = coordinator.coordinator;
    let mut nodes = start_rack(&coordinator, family, &["one", "two"]);
    let first = ask(port, &turn("Rule", tokens, 0));
    wait_for_copies(&coordinator, &[MADE], 1);
    let standby = nodes.iter().find(|node| !node.has_made(&first, &coordinator));
    assert!(standby.unwrap().cache("files") > 0);

    coordinator.kill();
    coordinator.start_coordinator();
    eventually("the coordinator leads again", SOON, || leads(&coordinator));
    wait_until_ready(&coordinator, &nodes);
    let second = ask(port, &turn("Rule", tokens, 1));
    assert!(share(&second, "cached_tokens") >= MIN_CACHED_SHARE, "{second}");
    wait_for_copies(&coordinator, &[MADE, DEFERRED], 2);

    kill_maker(&second, &coordinator, &mut nodes);
    let third = ask_cached(&coordinator, &turn("Rule", tokens, 2));
    // Whichever turn ran on the second node has found nothing but the copy there.
    let from_disk = [&second, &third].map(|answer| share(answer, "disk_tokens"));
    assert!(from_disk.iter().any(|share| *share >= MIN_CACHED_SHARE), "{second}\n{third}");
}

#[test]
fn real_engine_attention_survives_its_coordinator_and_its_node() {
    survives_its_coordinator_and_its_node(ATTENTION, LONG);
}

#[test]
fn real_engine_states_survive_their_coordinator_and_their_node() {
    survives_its_coordinator_and_its_node(RECURRENT, VERY_LONG);
}

#[test]
fn real_engine_windows_survive_their_coordinator_and_their_node() {
    survives_its_coordinator_and_its_node(WINDOWED, VERY_LONG);
}

#[test]
fn real_engine_copies_only_the_unmarked_turns_of_a_laptop_that_asks() {
    let coordinator = open_founder();
    let mut nodes = [("quiet", "laptop"), ("asking", "laptop"), ("rack", "rack")]
        .map(|(name, role)| Node::joined(&coordinator, ATTENTION, name, role));
    nodes[1].machine.set("POMONA_STANDBY_COPIES", "true");
    // On a busy host the rack may seem faster.
    nodes.iter_mut().for_each(|node| node.machine.set("POMONA_OFFLOAD", "false"));
    let private = coordinator.json(&["key", "create", "secret", "--private"]);
    start(&coordinator, &mut nodes);
    let [quiet, asking, rack] = &mut nodes;
    let (port, key) = (asking.machine.node, private["key"].as_str().unwrap());
    eventually("the laptop knows the key", SOON, || {
        Client { port, key }.call("GET", "/v1/models", &Value::Null).0 == 200
    });

    let unasked = ask(quiet.machine.node, &turn("Fig", LONG, 0));
    assert!(quiet.has_made(&unasked, &coordinator), "{unasked}");
    let mut marked = turn("Plum", LONG, 0);
    marked["service_tier"] = "priority".into();
    let mut one_off = turn("Lime", LONG, 0);
    one_off["messages"].as_array_mut().unwrap().truncate(2);
    let answers = [
        ask(port, &marked),
        ask(port, &one_off),
        Client { port, key }.ok("POST", CHAT, &turn("Pear", LONG, 0)),
        // Copies keep their order, so the others would be made before this one.
        ask(port, &turn("Rule", LONG, 0)),
    ];
    for answer in &answers {
        assert!(asking.has_made(answer, &coordinator), "{answer}");
    }
    wait_for_copies(&coordinator, &[MADE], 1);
    // Three blocks and a tail.
    let files = rack.cache("files");
    assert!((3..=4).contains(&files), "{files} files");
    eventually("the rack counts the copy", SOON, || rack.cache("copied_today_bytes") > 0);

    // Only this Mac's requests find its copy.
    asking.machine.kill();
    asking.machine.start_node("none");
    eventually("the rack answers for it", SOON, || {
        let (status, answer) = post_to(port, CHAT, &turn("Nut", 100, 0));
        status == 200 && rack.has_made(&answer, &coordinator)
    });
    let next = ask_cached_at(&coordinator, port, &turn("Rule", LONG, 1));
    assert!(share(&next, "disk_tokens") >= MIN_CACHED_SHARE, "{next}");
    let log = coordinator.log();
    assert_eq!(log.matches("a standby copy").count(), 1, "{log}");
}
