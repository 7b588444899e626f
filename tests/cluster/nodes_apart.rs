//! Nodes that do not reach each other, as on a network for guests, and both reach the coordinator:
//! weights come through it. Then one direction of a node's way is cut, as a broken switch does.

use std::time::Instant;

use pomona_tests::lan::Lan;
use pomona_tests::udp_relay::UdpRelay;
use pomona_tests::{MODEL, Machine, eventually};
use serde_json::{Value, json};

use crate::former::{SOON, holders, join, lead};
use crate::{Scale, keep};

const OTHER_MODEL: &str = "other";
const COORDINATOR: &str = "10.77.0.10";
const FIRST_NODE: &str = "10.77.0.11";

pub(crate) fn run(scale: Scale) -> Value {
    let lan = Lan::new();
    let mut figures = apart(lan, scale);
    let lan = Lan::new();
    figures["weights_between_neighbours_s"] = json!(neighbours(lan));
    keep("nodes_apart", &json!({ "figures": figures }));
    figures
}

fn apart(mut lan: Lan, scale: Scale) -> Value {
    let hosts = [COORDINATOR, FIRST_NODE, "10.77.0.12"].map(|address| lan.host(address));
    let [mut coordinator, mut first, mut second] = hosts.each_ref().map(|host| Machine::on_lan(host));
    lan.isolate(1);
    lan.isolate(2);
    lead(&mut coordinator);
    // Each has what the other one lacks, so both want and give at once.
    first.pull_model();
    second.pull_model_as(OTHER_MODEL);
    for node in [&mut first, &mut second] {
        join(&coordinator, node, "rack", None);
        node.start_node("echo");
    }
    eventually("each has its model", SOON, || {
        holders(&coordinator, MODEL) == 1 && holders(&coordinator, OTHER_MODEL) == 1
    });
    let began = Instant::now();
    for model in [MODEL, OTHER_MODEL] {
        let wanted = coordinator.pomona(&["model", "place", model, "--replicas", "2"]);
        assert!(wanted.0, "{}", wanted.2);
    }
    wait_for_copies("both have both", [&first, &second], || {
        holders(&coordinator, MODEL) == 2 && holders(&coordinator, OTHER_MODEL) == 2
    });
    let brought_s = began.elapsed().as_secs_f64();
    assert!(second.log().contains("relaying weights through a coordinator"), "{}", second.log());
    let cuts =
        [("from_the_node", hosts[1].as_str(), COORDINATOR), ("to_the_node", hosts[0].as_str(), FIRST_NODE)]
            .map(|(which, at, to)| (which, cut(&lan, &coordinator, (at, to), scale)));
    json!({ "weights_s": brought_s, "one_way_cuts": serde_json::Map::from_iter(
        cuts.map(|(which, figures)| (which.to_owned(), figures)),
    ) })
}

/// Two nodes behind the same NAT: the coordinator sees both at one address, where neither is reached.
/// They have seen each other on their LAN, and connect directly.
fn neighbours(mut lan: Lan) -> f64 {
    let hosts = [COORDINATOR, FIRST_NODE, "10.77.0.12", "10.77.0.13"].map(|address| lan.host(address));
    let [mut coordinator, mut first, mut second] = [0, 2, 3].map(|host: usize| Machine::on_lan(&hosts[host]));
    for node in &hosts[2..] {
        lan.cut(node, COORDINATOR, true);
    }
    let nat = format!("{FIRST_NODE}:7799");
    let _relay = UdpRelay::start(&hosts[1], &nat, &format!("{COORDINATOR}:7712"));
    lead(&mut coordinator);
    first.pull_model();
    for node in [&mut first, &mut second] {
        join(&coordinator, node, "rented", Some(&nat));
        node.start_node("echo");
    }
    let wanted = coordinator.pomona(&["model", "place", MODEL, "--replicas", "2"]);
    assert!(wanted.0, "{}", wanted.2);
    eventually("one replica is there", SOON, || holders(&coordinator, MODEL) >= 1);
    let began = Instant::now();
    wait_for_copies("both replicas are there", [&first, &second], || holders(&coordinator, MODEL) == 2);
    assert!(!second.log().contains("relaying weights through a coordinator"), "{}", second.log());
    began.elapsed().as_secs_f64()
}

/// Waits for as long as the nodes' copies advance: a busy machine relays a model in minutes.
fn wait_for_copies(what: &str, nodes: [&Machine; 2], mut is_done: impl FnMut() -> bool) {
    let copied_bytes = || -> u64 { nodes.iter().filter_map(|node| most_copied_bytes(&node.log())).sum() };
    while !is_done() {
        let before = copied_bytes();
        eventually(what, SOON, || is_done() || copied_bytes() > before);
    }
}

fn most_copied_bytes(log: &str) -> Option<u64> {
    let progress = log.lines().filter(|line| line.contains("model copy progress"));
    progress.filter_map(|line| line.split_once(" done=")?.1.split(' ').next()?.parse().ok()).max()
}

/// What one host sends to the other is lost for a while: the node is missed, and the other one answers.
fn cut(lan: &Lan, coordinator: &Machine, (at, to): (&str, &str), scale: Scale) -> Value {
    let began = Instant::now();
    lan.cut(at, to, true);
    eventually("the node is missed", SOON, || holders(coordinator, MODEL) == 1);
    let missed_s = began.elapsed().as_secs_f64();
    let answers = (0..5).filter(|_| coordinator.pomona(&["chat", "--max-tokens=4", "Hello"]).0).count();
    assert_eq!(answers, 5, "the other node answers");
    let began = Instant::now();
    lan.cut(at, to, false);
    eventually("the node is back", SOON, || holders(coordinator, MODEL) == 2);
    let back_s = began.elapsed().as_secs_f64();
    // Silence of 2.5 s ends a session; the rest is the test's own pace.
    assert!(missed_s <= scale.time_limit(3.5), "{missed_s}");
    json!({ "missed_s": missed_s, "back_s": back_s })
}
