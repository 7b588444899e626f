//! Requests in both directions between today's program and a released one.

use std::path::Path;

use pomona_tests::{MODEL, Machine, eventually, greedy, post_to, programs};
use serde_json::Value;

use crate::former::{SOON, holders, join, lead};

/// A laptop without a model asks a rack node through a coordinator. Each of the two hops goes from old to new in one
/// round, and from new to old in the other. Returns the number of answers.
pub(crate) fn ask_both_ways(released: &Path) -> usize {
    let mut answers = ask_through(released, &programs(), released);
    answers.extend(ask_through(&programs(), released, released));
    assert!(answers.iter().all(|answer| *answer == answers[0]), "{answers:?}");
    answers.len()
}

fn ask_through(coordinator_programs: &Path, node_programs: &Path, released: &Path) -> Vec<Value> {
    let [mut coordinator, mut laptop, mut rack] = [(); 3].map(|()| Machine::empty());
    for machine in [&mut coordinator, &mut laptop, &mut rack] {
        machine.install(released.to_owned());
    }
    lead(&mut coordinator);
    rack.pull_model();
    join(&coordinator, &rack, "rack", Some(&coordinator.quic()));
    join(&coordinator, &laptop, "laptop", Some(&coordinator.quic()));
    coordinator.stop();
    coordinator.install(coordinator_programs.to_owned());
    lead(&mut coordinator);
    for (node, engine) in [(&mut rack, "echo"), (&mut laptop, "none")] {
        node.install(node_programs.to_owned());
        node.start_node(engine);
    }
    eventually("the rack has the model", SOON, || holders(&coordinator, MODEL) == 1);
    eventually("the laptop lists it", SOON, || {
        pomona_tests::get_from(laptop.node, "/v1/models").1.contains(MODEL)
    });
    let mut answers = Vec::new();
    for port in [laptop.node, coordinator.coordinator] {
        for tier in ["default", "flex"] {
            let mut body = greedy("Hi", 8);
            body["service_tier"] = tier.into();
            let (status, answer) = post_to(port, "/v1/chat/completions", &body);
            assert_eq!(status, 200, "{answer}");
            assert_eq!(answer["usage"]["completion_tokens"], 8);
            answers.push(answer["choices"][0]["message"]["content"].clone());
        }
    }
    answers
}
