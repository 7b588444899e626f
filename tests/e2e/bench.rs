//! `pomona bench` with the real engine, alone and against another server.

use std::fs;

use pomona_tests::{Cluster, MODEL, Machine, ModelWeights, free_port};
use serde_json::{Value, json};

const WATTS: f64 = 20.0;
const TOO_FAST: &str = "too few pieces to be timed";

/// A machine with the model, whose sensors report this much available memory.
fn machine(available_bytes: u64) -> Machine {
    let mut machine = Machine::empty();
    // Tiny weights fit any memory, and their answers may be too fast to be timed.
    machine.pull_model_with(ModelWeights::Real);
    machine.script_sensors(&json!({ "power_watts": WATTS, "memory_available_bytes": available_bytes }));
    let temporary = machine.path("tmp");
    fs::create_dir(&temporary).unwrap();
    machine.set("TMPDIR", temporary.to_str().unwrap());
    machine
}

fn bench(machine: &Machine, options: &str) -> (bool, String, String) {
    machine.pomona(&["bench"].into_iter().chain(options.split(' ')).collect::<Vec<_>>())
}

/// The one line of a run that is refused before it loads anything.
fn refusal(machine: &Machine, options: &str) -> String {
    let (ok, out, errors) = bench(machine, options);
    assert!(!ok && out.is_empty() && errors.lines().count() == 1, "{out}{errors}");
    errors
}

fn check_round(row: &Value) {
    if row["context"] == 9000 {
        assert!(row["reason"].as_str().unwrap().contains("model's context"), "{row}");
        return;
    }
    let is_rewrite = row["phase"] == "rewrite";
    // One step with drafts may write most of so short a copy.
    if is_rewrite
        && row["side"] == "drafts"
        && row["reason"].as_str().is_some_and(|why| why.ends_with(TOO_FAST))
    {
        return;
    }
    assert_eq!(row["result"], "measured", "{row}");
    let number = |field: &str| row[field].as_f64().unwrap();
    if is_rewrite {
        assert!(number("prompt_tokens") > 136.0, "{row}");
    } else {
        assert!((120.0..=136.0).contains(&number("prompt_tokens")), "{row}");
        assert!(number("cached_tokens") < 32.0, "{row}");
    }
    assert_eq!(row["answer_tokens"], 12, "{row}");
    if row["side"] == "no_drafts" {
        assert_eq!(row["drafted_tokens"], 0, "{row}");
    }
    match row["joules_per_token"].as_f64() {
        Some(joules) => assert!((joules * number("tok_s") - WATTS).abs() < 0.01, "{row}"),
        None => assert!(number("seconds") < 2.0, "{row}"),
    }
}

#[test]
fn real_engine_is_measured_in_turn_with_another_server() {
    // Both sides have to count the same tokens.
    let other = Cluster::with_real_weights("echo:5", "");
    other.wait_ready();
    let machine = machine(64 << 30);
    let shape = "--contexts 128,9000 --tokens 12 --streams 1 --rounds 2";
    let (ok, out, errors) = bench(&machine, &format!("--json {shape} --against {}", other.base()));
    assert!(ok, "{out}{errors}");
    let report: Value = serde_json::from_str(&out).unwrap();
    assert_eq!(report["model"]["name"], MODEL);
    assert_eq!(report["conditions"]["power_source"], "scripted");

    let rounds = report["rounds"].as_array().unwrap();
    rounds.iter().for_each(check_round);
    let turns: Vec<_> = rounds.chunks(6).map(|turn| turn[0]["side"].as_str().unwrap()).collect();
    assert_eq!(turns, ["no_drafts", "drafts", "other", "other", "drafts", "no_drafts"]);
    for summary in report["summary"].as_array().unwrap() {
        let has_ratio = summary["context"] == 128 && summary["side"] != "other" && summary["rounds"] != 0;
        assert_eq!(summary["ratio"].is_number(), has_ratio, "{summary}");
        if summary["context"] == 128 && summary["phase"] == "rewrite" && summary["side"] == "no_drafts" {
            assert_eq!(summary["tokens_per_step"], 1.0, "{summary}");
        }
    }

    for private in [machine.state.path().to_str().unwrap(), "127.0.0.1"] {
        assert!(!out.contains(private), "{out}");
    }
    assert_eq!(fs::read_dir(machine.path("tmp")).unwrap().count(), 0);
    assert!(!machine.path("node/id").exists() && !machine.path("node/kv-cache").exists());
    assert!(machine.path("node/models").join(MODEL).join("config.json").exists());
}

