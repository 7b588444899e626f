//! Macs without keys share no cache, and a laptop's disk keeps no colleague's conversation.

use pomona_tests::{Machine, SOON, eventually, post_to};
use serde_json::{Value, json};

use super::{admit, office};
use crate::disk_cache::long_prompt;
use crate::families::{RANDOM_MODEL, with_random_model};

/// The counts of an answer.
fn ask(from: &Machine, prompt: &str) -> Value {
    let body = json!({ "model": RANDOM_MODEL, "prompt": prompt, "temperature": 0, "max_tokens": 2 });
    let mut answer = (0, Value::Null);
    eventually("it is answered", SOON, || {
        answer = post_to(from.node, "/v1/completions", &body);
        answer.0 == 200
    });
    answer.1["pomona"][0].take()
}

/// Returns the tokens that a restarted host has on its disk: of its own prompt, and of a colleague's for that colleague.
fn tokens_on_disk(role: &str) -> [u64; 2] {
    let office = office();
    let mut host = with_random_model();
    host.set("POMONA_DISK_CACHE_MIN_FREE_MIB", "0");
    host.set("POMONA_ENGINE_DEVICE", "cpu");
    let mut host = admit(host, &office, ("host", role), "mlx");
    let asker = admit(Machine::empty(), &office, ("asker", "laptop"), "none");
    let (foreign, own) = (long_prompt("Row"), long_prompt("Fig"));

    ask(&asker, &foreign);
    assert!(ask(&asker, &foreign)["cached_tokens"].as_u64() > Some(4000));
    assert_eq!(ask(&host, &foreign[..600])["cached_tokens"], 0);
    ask(&host, &own);

    // A stop writes what is due.
    host.stop();
    host.start_node("mlx");
    assert_eq!(ask(&asker, &own[..1200])["cached_tokens"], 0);
    [ask(&host, &own), ask(&asker, &foreign)].map(|counts| counts["disk_tokens"].as_u64().unwrap_or(0))
}

#[test]
fn a_laptop_shares_no_cache_among_macs_and_saves_only_its_own() {
    let [own, foreign] = tokens_on_disk("laptop");
    assert!(own > 0 && foreign == 0, "{own} {foreign}");
}

#[test]
fn the_rack_saves_each_macs_cache_apart() {
    let [own, foreign] = tokens_on_disk("rack");
    assert!(own > 0 && foreign > 0, "{own} {foreign}");
}
