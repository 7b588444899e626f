//! Among machines of one kind, the earliest finish wins.

use pomona_tests::{MODEL, Machine, SOON, eventually, greedy, post_to};

use crate::coordinators::founder;
use crate::placement::holders;
use crate::sleep::seen;

const NAMES: [&str; 2] = ["one", "two"];

/// Asks ten different questions, one at a time, and counts those that `node` answers.
fn answers_of(node: &Machine, coordinator: &Machine) -> usize {
    let is_answered_there = |number: &u32| {
        let body = greedy(&format!("Question {number}"), 4);
        let (status, answer) = post_to(coordinator.coordinator, "/v1/chat/completions", &body);
        assert_eq!(status, 200, "{answer}");
        answer["pomona"][0]["node"] == node.node_id().trim()
    };
    (0..10).filter(is_answered_there).count()
}

#[test]
fn sequential_answers_go_to_the_faster_node_in_both_orders_of_ids() {
    let coordinator = founder();
    let mut nodes = NAMES.map(|name| {
        let node = Machine::empty();
        node.pull_model();
        node.join(&coordinator, &["token", "create", "--role", "rack", "--name", name]);
        node
    });
    for _ in 0..2 {
        let [fast, slow] = &mut nodes;
        fast.start_node("echo:10");
        slow.start_node("echo:80");
        eventually("the model is placed", SOON, || {
            coordinator.pomona(&["model", "place", MODEL, "--replicas", "2"]).0
        });
        eventually("both hold it", SOON, || {
            let holders = holders(&coordinator);
            holders.len() == 2 && holders.iter().all(|(_, loaded)| *loaded)
        });
        eventually("both speeds are known", SOON, || {
            let speed = |name| seen(&coordinator, name)["model_speeds"][MODEL].clone();
            NAMES.map(speed).iter().all(|speed| speed["decode_ns_per_token"].is_u64())
        });
        let count = answers_of(fast, &coordinator);
        assert!(count >= 9, "{count} of 10");

        // The same identities come back with each other's speeds.
        fast.stop();
        slow.stop();
        eventually("both have left", SOON, || holders(&coordinator).iter().all(|(_, loaded)| !*loaded));
        nodes.reverse();
    }
}