#[test]
fn real_engine_alone_gives_a_table_with_concurrent_streams() {
    let options = format!("{MODEL} --contexts 128 --tokens 24 --streams 2 --rounds 1");
    let (ok, out, errors) = bench(&machine(64 << 30), &options);
    assert!(ok && errors.contains("a round takes about"), "{out}{errors}");
    for workload in
        ["prefill of 128", "decode at 128, 1 stream", "decode at 128, 2 streams", "rewrite at 128"]
    {
        // On a busy machine one stream may be over before the other has begun.
        let is_settled = |line: &&str| {
            line.trim_end().ends_with(" 1") || line.ends_with("at once") || line.ends_with(TOO_FAST)
        };
        let lines = out.lines().filter(|line| line.contains(workload));
        assert_eq!(lines.filter(is_settled).count(), 2, "{out}");
    }
    assert!(
        out.contains("TOK/STEP") && out.contains("Variants") && out.contains("Power is scripted"),
        "{out}"
    );
}

#[test]
fn a_missing_server_or_model_gives_one_sentence() {
    let other = Cluster::start("echo");
    other.wait_ready();
    let (machine, base) = (machine(64 << 30), other.base());
    for (options, expected) in [
        (format!("--against http://127.0.0.1:{}", free_port()), "no server answers at"),
        (format!("--against {base} --against-model absent"), "lacks the model absent"),
        (format!("--against {base} --against-key-env UNSET_BENCH_KEY"), "UNSET_BENCH_KEY"),
        ("--against nonsense".to_owned(), "not a valid URL"),
        ("absent".to_owned(), "only this machine's models"),
        ("--contexts 9000".to_owned(), "model's context"),
        (format!("{}:latest --contexts 9000", MODEL.to_uppercase()), "model's context"),
        // A name is read as in a request.
        (format!("{}:latest --contexts 9000", MODEL.to_uppercase()), "model's context"),
    ] {
        let error = refusal(&machine, &options);
        assert!(error.contains(expected), "{options}: {error}");
    }
}

#[test]
fn a_second_copy_that_does_not_fit_beside_the_node_is_refused() {
    let mut machine = machine(100 << 20);
    machine.start_node("echo");
    let error = refusal(&machine, "--contexts 128");
    assert!(error.contains("`pomona down`"), "{error}");
}

#[test]
fn each_variant_gets_a_trial_that_changes_no_record() {
    let mut machine = crate::metal_paths::machine("metal-on-cpu", |_| {});
    // The trials of these variants have long contexts.
    machine.set("POMONA_ENGINE_DISABLE", "folded-attention,forced-attention");
    machine.set("POMONA_KV_BUDGET_MIB", "256");
    let (ok, out, errors) = bench(&machine, "--json --contexts 256 --tokens 8 --streams 1 --rounds 1");
    assert!(ok, "{out}{errors}");
    let report: Value = serde_json::from_str(&out).unwrap();
    let (pending, trials) = (&report["variants"]["pending"], report["trials"].as_array().unwrap());
    assert!(pending.as_array().unwrap().contains(&json!("joined-experts")), "{out}");
    for variant in pending.as_array().unwrap() {
        let trial = trials.iter().find(|trial| trial["variant"] == *variant);
        let verdict = &trial.unwrap_or_else(|| panic!("{variant}: {out}"))["verdict"];
        if variant == "joined-experts" {
            assert_eq!(verdict["result"], "right")
        } else {
            assert!(verdict["speed"].is_number(), "{variant}: {out}")
        }
    }
    assert!(!machine.path("tuning").exists());
}
