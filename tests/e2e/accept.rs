//! Acceptance runs: verdicts, tickets, and knobs that survive every way to end one.

use std::process::{Child, Command, Stdio};

use pomona_tests::{Cluster, MODEL, Machine, SOON, eventually, greedy, hold_stream, post_to, send};
use serde_json::{Value, json};

use crate::coordinators::founder;
use crate::offload::{is_loaded, node};
use crate::operator_story::QUICK_RUN;

const FAST_REPORTS: &str = "[probe]\ninterval_ms = 100\n";
/// Budgets that no busy machine misses by chance.
const LENIENT: &str = "--budget batch.loss_percent=0 --budget interactive.ttft_ms=900000";

fn start(cluster: &Cluster, arguments: &str) -> Child {
    spawn(cluster.command(&[]), arguments)
}

fn spawn(mut command: Command, arguments: &str) -> Child {
    command
        .args(["--json", "accept"])
        .args(arguments.split(' '))
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command.spawn().unwrap()
}

/// Waits for a run whose verdict begins like this, and returns its ticket.
fn ticket(run: Child, verdict: &str) -> Value {
    let output = run.wait_with_output().unwrap();
    let ticket: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    assert!(ticket["summary"].as_str().unwrap().starts_with(verdict), "{ticket:#}");
    assert_eq!(output.status.success(), verdict.starts_with("Kept") || verdict.starts_with("Passed"));
    ticket
}

fn window_ms(cluster: &Cluster) -> Value {
    cluster.json(&["nodes"])[0]["report"]["engine"]["knobs"]["batch"]["window_ms"].take()
}

fn assert_knobs_as_before(cluster: &Cluster) {
    eventually("the engine has its knobs back", SOON, || window_ms(cluster) == 50);
    assert_eq!(cluster.json(&["knobs", "show"])["history"], json!([]));
}

fn assert_refused(cluster: &Cluster, argument: &str, cause: &str) {
    let (ok, _, errors) = cluster.pomona(&["accept", argument]);
    assert!(!ok && errors.contains(cause) && errors.lines().count() == 1, "{argument}: {errors}");
}

#[test]
fn real_engine_run_detects_a_batch_window_over_budget() {
    let cluster = Cluster::configured("mlx", FAST_REPORTS);
    let shape = "--isolated --requests 2 --streams 2 --tokens 3 --prompt-words 2 --batch-prompt-words 2";
    let run = start(&cluster, &format!("batch.window_ms=3000 --budget batch.ttft_ms=3000 {LENIENT} {shape}"));
    let ticket = ticket(run, "Rolled back: with batch.window_ms=3000, batch had");
    assert_knobs_as_before(&cluster);
    assert!(ticket["conditions"][3]["peak_memory_percent"].as_f64() > Some(0.0));
    assert!(ticket["machines"][0]["mlx"].is_string() && ticket["digests"][0]["sha256"].is_string());

    assert_eq!(cluster.json(&["ticket", "show"]), ticket);
    let late = ticket["measurements"][3]["ttft_p95_ms"].to_string();
    for ending in ["md", "html", "csv", "json"] {
        let file = cluster.state.path().join("ticket").with_extension(ending);
        assert!(cluster.pomona(&["ticket", "export", "-o", file.to_str().unwrap()]).0);
        assert!(
            std::fs::read_to_string(file).unwrap().replace(',', "").matches(&late).count() >= 3,
            "{ending}"
        );
    }
}

/// Interactive requests never wait for a batch window; what holds them up is the slice of a batch step.
#[test]
#[ignore = "long: `cargo xtask test accept`"]
fn real_engine_run_always_detects_a_slice_over_budget() {
    let cluster = Cluster::with_real_weights("mlx", FAST_REPORTS);
    let shape = "--requests 8 --streams 2 --tokens 3 --prompt-words 2 --budget batch.loss_percent=0";
    for _ in 0..3 {
        let run = start(
            &cluster,
            &format!("slice_ms=1000 batch.prefill_chunk=512 --budget interactive.ttft_ms=600 {shape}"),
        );
        let ticket =
            ticket(run, "Rolled back: with batch.prefill_chunk=512 slice_ms=1000, interactive beside batch");
        println!("{}", ticket["summary"]);
        let checks = ticket["budgets"].as_array().unwrap();
        assert!(checks.iter().all(|check| check["baseline"].as_f64() <= check["limit"].as_f64()));
        assert_knobs_as_before(&cluster);
    }
}

