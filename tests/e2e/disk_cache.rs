//! The disk cache with the real engine, on a tiny model with random weights.

use std::fs;

use pomona_store::blocks;
use pomona_tests::{Machine, SOON, agent, eventually, get_from, post_to, send};
use serde_json::{Value, json};

use crate::coordinators::founder;
use crate::families::{RANDOM_MODEL, with_random_model};

const BLOCK_TOKENS: u64 = 512;
/// Full blocks of the first prompt.
const BLOCKS: u64 = 9;
/// Differences of f32 between prefills in other chunks stay far below this.
const LOGPROB_TOLERANCE: f64 = 1e-3;

/// Returns a new key once the endpoint accepts it.
pub(crate) fn create_key(machine: &Machine, name: &str) -> String {
    let created = machine.json(&["key", "create", name]);
    let key = created["key"].as_str().unwrap().to_owned();
    let url = format!("http://127.0.0.1:{}/v1/models", machine.coordinator);
    eventually("the endpoint knows the key", SOON, || {
        agent().get(&url).header("x-api-key", &key).call().unwrap().status() == 200
    });
    key
}

pub(crate) fn complete(machine: &Machine, key: &str, prompt: &str) -> Value {
    let body =
        json!({ "model": RANDOM_MODEL, "prompt": prompt, "temperature": 0, "max_tokens": 8, "logprobs": 1 });
    let request = agent().post(format!("http://127.0.0.1:{}/v1/completions", machine.coordinator));
    let request = request.header("authorization", &format!("Bearer {key}"));
    let mut response = request.send_json(&body).unwrap();
    let answer: Value = response.body_mut().read_json().unwrap();
    assert_eq!(response.status(), 200, "{answer}");
    answer
}

/// Random weights may write the same text after any prompt, but not with the same probabilities.
pub(crate) fn assert_same_answer(restored: &Value, cold: &Value) {
    assert_eq!(restored["choices"][0]["text"], cold["choices"][0]["text"]);
    let [restored, cold] = [restored, cold].map(|answer| -> Vec<f64> {
        serde_json::from_value(answer["choices"][0]["logprobs"]["token_logprobs"].clone()).unwrap()
    });
    assert_same_logprobs(&restored, &cold);
}

pub(crate) fn assert_same_logprobs(restored: &[f64], cold: &[f64]) {
    assert!(!cold.is_empty() && restored.len() == cold.len());
    for (position, (restored, cold)) in restored.iter().zip(cold).enumerate() {
        assert!((restored - cold).abs() < LOGPROB_TOLERANCE, "token {position}: {restored}, not {cold}");
    }
}

/// 5,100 tokens for a subject of three letters: a token is a byte.
pub(crate) fn long_prompt(subject: &str) -> String {
    (100..400).map(|row| format!("{subject} {row} is ripe. ")).collect()
}

#[test]
fn real_engine_restores_a_turn_for_its_key_until_it_is_deleted() {
    let mut machine = with_random_model();
    machine.set("POMONA_DISK_CACHE_MIN_FREE_MIB", "0");
    machine.set("POMONA_ENGINE_DEVICE", "cpu");
    machine.start_up("mlx");
    eventually("the model answers", SOON, || machine.owners_get("/v1/ready").0 == 200);
    let [other, owner] = ["other", "owner"].map(|name| create_key(&machine, name));
    let files = || machine.json(&["cache"])["files"].as_u64().unwrap();
    assert_eq!(files(), 0);

    // Plain completions are stored from 4,096 tokens.
    let first = long_prompt("Row");
    // The engine may hear of the key later than the endpoint.
    eventually("the turn is written", SOON, || {
        complete(&machine, &owner, &first);
        files() >= BLOCKS
    });
    send("KILL", machine.engine_pid());

    let next = format!("{first}Which row is first?");
    let cold = complete(&machine, &other, &next);
    assert_eq!(cold["usage"]["prompt_tokens_details"]["cached_tokens"], 0, "{cold}");
    let restored = complete(&machine, &owner, &next);
    let from_disk = &restored["pomona"][0]["disk_tokens"];
    // The kill may have cut the last write.
    assert!(from_disk.as_u64() >= Some((BLOCKS - 1) * BLOCK_TOKENS), "{restored}");
    assert_eq!(&restored["usage"]["prompt_tokens_details"]["cached_tokens"], from_disk);
    assert_same_answer(&restored, &cold);

    let keys_on_disk = || blocks::scopes(&machine.path("node/kv-cache")).unwrap().len();
    eventually("both keys have blocks", SOON, || keys_on_disk() == 2);
    machine.json(&["key", "revoke", "owner"]);
    eventually("the revoked key's blocks are gone", SOON, || keys_on_disk() == 1);
    // No write is in progress once the engine has stopped.
    machine.stop();
    assert!(machine.json(&["cache", "clear"])["files"].as_u64() > Some(0));
    assert_eq!(machine.json(&["cache"])["files"], 0);
}

