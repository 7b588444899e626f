//! One tiny model of each further family, from the pull to a cached turn on another node.

use pomona_tests::batches::CHAT;
use pomona_tests::{Machine, SOON, eventually, post_to};

use super::{
    MADE, MIN_CACHED_SHARE, VERY_LONG, ask, ask_cached, kill_maker, share, start, start_rack, turn,
    wait_for_copies,
};
use crate::coordinators::open_founder;
use crate::families::serve;
use crate::tiny;

/// Folders of `node/engine/tests/tiny`.
const FAMILIES: [&str; 10] = [
    "granite_q4",
    "muse_glimmer_q4",
    "laguna_q4",
    "flint_q4",
    "lfm2_moe_q4",
    "glm4_moe_lite_q4",
    "bonsai2_q2",
    "ling3_q4",
    "nemotron_q4",
    "qwen4_moe_q4",
];

#[test]
fn real_engine_answers_with_each_further_family() {
    let mut machine = Machine::empty();
    machine.set("POMONA_ENGINE_DEVICE", "cpu");
    for family in FAMILIES {
        tiny::pull(&machine, family, family, |_| {});
    }
    serve(&mut machine, "mlx", &FAMILIES);
    for family in FAMILIES {
        let mut body = turn("Rule", 40, 0);
        body["model"] = family.into();
        let (status, answer) = post_to(machine.node, CHAT, &body);
        assert_eq!(status, 200, "{family}: {answer}");
        assert_eq!(answer["usage"]["completion_tokens"], 4, "{family}: {answer}");
    }
}

fn is_cached_after_a_move_and_a_restart(family: &str) {
    println!("{family}");
    let coordinator = open_founder();
    let port = coordinator.coordinator;
    let mut nodes = start_rack(&coordinator, family, &["one", "two"]);
    let first = ask(port, &turn("Rule", VERY_LONG, 0));
    wait_for_copies(&coordinator, &[MADE], 1);

    kill_maker(&first, &coordinator, &mut nodes);
    let moved = ask_cached(&coordinator, &turn("Rule", VERY_LONG, 1));
    assert!(share(&moved, "disk_tokens") >= MIN_CACHED_SHARE, "{moved}");

    nodes.retain(|node| node.has_made(&moved, &coordinator));
    kill_maker(&moved, &coordinator, &mut nodes);
    start(&coordinator, &mut nodes);
    // The coordinator may still show the report of the killed process.
    eventually("the node answers again", SOON, || post_to(port, CHAT, &turn("Fig", 40, 0)).0 == 200);
    let restored = ask_cached(&coordinator, &turn("Rule", VERY_LONG, 2));
    assert!(share(&restored, "disk_tokens") >= MIN_CACHED_SHARE, "{restored}");
}

#[test]
#[ignore = "starts a cluster for each family: `cargo xtask test families`"]
fn real_engines_of_further_families_are_cached_after_a_move_and_a_restart() {
    for family in FAMILIES {
        is_cached_after_a_move_and_a_restart(family);
    }
}

#[test]
fn real_engines_of_qwen4_are_cached_after_a_move_and_a_restart() {
    is_cached_after_a_move_and_a_restart("qwen4_moe_other");
}