#[test]
fn a_change_within_its_budgets_is_kept_and_other_traffic_is_counted() {
    let cluster = Cluster::configured("echo:10", FAST_REPORTS);
    for (argument, cause) in [
        ("batch.window_ms=99999", "at most 10000"),
        ("interactive.window_ms=200", "must be 0"),
        ("batch.max_slots=500", "no machine has more than 68 slots"),
        ("window=1", "no knob is called `window`"),
        ("--budget=speed=1", "unknown budget `speed`"),
        ("--model=other", "no model is named `other`"),
        ("--prompt-words=9000", "exceed the 8192 tokens"),
    ] {
        assert_refused(&cluster, argument, cause);
    }
    assert_eq!(cluster.json(&["ticket", "list"]), json!([]));

    let run = start(&cluster, &format!("{LENIENT} --requests 3 --streams 3 --tokens 50"));
    eventually("the candidate is on trial", SOON, || window_ms(&cluster) == 200);
    assert_refused(&cluster, "slice_ms=20", "is in another acceptance run");
    assert_eq!(cluster.post("/v1/chat/completions", &greedy("Hi", 300)).0, 200);
    let ticket = ticket(run, "Kept: batch.window_ms=200");
    let conditions = ticket["conditions"].as_array().unwrap().iter();
    assert!(conditions.filter_map(|row| row["other_requests"].as_u64()).max() > Some(0));
    assert_eq!(ticket["ticket"][0]["knob_version_after"], 1);
    assert_eq!(cluster.json(&["knobs", "show"])["knobs"]["batch"]["window_ms"], 200);
}

#[test]
fn killed_run_always_restores_the_knobs() {
    let cluster = Cluster::configured("echo:10", FAST_REPORTS);
    let steps = || cluster.json(&["ticket", "show"])["steps"].as_array().unwrap().len();
    let tickets = || cluster.json(&["ticket", "list"]).as_array().unwrap().len();
    // Odd steps precede a baseline, even ones a candidate. With a background budget there are ten measurements, so
    // five are left when the last signal is due.
    for (nth, (step, signal)) in (1..=5).flat_map(|step| [(step, "INT"), (step, "KILL")]).enumerate() {
        let mut run = start(
            &cluster,
            &format!("{LENIENT} --budget background.ttft_ms=900000 --requests 2 --streams 2 --tokens 25"),
        );
        eventually("it gets there", SOON, || tickets() > nth && steps() >= step);
        if step % 2 == 0 {
            eventually("the candidate is on trial", SOON, || window_ms(&cluster) == 200);
        }
        send(signal, run.id());
        if signal == "INT" {
            ticket(run, "Stopped: it was interrupted");
        } else {
            run.wait().unwrap();
            eventually("its lease ends", SOON, || {
                cluster.log().matches("acceptance run timed out").count() == step
            });
        }
        assert_knobs_as_before(&cluster);
    }
    assert!(cluster.pomona(&["ticket", "show"]).1.contains("Unfinished"));
}

fn start_at(coordinator: &Machine, arguments: &str) -> Child {
    spawn(coordinator.command(&[]), arguments)
}

fn start_long_run(coordinator: &Machine) -> Child {
    let run = start_at(coordinator, &format!("--requests=10000 --model {MODEL}"));
    eventually("it has begun", SOON, || coordinator.pomona(&["ticket", "show"]).0);
    run
}

#[test]
fn a_tripped_gate_stops_only_runs_on_its_machine() {
    let mut coordinator = Machine::empty();
    coordinator.turn_off_copies_on_demand();
    coordinator.start_coordinator();
    eventually("it leads", SOON, || crate::coordinators::leads(&coordinator));
    let _mini = node(&coordinator, "mini", "rack", "echo:10", None);
    let mut other = Machine::empty();
    other.pull_model_as("other");
    other.join(&coordinator, &["token", "create", "--name", "fragile"]);
    other.start_node("echo");
    let mut request = greedy("Hi", 1);
    request["model"] = "other".into();
    eventually("it is loaded", SOON, || is_loaded(&coordinator, "mini"));

    let mut run = start_long_run(&coordinator);
    for kills in 0..2 {
        eventually("it answers", SOON, || post_to(other.node, "/v1/chat/completions", &request).0 == 200);
        send("KILL", other.engine_pid());
        eventually("the kill is counted", SOON, || {
            coordinator.json(&["gates"])["kills"][0]["at_s"][kills].is_u64()
        });
    }
    eventually("its own machine gets no run", SOON, || {
        coordinator.pomona(&["accept", "--model=other"]).2.contains("the kills gate of fragile has tripped")
    });
    assert!(run.try_wait().unwrap().is_none());
    send("INT", run.id());
    ticket(run, "Stopped: it was interrupted");
    ticket(start_at(&coordinator, &format!("--model {MODEL} --dry-run {QUICK_RUN}")), "Passed");

    coordinator.json(&["node", "revoke", "fragile"]);
    let of_gate = coordinator.json(&["ticket", "show", "1"]);
    assert_eq!(of_gate["ticket"][0]["machine"], "fragile");
    assert_eq!(of_gate["machines"][0]["pomona"], env!("CARGO_PKG_VERSION"));
}

