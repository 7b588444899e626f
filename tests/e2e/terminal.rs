//! `chat` and `run` with a terminal, a file or a pipe as their input.

use std::io::{BufRead, BufReader, Seek, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Command, Output, Stdio};

use pomona_tests::{Cluster, MODEL, Machine, SOON, eventually, programs, root};

use crate::command::on_terminal;
use crate::families;

fn file_with(bytes: &[u8]) -> std::fs::File {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(bytes).unwrap();
    file.rewind().unwrap();
    file
}

fn errors(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn a_conversation_has_history_takes_a_paste_whole_and_survives_ctrl_c() {
    let state = tempfile::tempdir().unwrap();
    let output = Command::new("python3")
        .arg(root().join("tests/e2e/conversation.py"))
        .arg(programs().join("pomona"))
        .env("POMONA_STATE", state.path())
        .env("POMONA_TEST_ROOT", state.path().join("root"))
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", errors(&output));
}

#[test]
fn run_and_chat_read_piped_input() {
    let cluster = Cluster::start("echo");
    let (run, chat) =
        (["run", MODEL, "--max-tokens=2", "Summarise"], ["chat", "--max-tokens=2", "Summarise"]);
    let spawn = |input: Stdio| {
        cluster.command(&run).stdin(input).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    };
    // The socket stays open and silent until the end of the test.
    let (silent, _open) = UnixStream::pair().unwrap();
    let (waiting, mut slow) = (spawn(OwnedFd::from(silent).into()), spawn(Stdio::piped()));

    for command in [&run[..], &chat] {
        let notes = file_with("One more line of notes.\n".repeat(3000).as_bytes());
        let too_long = cluster.command(command).stdin(notes).output().unwrap();
        assert!(!too_long.status.success() && errors(&too_long).contains("context"), "{too_long:?}");
        let alone = cluster.command(command).stdin(Stdio::null()).output().unwrap();
        assert!(alone.status.success(), "{alone:?}");
    }

    let lines = cluster.command(&run[..3]).stdin(file_with(b"Hi\n/help\n/bye\n/help\n")).output().unwrap();
    assert!(lines.status.success() && !lines.stdout.is_empty(), "{lines:?}");
    assert!(errors(&lines).matches("/clear").count() == 1 && !errors(&lines).contains(">>>"), "{lines:?}");

    let skipped = waiting.wait_with_output().unwrap();
    assert!(skipped.status.success() && errors(&skipped).contains("stayed silent"), "{skipped:?}");

    let mut said = BufReader::new(slow.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(said.next().unwrap().contains("gets 10 minutes"));
    slow.stdin.take().unwrap().write_all("A late line.\n".repeat(6000).as_bytes()).unwrap();
    // Only a prompt with the late lines exceeds the context.
    assert!(said.any(|line| line.contains("context")) && !slow.wait().unwrap().success());
}

#[test]
fn an_answer_steers_no_terminal_and_reaches_a_pipe_unchanged() {
    const ANSWER: &str = "Done.\u{1b}]52;c;aGk=\u{7}\u{1b}[8m Failed.";
    let mut machine = families::with_models(&["qwen3"]);
    let (script, rows) = (machine.path("script.json"), machine.path("rows.csv"));
    let turns = serde_json::json!([{ "after": "quince", "say": format!("<think>\n\u{1b}[8m\n</think>\n\n{ANSWER}") }]);
    std::fs::write(&script, turns.to_string()).unwrap();
    std::fs::write(&rows, "text\nquince\n").unwrap();
    machine.set("POMONA_TEST_SCRIPT", script.to_string_lossy());
    machine.set("POMONA_ENGINE_PROGRAM", programs().join("scripted-engine").to_string_lossy());
    machine.start_up("mlx");
    eventually("it answers", SOON, || machine.pomona(&["run", "qwen3", "quince"]).0);

    let job = format!("batch run {} --model qwen3 --prompt {{text}} --out -", rows.display());
    for command in ["run qwen3 --show-thinking quince", "chat --model qwen3 quince", &job] {
        let shown = on_terminal(&machine, command, "");
        assert!(shown.contains("Done.]52;c;aGk=[8m Failed.") && !shown.contains("\u{1b}[8m"), "{shown:?}");
        let (_, piped, errors) = machine.pomona(&Vec::from_iter(command.split(' ')));
        assert!(piped.contains(ANSWER), "{piped:?} {errors}");
    }
}

#[test]
fn a_conversation_that_outlives_pomona_says_how_to_start_it() {
    let cluster = Cluster::start("echo");
    let mut chat = cluster.command(&["chat", "--max-tokens=1"]);
    let mut chat = chat.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut input = chat.stdin.take().unwrap();
    writeln!(input, "Hello").unwrap();
    BufReader::new(chat.stdout.as_mut().unwrap()).read_line(&mut String::new()).unwrap();
    assert!(cluster.pomona(&["down"]).0);
    writeln!(input, "Hello").unwrap();
    drop(input);
    let ended = chat.wait_with_output().unwrap();
    assert!(!ended.status.success() && errors(&ended).contains("`pomona up`"), "{ended:?}");
}

#[test]
fn a_pull_without_an_owner_names_the_next_command() {
    let hub = pomona_tests::file_server::Hub::with_model("team/coder");
    let mut machine = Machine::empty();
    machine.set("HF_ENDPOINT", &hub.url);
    machine.set("no_proxy", "127.0.0.1");
    for (typed, tip) in [
        ("qwen3:8b", "`pomona model search qwen 3 8b`"),
        ("llama3.2", "`pomona model search llama 3.2`"),
        ("Qwen3.5-9B-4bit", "`pomona pull mlx-community/Qwen3.5-9B-4bit`"),
    ] {
        let (ok, _, errors) = machine.pomona(&["pull", typed]);
        assert!(!ok && errors.contains(tip), "{errors}");
    }
}
