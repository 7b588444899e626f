//! Rack nodes prefill one prompt together: real engines, on tiny models with random weights.

mod faults;
mod rack;

use pomona_tests::{SOON, eventually, get_from};
use serde_json::Value;

use self::rack::{Rack, WATTS, cached, complete};
use crate::coordinators::leads;

const STAGE_ENDED: &str = "stage ended";

/// Three nodes compute a third of the layers each, for the answer of one engine. A prefill computes `layers`.
fn assert_three_nodes_share(family: &str, layers: u64) {
    println!("{family}");
    let mut rack = Rack::start(family, 3, false);
    let shared = rack.share(1500);
    let prompt_tokens = shared.answer["usage"]["prompt_tokens"].as_u64().unwrap();
    let stages = rack.stages_since(&shared.before);
    assert_eq!(stages.last(), Some(&rack.node_of(&shared.answer)));
    let mut next_layer = 0;
    for node in stages {
        let logged = |field: &str| rack.logged_since(&shared.before, node, STAGE_ENDED, field);
        eventually("the stage has ended", SOON, || logged("tokens").is_some());
        let [tokens, first, end] = ["tokens", "first_layer", "end_layer"].map(|field| logged(field).unwrap());
        // The answer computes the last token itself.
        assert_eq!((tokens, first), (prompt_tokens - 1, next_layer));
        let third = layers / 3..=layers.div_ceil(3);
        assert!(third.contains(&(end - first)), "{first}..{end} of {layers}");
        next_layer = end;
    }
    assert_eq!(next_layer, layers);
    assert_energy_covers_all_stages(&rack);
    rack.assert_as_one_engine(&shared.prompt, &shared.answer, None);
    let (_, metrics) = get_from(rack.coordinator.coordinator, "/metrics");
    let started = metrics.lines().find_map(|line| line.strip_prefix("pomona_shared_prefills_total "));
    assert!(started.is_some_and(|count| count != "0"), "{metrics}");
}

/// A stage without a reading would leave the sum unknown.
fn assert_energy_covers_all_stages(rack: &Rack) {
    let folder = rack.coordinator.path("coordinator/usage");
    let mut last = None;
    eventually("the answer is recorded", SOON, || {
        last = pomona_journal::lines(&folder).ok().and_then(|mut lines| lines.pop());
        last.is_some()
    });
    let record: Value = serde_json::from_str(&last.unwrap()).unwrap();
    let figure = |name: &str| record["answers"][0][name].as_f64().unwrap_or(f64::NAN);
    let of_three_machines = 3.0 * WATTS * record["took_ms"].as_f64().unwrap() / 1e3;
    assert!(figure("joules") > 0.0 && figure("joules") <= of_three_machines, "{record}");
}

#[test]
fn real_engines_share_the_prefill_of_a_recurrent_model() {
    assert_three_nodes_share("qwen3_5", 4);
}

#[test]
fn real_engines_share_the_prefill_of_a_model_with_windows_and_shared_kv() {
    assert_three_nodes_share("gemma4_small", 4);
}

#[test]
#[ignore = "starts a cluster for each family: `cargo xtask test rack`"]
fn long_real_engines_share_the_prefill_of_every_family() {
    for (family, layers) in [
        ("llama3", 3),
        ("qwen2", 3),
        ("qwen3", 3),
        ("qwen3_moe", 3),
        ("qwen3_5_moe_q4", 4),
        ("qwen3_next_q4", 4),
        ("gemma3", 4),
        ("gemma4_q4", 4),
        ("gemma4_moe_q4", 4),
        ("gpt_oss_mxfp4", 3),
        ("glm4_moe_q4", 3),
        ("minimax_q4", 3),
        ("ministral3_q4", 3),
        ("lfm2_q4", 4),
        ("muse_glimmer_q4", 3),
        ("laguna_q4", 3),
        ("flint_q4", 3),
        ("lfm2_moe_q4", 3),
        ("ling3_q4", 3),
        ("nemotron_q4", 5),
        ("qwen4_moe_q4", 6),
    ] {
        assert_three_nodes_share(family, layers);
    }
}

#[test]
fn real_engines_start_no_stage_for_a_turn_that_a_disk_holds() {
    let mut rack = Rack::start("llama3", 2, true);
    // Plain completions are stored from 4,096 tokens.
    let first = rack.share(4200);
    let holder = rack.node_of(&first.answer);
    eventually("the turn is written", SOON, || {
        rack.nodes[holder].json(&["cache"])["files"].as_u64() >= Some(8)
    });
    rack.nodes[holder].stop();
    rack.coordinator.stop();
    rack.coordinator.start_coordinator();
    eventually("the coordinator leads", SOON, || leads(&rack.coordinator));
    rack.nodes[holder].start_node("mlx");

    // The new coordinator does share a prompt that no disk holds.
    rack.share(1100);
    rack.wait_until_idle();
    let before = rack.mark();
    let next = complete(rack.coordinator.coordinator, &format!("{}Which row is first?", first.prompt));
    assert!(cached(&next) >= 7 * 512, "{next}");
    let stages = rack.stages_since(&before);
    assert!(stages.is_empty(), "{stages:?}");
}