#[test]
fn a_one_off_chat_is_not_written_and_a_pause_of_writes_is_named() {
    let mut machine = with_random_model();
    machine.set("POMONA_DISK_CACHE_MIN_FREE_MIB", "0");
    machine.configure("[disk_cache]\ndaily_write_mib = 4\n");
    machine.set("POMONA_ENGINE_DEVICE", "cpu");
    machine.start_up("mlx");
    eventually("the model answers", SOON, || machine.owners_get("/v1/ready").0 == 200);
    let chat = |texts: &[&str]| {
        let roles = ["user", "assistant"].into_iter().cycle();
        let messages: Vec<_> =
            roles.zip(texts).map(|(role, text)| json!({ "role": role, "content": text })).collect();
        let body = json!({ "model": RANDOM_MODEL, "messages": messages, "max_tokens": 2 });
        let (status, answer) = post_to(machine.coordinator, "/v1/chat/completions", &body);
        assert_eq!(status, 200, "{answer}");
        answer["pomona"][0]["disk_tokens"].as_u64().unwrap_or(0)
    };
    let cache = || machine.json(&["cache"]);

    let (document, continued) =
        (long_prompt("Doc")[..3000].to_owned(), long_prompt("Row")[..1100].to_owned());
    eventually("a continued chat is written", SOON, || {
        chat(&[&document]);
        chat(&[&continued, "Yes.", "Which?"]);
        cache()["files"].as_u64() >= Some(2)
    });
    assert!(cache()["writes_paused"].is_null());
    send("KILL", machine.engine_pid());
    assert_eq!(chat(&[&document]), 0);

    let mut subjects = (100..999).map(|number| long_prompt(&number.to_string()));
    eventually("long first turns use up the day's writes", SOON, || {
        chat(&[&subjects.next().unwrap()]);
        cache()["writes_paused"] == "daily_limit"
    });
}

#[test]
fn only_a_revoked_node_erases_its_cached_conversations() {
    let mut coordinator = founder();
    let mut mini = with_random_model();
    mini.set("POMONA_DISK_CACHE_MIN_FREE_MIB", "0");
    mini.set("POMONA_ENGINE_DEVICE", "cpu");
    mini.join(&coordinator, &["token", "create", "--name", "mini", "--role", "rack"]);
    mini.start_node("mlx");
    eventually("the model answers", SOON, || get_from(coordinator.coordinator, "/v1/ready").0 == 200);

    let key = create_key(&coordinator, "colleague");
    let files = || mini.json(&["cache"])["files"].as_u64().unwrap();
    // The engine may hear of the key later than the endpoint.
    eventually("the turn is written", SOON, || {
        complete(&coordinator, &key, &long_prompt("Row"));
        files() >= BLOCKS
    });
    let secret_file = mini.path("node/kv-cache.key");
    let secret = fs::read(&secret_file).unwrap();

    // A new session shows that the node has handled the loss of the former one.
    coordinator.kill();
    coordinator.start_coordinator();
    eventually("the mini is back", SOON, || coordinator.pomona(&["status"]).1.contains("1 of 1 connected"));
    assert!(files() >= BLOCKS, "a lost connection has erased blocks");
    assert_eq!(fs::read(&secret_file).unwrap(), secret);

    eventually("the node is removed", SOON, || coordinator.pomona(&["node", "remove", "mini", "--yes"]).0);
    eventually("the secret and the blocks are erased", SOON, || {
        !secret_file.exists() && blocks::scopes(&mini.path("node/kv-cache")).is_ok_and(|keys| keys.is_empty())
    });
    assert_eq!(mini.json(&["model", "list"])[0]["name"], RANDOM_MODEL);
}