#[test]
fn only_the_machines_of_a_runs_start_get_its_load() {
    let coordinator = founder();
    let start_mini = |name| {
        let machine = node(&coordinator, name, "rack", "echo:10", None);
        eventually("it is loaded", SOON, || is_loaded(&coordinator, name));
        machine
    };
    let ended = |name: &str| {
        let classes = crate::sleep::seen(&coordinator, name)["report"]["engine"]["classes"].take();
        classes["interactive"]["finished"].as_u64().unwrap_or(0)
    };

    let _first = start_mini("first");
    let run = start_at(&coordinator, "--requests=10000 --clients=4 --tokens=2");
    eventually("it has begun", SOON, || coordinator.pomona(&["ticket", "show"]).0);
    let _second = start_mini("second");
    let so_far = ended("first");
    eventually("the run goes on", SOON, || ended("first") > so_far + 40);
    send("INT", run.id());
    ticket(run, "Stopped: it was interrupted");

    // An answer of another machine would stop the run.
    let named = ticket(start_at(&coordinator, &format!("--node second --clients=4 {QUICK_RUN}")), "Kept");
    assert_eq!(
        named["machines"].as_array().unwrap().iter().map(|row| &row["name"]).collect::<Vec<_>>(),
        ["second"]
    );
    assert!(coordinator.pomona(&["accept", "--node=third"]).2.contains("no node is named `third`"));
}

#[test]
fn node_restores_its_knobs_when_the_coordinator_dies_mid_run() {
    let mut coordinator = founder();
    let mini = node(&coordinator, "mini", "rack", "echo:10", None);
    eventually("it is loaded", SOON, || is_loaded(&coordinator, "mini"));
    let version =
        || post_to(mini.node, "/v1/chat/completions", &greedy("Hi", 1)).1["pomona"][0]["knob_version"].take();
    let run = start_at(&coordinator, "--requests=2");
    eventually("the candidate is on trial", SOON, || version() == u32::MAX);
    coordinator.kill();
    ticket(run, "Stopped");
    eventually("the lease ends", SOON, || version() == 0);
}

#[test]
fn busy_cluster_refuses_a_run() {
    let cluster = Cluster::configured("echo:10", &format!("{FAST_REPORTS}[engine.batch]\nmax_slots = 1\n"));
    let other = hold_stream(cluster.coordinator, "Hi");
    let others =
        || cluster.json(&["nodes"])[0]["report"]["engine"]["classes"]["interactive"]["running"].take();
    eventually("it is busy", SOON, || others() == 1);
    assert_refused(&cluster, "slice_ms=20", "no room for a run");
    assert_eq!(others(), 1, "the other answer goes on");
    drop(other);
    assert_knobs_as_before(&cluster);
    assert_eq!(cluster.json(&["ticket", "list"]), json!([]));
}

#[test]
fn run_avoids_laptops_while_a_mini_has_the_model() {
    let coordinator = founder();
    let [_mini, mut laptop] = [("mini", "rack"), ("air", "laptop")].map(|(name, role)| {
        let machine = node(&coordinator, name, role, "echo:10", None);
        eventually("it is loaded", SOON, || is_loaded(&coordinator, name));
        machine
    });
    // More streams than the mini has slots; an answer of the laptop, under other knobs, would stop the run.
    let shape = format!("batch.window_ms=50 {LENIENT} --isolated --requests 1 --streams 14 --tokens 5");
    let spared = ticket(
        start_at(&coordinator, &shape),
        "Passed: batch.window_ms=50 broke no budget, and was in force",
    );
    assert_eq!(spared["machines"].as_array().unwrap().len(), 1);
    assert_eq!(coordinator.json(&["knobs", "show"])["history"], json!([]));

    let run = start_at(&coordinator, "--laptops --requests=10000");
    eventually("it has begun", SOON, || coordinator.json(&["ticket", "list"])[1].is_object());
    laptop.stop();
    ticket(run, "Stopped: air ");
}
