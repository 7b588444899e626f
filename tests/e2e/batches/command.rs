//! `pomona batch`.

use std::fs;
use std::path::Path;

use pomona_tests::batches::{CHAT, Client, input, text_of};
use pomona_tests::{MODEL, Machine, greedy};
use serde_json::Value;

use super::{LONG_ANSWER, chat, start};

/// Runs `pomona batch` in a folder: exit status, stdout and stderr.
pub(super) fn batch(machine: &Machine, folder: &Path, arguments: &[&str]) -> (i32, String, String) {
    let mut command = machine.command(&[&["batch"], arguments].concat());
    let output = command.current_dir(folder).output().unwrap();
    let [out, errors] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    (output.status.code().unwrap(), out, errors)
}

#[test]
fn command_returns_rows_with_answers_and_manages_detached_jobs() {
    let machine = start(Machine::empty());
    let folder = tempfile::tempdir().unwrap();
    spreadsheet(&machine, folder.path());
    detached_jobs(&machine, folder.path());
}

/// A cell whose prompt gets an answer that meets a condition, and that answer.
fn cell_with_answer(machine: &Machine, condition: impl Fn(&str) -> bool) -> (String, String) {
    let client = Client { port: machine.node, key: "none" };
    let ask = |number: u32| {
        let cell = format!("Äpfel, {number} kg");
        let answer = client.ok("POST", CHAT, &greedy(&format!("Rate {cell}"), 2));
        (cell, text_of(&answer).to_owned())
    };
    let found = (0..1000).map(ask).find(|(_, answer)| condition(answer));
    found.expect("the echo engine has only 50 different answers")
}

fn spreadsheet(machine: &Machine, folder: &Path) {
    let (first, formula) = cell_with_answer(machine, |answer| answer.starts_with('='));
    let (second, split) = cell_with_answer(machine, |answer| answer.starts_with(';'));
    let (third, plain) = cell_with_answer(machine, |answer| answer.chars().all(char::is_alphabetic));
    let saved =
        format!("\u{feff}Harvest 2026;\r\n\r\nid;text\r\n1;{first}\r\n;\r\n2;{second}\r\n3;{third}\r\n");
    fs::write(folder.join("fruit.csv"), saved).unwrap();
    let run = |prompt: &str| {
        let arguments = ["run", "fruit.csv", "-m", MODEL, "--max-tokens", "2", "--prompt", prompt];
        batch(machine, folder, &arguments)
    };

    let (code, _, errors) = run("Rate {fruit}");
    assert!(code == 1 && errors.contains("`fruit`") && errors.contains("id, text"), "{errors}");
    let (code, out, errors) = run("Rate {text}");
    assert_eq!(code, 0, "{out}{errors}");
    assert!(out.contains("fruit.answers.csv") && out.contains("tokens"), "{out}");
    let rows =
        format!("1;{first};'{formula};;true\r\n2;{second};\"{split}\";;true\r\n3;{third};{plain};;true\r\n");
    assert_eq!(
        fs::read_to_string(folder.join("fruit.answers.csv")).unwrap(),
        format!("\u{feff}id;text;answer;error;answer_cut\r\n{rows}")
    );
}

fn detached_jobs(machine: &Machine, folder: &Path) {
    let run = |arguments: &[&str], expected: i32| {
        let (code, out, errors) = batch(machine, folder, arguments);
        assert_eq!(code, expected, "{arguments:?}: {out}{errors}");
        out + if code == 1 { errors.as_str() } else { "" }
    };
    let detach = |name: &str, content: String| {
        fs::write(folder.join(name), content).unwrap();
        let id = run(&["run", name, "--detach"], 0);
        // The results do not depend on the local file.
        fs::remove_file(folder.join(name)).unwrap();
        id.trim().to_owned()
    };
    let results = |id: &str, expected: i32| -> Vec<Value> {
        let out = run(&["results", id, "--out", "-"], expected);
        out.lines().map(|line| line.parse().unwrap()).collect()
    };

    fs::write(folder.join("twice.jsonl"), input([chat(0)]).repeat(2)).unwrap();
    let errors = run(&["run", "twice.jsonl"], 1);
    assert!(errors.contains("line 2") && errors.contains("custom_id"), "{errors}");

    let short = detach("short.jsonl", input((0..5).map(chat)));
    // The command called the coordinator's endpoint.
    let client = Client { port: machine.node, key: "none" };
    assert_eq!(results(&short, 0), client.complete_output(&short, 5));

    let long = detach("long.jsonl", input(vec![greedy("Go on", LONG_ANSWER); 500]));
    let listed = run(&["list"], 0);
    assert!(listed.contains("short.jsonl") && listed.contains(&short), "{listed}");
    let listed: Value = run(&["list", "--json"], 0).parse().unwrap();
    assert_eq!(listed.as_array().unwrap().len(), 4, "{listed}");
    assert!(listed[0]["id"] == long && listed[0]["status"] == "in_progress", "{listed}");
    assert!(run(&["delete", &long], 1).contains("has not ended"));
    run(&["delete", &short], 0);
    run(&["delete", &short], 0);
    run(&["results", &short, "--out", "-"], 1);
    run(&["cancel", &long[..16]], 0);
    let lines = results(&long, 3);
    assert_eq!(lines.len(), 500);
    assert!(lines.iter().any(|line| line["error"]["code"] == "batch_cancelled"));
}

#[test]
fn a_job_is_tried_on_its_first_rows_and_its_failed_rows_are_repaired() {
    let machine = start(Machine::empty());
    let folder = tempfile::tempdir().unwrap();
    let read = |name: &str| fs::read_to_string(folder.path().join(name)).unwrap();
    let run = |file: &str, more: &[&str]| {
        let arguments =
            ["run", file, "-m", MODEL, "--max-tokens", "2", "--temperature", "0", "--prompt", "Rate {text}"];
        let (code, out, errors) = batch(&machine, folder.path(), &[&arguments, more].concat());
        (code, out + &errors)
    };
    let too_long = "a b ".repeat(50_000);
    fs::write(folder.path().join("rows.csv"), format!("text\nfirst\n{too_long}\nlast\n")).unwrap();

    assert_eq!(run("rows.csv", &["--limit", "1", "--out", "trial.csv"]).0, 0);
    assert_eq!(run("rows.csv", &[]).0, 3);
    let answers = read("rows.answers.csv").replace(&too_long, "shortened");
    assert!(answers.starts_with(&read("trial.csv")) && read("trial.csv").lines().count() == 2, "{answers}");

    fs::write(folder.path().join("rows.answers.csv"), &answers).unwrap();
    let (code, said) = run("rows.answers.csv", &["--failed"]);
    assert!(code == 0 && said.contains("has 1 row") && said.contains("Wrote 3 rows"), "{said}");
    let merged = read("rows.answers-2.csv");
    let are_kept: Vec<bool> = merged.lines().zip(answers.lines()).map(|(new, old)| new == old).collect();
    assert_eq!((are_kept, read("rows.answers.csv")), (vec![true, true, false, true], answers));

    let (code, said) = run("rows.answers-2.csv", &["--failed"]);
    assert!(code == 0 && said.contains("nothing is run"), "{said}");
}
