//! Faults of a whole cluster, with figures: real processes, killed, cut off and started anew.
//! A short form runs with all tests; `cargo xtask test cluster` runs everything in full. Its last
//! line is one JSON object; raw samples and histories lie in `target/cluster`.
//! The scenarios poll, so a measured wait may be up to 0.2 s too long.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::print_stdout, reason = "a test")]

mod batches;
mod crowd;
mod entry;
mod former;
mod gates;
mod key_limits;
mod kv_move;
mod lan_discovery;
mod leader_kills;
mod mdns_flood;
mod memory;
mod node_loss;
mod nodes_apart;
mod offload;
mod paths;
mod restore;
mod rolling_restart;
mod rough_links;
mod served_memory;
mod slowed;
mod swap;
mod tail;
mod unload;
mod update;
mod uplink;

use std::process::ExitCode;
use std::sync::{Arc, Mutex};

use libtest_mimic::{Arguments, Trial};
use pomona_common::quantile::quantile;
use pomona_tests::{ignored, is_full_run, mdns_forger, udp_relay};
use serde_json::{Map, Value, json};

/// How much of a scenario is run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scale {
    Short,
    Full,
}

impl Scale {
    fn pick(self, short: usize, full: usize) -> usize {
        match self {
            Scale::Short => short,
            Scale::Full => full,
        }
    }

    /// Bound in seconds of a time that the product's timers decide. A full run measures, and holds it to `limit_s`; a
    /// short one shares any machine with other work, and only notices a timer that is missing or far too long.
    fn time_limit(self, limit_s: f64) -> f64 {
        match self {
            Scale::Short => limit_s + 30.0,
            Scale::Full => limit_s,
        }
    }
}

/// Asserts, and returns its figures.
type Scenario = fn(Scale) -> Value;

const SCENARIOS: &[(&str, Scenario)] = &[
    ("leader_kills", leader_kills::run),
    ("node_loss", node_loss::run),
    ("entry", entry::run),
    ("restore", restore::run),
    ("crowd", crowd::run),
    ("rolling_restart", rolling_restart::run),
];

const NAMESPACES: &str = "needs network namespaces";
const CGROUP: &str = "needs a memory cgroup";
const LONG: &str = "takes minutes";

/// Each with the reason that `#[ignore]` would have.
const IGNORED_SCENARIOS: &[(&str, Scenario, &str)] = &[
    ("lan_discovery", lan_discovery::run, NAMESPACES),
    ("nodes_apart", nodes_apart::run, NAMESPACES),
    ("paths", paths::run, NAMESPACES),
    ("mdns_flood", mdns_flood::run, NAMESPACES),
    ("rough_links", rough_links::run, NAMESPACES),
    ("uplink_outage", uplink::outage, NAMESPACES),
    ("uplink_own_pull", uplink::own_pull_in_an_outage, NAMESPACES),
    ("uplink_sleeping_source", uplink::sleeping_source, NAMESPACES),
    ("uplink_unwanted_copy", uplink::unwanted_copy, NAMESPACES),
    ("uplink_near_source", uplink::near_source, NAMESPACES),
    ("memory", memory::run, CGROUP),
    ("served_memory", served_memory::run, CGROUP),
    ("key_limits", key_limits::run, LONG),
    ("swap", swap::run, LONG),
    ("tail", tail::run, LONG),
    ("slowed", slowed::run, LONG),
    ("unload", unload::run, LONG),
    ("offload", offload::run, LONG),
    ("kv_move", kv_move::run, NAMESPACES),
    ("update", update::run, LONG),
    ("batch_on_echo_nodes", batches::on_echo_nodes, LONG),
    ("batch_on_real_engines", batches::on_real_engines, LONG),
    ("batch_large_lines", batches::large_lines::run, LONG),
    ("batch_sizes", batches::sizes::run, LONG),
];

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().collect();
    match &words[..] {
        [_, word, listens, target] if word == udp_relay::ARGUMENT => udp_relay::run(listens, target),
        [_, word, cluster, rate] if word == mdns_forger::ARGUMENT => {
            mdns_forger::run(cluster, rate.parse().expect("services a minute"));
        }
        [_, word, address] if word == kv_move::link::ARGUMENT => kv_move::link::serve_zeros(address),
        _ => return run_scenarios(),
    }
    ExitCode::SUCCESS
}

fn run_scenarios() -> ExitCode {
    let scale = if is_full_run() { Scale::Full } else { Scale::Short };
    let figures = Arc::new(Mutex::new(Map::new()));
    let trial = |&(name, scenario): &(&'static str, Scenario)| {
        let figures = Arc::clone(&figures);
        Trial::test(name, move || {
            let measured = scenario(scale);
            figures.lock().unwrap().insert(name.to_owned(), measured);
            Ok(())
        })
    };
    let ignored = IGNORED_SCENARIOS.iter().map(|&(name, scenario, reason)| {
        ignored::print_reason(name, reason);
        trial(&(name, scenario)).with_ignored_flag(true)
    });
    let trials = SCENARIOS.iter().map(trial).chain(ignored).collect();
    // Namespaces and control groups are named after the process.
    let arguments = Arguments { test_threads: Some(1), ..Arguments::from_args() };
    let conclusion = libtest_mimic::run(&arguments, trials);
    if !arguments.list {
        let figures = figures.lock().unwrap();
        println!("{}", json!({ "figures": *figures, "scale": format!("{scale:?}") }));
    }
    conclusion.exit_code()
}

/// Keeps raw samples, so that figures can be computed again.
fn keep(name: &str, raw: &Value) {
    let folder = pomona_tests::root().join("target/cluster");
    std::fs::create_dir_all(&folder).expect("a folder");
    std::fs::write(folder.join(format!("{name}.json")), format!("{raw:#}\n")).expect("a file");
}
