//! The manual's story of an operator, on a laptop that is its own coordinator: variables, a rented mini, an acceptance
//! run, its ticket and the report.

use std::fs::{self, File};

use pomona_tests::transcript::{self, Shown};
use pomona_tests::{MODEL, Machine, SOON, eventually, greedy, post_to, root};
use serde_json::{Value, json};

use crate::offload::{is_loaded, node};
use crate::sleep::seen;

/// A short load, with budgets that no busy machine misses.
pub(crate) const QUICK_RUN: &str = "--requests 2 --tokens 3 --batch-prompt-words 4 --isolated \
    --budget batch.loss_percent=0 --budget interactive.ttft_ms=900000";

fn page(name: &str) -> String {
    fs::read_to_string(root().join(format!("docs/guides/{name}.md"))).unwrap()
}

/// Runs a command, and returns both of its streams in the order of their lines.
fn printed(laptop: &Machine, line: &str) -> String {
    let words: Vec<_> = line.split_whitespace().collect();
    let mut command = laptop.command(&words[1..]);
    if words[1] == "accept" {
        command.args(QUICK_RUN.split(' '));
    }

    let output = laptop.path("printed");
    let file = File::create(&output).unwrap();
    command.current_dir(laptop.state.path()).stdout(file.try_clone().unwrap()).stderr(file).status().unwrap();
    fs::read_to_string(output).unwrap()
}

fn follow(laptop: &Machine, name: &str, heading: &str) {
    let sections = transcript::sections(&page(name));
    let section = sections.iter().find(|section| section.heading == heading).unwrap();
    for Shown { line, output, .. } in &section.commands {
        let printed = printed(laptop, line);
        assert!(transcript::matches(output, &printed), "{name}.md: {line}\n{printed}");
    }
}

/// Starts `pomona up` with the variables that the manual exports.
fn laptop() -> Machine {
    let mut laptop = Machine::empty();
    for (name, value) in [("MLX_BATCH_BATCH_WINDOW_MS", "80"), ("MLX_BATCH_MAX_BATCH_SIZE", "12")] {
        assert!(page("accept").contains(&format!(" {name}={value}")));
        laptop.set(name, value);
    }
    laptop.set("POMONA_NODE_NAME", "laptop");
    laptop.configure("[probe]\ninterval_ms = 100\n");
    laptop.script_sensors(&json!({ "has_battery": true }));
    laptop.pull_model();
    laptop.start_up("echo:2");
    eventually("it answers", SOON, || {
        post_to(laptop.node, "/v1/chat/completions", &greedy("Hi", 1)).0 == 200
    });
    eventually("it is loaded", SOON, || is_loaded(&laptop, "laptop"));
    laptop
}

fn rented_mini(laptop: &Machine) -> Machine {
    let mini = node(laptop, "mini-9", "rented", "echo:2", None);
    eventually("it is loaded", SOON, || is_loaded(laptop, "mini-9"));
    mini
}

fn await_batch_knobs(laptop: &Machine, window_ms: u32, slots: u32) {
    for name in ["laptop", "mini-9"] {
        eventually("the knobs are in force", SOON, || {
            let knobs = &seen(laptop, name)["report"]["engine"]["knobs"]["batch"];
            knobs["window_ms"] == window_ms && knobs["max_slots"] == slots
        });
    }
}

#[test]
fn the_manual_leads_from_variables_to_a_report() {
    let laptop = laptop();
    follow(&laptop, "accept", "Start with variables");
    let mini = rented_mini(&laptop);
    follow(&laptop, "rented", "Give it the batch work");
    eventually("batch work goes to the mini", SOON, || {
        let (_, answer) = post_to(laptop.node, "/batch/v1/chat/completions", &greedy("Hi", 2));
        answer["pomona"][0]["node"] == mini.node_id()
    });

    follow(&laptop, "accept", "Give all machines the same knobs");
    await_batch_knobs(&laptop, 50, 12);
    follow(&laptop, "accept", "Try 200 ms, and go back");
    await_batch_knobs(&laptop, 50, 12);
    follow(&laptop, "accept", "Read and share the result");

    fs::copy(root().join("docs/prices.csv"), laptop.path("prices.csv")).unwrap();
    // The page has the figures of another team.
    let shown = &transcript::sections(&page("report"))[0].commands[0];
    let table = printed(&laptop, &shown.line);
    assert!(transcript::matches("Pomona in …, so far\n…\n laptop …\n mini-9 …\n…\n", &table), "{table}");
    follow(&laptop, "report", "Save a report");

    laptop.json(&["knobs", "rollback", "1"]);
    await_batch_knobs(&laptop, 80, 12);
    laptop.json(&["knobs", "rollback", "0"]);
    await_batch_knobs(&laptop, 50, 32);
}

