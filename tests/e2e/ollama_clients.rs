//! Ollama's own CLI and packages, unchanged, on a scripted model that reasons and on a tiny encoder.

use std::process::{Command, Stdio};

use pomona_common::ModelTask;
use pomona_tests::{Machine, SOON, encoder_folder, eventually, get_from, installed, post_to, python, root};
use serde_json::json;

use crate::families;

const MODEL: &str = "qwen3.5";

fn chat_node() -> Machine {
    let call = "A tool knows.\n</think>\n\n<tool_call>\n<function=get_weather>\n<parameter=city>\nParis\n</parameter>\n\
                </function>\n</tool_call>";
    let script = [
        json!({ "after": "What is the weather in Paris?", "say": call }),
        json!({ "after": "sunny in Paris", "say": "The tool said so.\n</think>\n\nIt is sunny." }),
        json!({ "after": "And tomorrow?", "say": "Clouds come.\n</think>\n\nIt will rain." }),
    ];
    let machine = families::start(&[MODEL], &script);
    load(&machine, "/api/generate", MODEL);
    machine
}

fn encoder_node() -> Machine {
    let (mut machine, folder) = (Machine::empty(), tempfile::tempdir().unwrap());
    encoder_folder::write(folder.path(), ModelTask::Embedding);
    let path = folder.path().to_string_lossy();
    let (is_stored, _, why) = machine.pomona(&["model", "pull", "--name", "encoder", &path]);
    assert!(is_stored, "{why}");
    families::serve(&mut machine, "echo", &["encoder"]);
    load(&machine, "/api/embed", "encoder");
    machine
}

fn load(machine: &Machine, route: &str, model: &str) {
    eventually("the model is loaded", SOON, || {
        let (status, _) = post_to(machine.node, route, &json!({ "model": model, "input": "a" }));
        status == 200 && get_from(machine.node, "/api/ps").1.contains(model)
    });
}

fn host(machine: &Machine) -> String {
    format!("http://127.0.0.1:{}", machine.node)
}

fn run_script(command: &mut Command) {
    let (chat, encoder) = (chat_node(), encoder_node());
    let output = command.args([host(&chat), host(&encoder)]).output().unwrap();
    let is_good = output.status.success() && String::from_utf8_lossy(&output.stdout).contains("all good");
    assert!(is_good, "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
#[ignore = "large: `cargo xtask test clients`"]
fn ollamas_cli_lists_shows_and_runs_models() {
    let program = installed("POMONA_TEST_OLLAMA");
    let (chat, encoder, home) = (chat_node(), encoder_node(), tempfile::tempdir().unwrap());
    let cases: [(&Machine, &[&str], bool, &[&str]); 9] = [
        (&chat, &["list"], true, &["qwen3.5:latest"]),
        (&chat, &["ps"], true, &["qwen3.5:latest", "Forever"]),
        (&chat, &["show", MODEL], true, &["context length", "tools", "thinking"]),
        (
            &chat,
            &["run", "qwen3.5:latest", "--verbose", "And tomorrow?"],
            true,
            &["Thinking...", "Clouds come.", "It will rain.", "eval count"],
        ),
        (&chat, &["stop", MODEL], true, &[]),
        (&chat, &["run", "missing", "Hi"], false, &["pomona model pull"]),
        (&chat, &["rm", MODEL], false, &["pomona model remove"]),
        (&encoder, &["show", "encoder"], true, &["embedding"]),
        (&encoder, &["run", "encoder", "ripe"], true, &["0."]),
    ];
    for (machine, arguments, succeeds, parts) in cases {
        let output = Command::new(&program)
            .args(arguments)
            .env("OLLAMA_HOST", host(machine))
            .env("OLLAMA_NO_CLOUD", "1")
            .env("HOME", home.path())
            .stdin(Stdio::null())
            .output()
            .unwrap();
        let printed = [output.stdout, output.stderr].concat();
        let printed = String::from_utf8_lossy(&printed);
        assert_eq!(output.status.success(), succeeds, "{arguments:?}: {printed}");
        assert!(parts.iter().all(|part| printed.contains(part)), "{arguments:?}: {printed}");
    }
}

#[test]
#[ignore = "large: `cargo xtask test clients`"]
fn ollamas_python_package_runs_tool_loops_and_embeds() {
    let script = root().join("tests/clients/ollama_package.py");
    run_script(python(&installed("POMONA_TEST_SDKS")).arg(script));
}

#[test]
#[ignore = "large: `cargo xtask test clients`"]
fn ollamas_javascript_package_runs_tool_loops_and_embeds() {
    let script = root().join("tests/clients/ollama_package.mjs");
    run_script(Command::new("node").arg(script).arg(installed("POMONA_TEST_AGENTS")));
}
