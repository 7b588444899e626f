//! `chat`, `run` and `ps` with a model that prefills for long, and thinks before it answers.

use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;

use pomona_tests::{Machine, SOON, eventually};
use serde_json::json;

use crate::families;

const MODEL: &str = "qwen3.5";

fn start() -> Machine {
    let thoughts = "Hm. ".repeat(375);
    let script = [
        json!({ "after": "riddle", "say": format!("{thoughts}</think>A kiwi.") }),
        json!({ "after": "settings", "say": "</think>{sampling}" }),
        json!({ "after": "second line", "say": "</think>Both lines." }),
        json!({ "after": "long prompt", "say": "</think>Read.", "prefill_s": 3600 }),
    ];
    let mut machine = families::with_script(&[MODEL, "tuned"], &script);
    machine.start_up("mlx");
    for model in [MODEL, "tuned"] {
        eventually("it answers", SOON, || machine.pomona(&["chat", "--model", model, "Hi"]).0);
    }
    machine
}

#[test]
fn thinking_and_cuts_show_on_standard_error_and_the_output_is_the_answer() {
    let machine = start();
    let (ok, out, errors) = machine.pomona(&["chat", "--model", MODEL, "A riddle"]);
    assert!(
        ok && out == "A kiwi.\n" && errors.contains("thinking") && !errors.contains("cut"),
        "{out}{errors}"
    );

    let limited =
        |tokens: &str| machine.pomona(&["chat", "--model", MODEL, "--max-tokens", tokens, "A riddle"]);
    let (ok, out, errors) = limited("1511");
    assert!(
        ok && out == "A k\n" && errors.contains("cut after 1511 tokens by --max-tokens"),
        "{out}{errors}"
    );
    let (ok, out, errors) = limited("1024");
    assert!(!ok && out.trim().is_empty() && errors.contains("no answer"), "{out}{errors}");
}

#[test]
fn the_temperature_is_the_users_then_the_models_and_then_0_7() {
    let machine = start();
    let used = |arguments: &[&str]| machine.pomona(&[&["chat", "Your settings?"], arguments].concat()).1;
    assert!(used(&["--model", MODEL]).contains("temperature 0.7,"));
    assert!(used(&["--model", "tuned"]).contains("temperature 0.6,"));
    assert!(used(&["--model", "tuned", "--temperature", "0.2"]).contains("temperature 0.2,"));
}

#[test]
fn with_stdin_all_lines_are_one_prompt_and_run_names_its_model() {
    let machine = start();
    let mut run = machine.command(&["run", "--stdin"]);
    let mut run = run.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    run.stdin.take().unwrap().write_all(b"first line\nsecond line\n").unwrap();

    let output = run.wait_with_output().unwrap();
    let out = String::from_utf8_lossy(&output.stdout);
    assert!(out.ends_with("Both lines.\n") && out.lines().count() == 1, "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("The model is "), "{output:?}");
}

#[test]
fn a_long_prefill_shows_its_share_and_time_in_chat_and_ps() {
    let machine = start();
    let mut chat = machine.command(&["chat", "--model", MODEL, "A long prompt"]);
    let mut chat = chat.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(chat.stderr.take().unwrap()).lines().map(Result::unwrap);
    let line = lines.find(|line| !line.starts_with("waiting: ")).unwrap();
    assert!(line.starts_with("prefill: 0 % of ") && line.ends_with(" min left"), "{line}");

    let is_shown = || machine.pomona(&["ps"]).1.contains(&format!("prefills for {MODEL}: "));
    eventually("ps shows it", SOON, is_shown);
    chat.kill().unwrap();
    chat.wait().unwrap();
    eventually("ps no longer shows it", SOON, || !is_shown());
}