#[test]
fn the_remedy_for_different_knobs_keeps_the_operators_values() {
    let laptop = laptop();
    let _mini = rented_mini(&laptop);

    let refusal = printed(&laptop, "pomona accept");
    assert!(refusal.contains("batch.window_ms is 80 on laptop, and 50 on mini-9"), "{refusal}");
    printed(&laptop, refusal.split('`').nth(1).unwrap());
    await_batch_knobs(&laptop, 80, 12);

    let shown = printed(&laptop, "pomona knobs show");
    assert!(shown.starts_with("Version 1") && !shown.contains("warning"), "{shown}");
}

#[test]
fn a_first_kept_run_names_the_version_with_the_variables_values() {
    let laptop = laptop();
    let verdict = printed(&laptop, "pomona accept");
    assert!(verdict.contains("is version 2 of the knobs"), "{verdict}");
    let overruled = printed(&laptop, "pomona knobs show");
    assert!(overruled.contains("MLX_BATCH_BATCH_WINDOW_MS=80 does not take effect"), "{overruled}");

    let before = laptop.json(&["ticket", "show"])["ticket"][0]["knob_version_before"].to_string();
    laptop.json(&["knobs", "rollback", &before]);
    let knobs = &laptop.json(&["knobs", "show"])["knobs"]["batch"];
    assert_eq!([&knobs["window_ms"], &knobs["max_slots"]], [80, 12]);
}

#[test]
fn the_owners_commands_stay_on_the_laptop_and_a_job_says_that_it_needs_it() {
    let mut laptop = laptop();
    let _mini = rented_mini(&laptop);
    let requests = |laptop: &Machine, name: &str| {
        let report = laptop.json(&["report"]);
        let mut rows = report["machines"].as_array().unwrap().iter();
        rows.find(|row| row["name"] == name).map_or(Value::Null, |row| row["requests"].clone())
    };

    let link = laptop.json(&["page"])["link"].to_string();
    assert!(link.contains(&format!(":{}/", laptop.node)), "{link}");
    fs::write(laptop.path("rows.csv"), "number\n1\n").unwrap();
    let key = laptop.json(&["key", "create", "own"])["key"].as_str().unwrap().to_owned();
    for has_key in [false, true] {
        if has_key {
            laptop.set("POMONA_API_KEY", &key);
        }
        for command in [&["chat"][..], &["run", MODEL]] {
            let (ok, _, errors) = laptop.pomona(&[command, &["--max-tokens", "2", "Hello"]].concat());
            assert!(ok, "{errors}");
        }
    }
    eventually("the laptop has answered all", SOON, || requests(&laptop, "laptop").as_u64() >= Some(5));
    // A machine without requests is listed once it has been a member for a second.
    eventually("the report lists the mini", SOON, || !requests(&laptop, "mini-9").is_null());
    assert_eq!(requests(&laptop, "mini-9"), 0);

    let said = printed(&laptop, "pomona batch run rows.csv --prompt {number} --max-tokens 2");
    assert!(said.contains("Keep this machine awake") && !said.contains("close this machine"), "{said}");
}

#[test]
fn a_misspelt_variable_is_named_and_a_second_start_finds_the_first() {
    let mut laptop = Machine::empty();
    laptop.set("MLX_BATCH_WINDOW_MS", "80");
    laptop.start_up("echo");
    let advice = "did you mean MLX_BATCH_BATCH_WINDOW_MS?";
    eventually("the start warns", SOON, || laptop.log().contains(advice));
    assert!(laptop.pomona(&["config"]).1.contains(advice));
    assert!(laptop.pomona(&["--json", "doctor"]).1.contains(advice));

    let (ok, _, errors) = laptop.pomona(&["up"]);
    assert!(!ok && errors.contains("already runs"), "{errors}");
    let (ok, _, errors) = laptop.pomona(&["list", "--url", &format!("https://127.0.0.1:{}", laptop.node)]);
    assert!(!ok && errors.contains("use http://"), "{errors}");
}
