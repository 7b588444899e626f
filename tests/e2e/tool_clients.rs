//! OpenAI's, Anthropic's and Ollama's SDKs run tool loops on the real granite-4.0-350m.

use pomona_tests::{Machine, SOON, eventually, get_from, installed, python, root};

const MODEL: &str = "ibm-granite/granite-4.0-350m";

#[test]
#[ignore = "large: `cargo xtask test clients`"]
fn granite_calls_a_tool_and_answers_with_its_result() {
    let (mut machine, folder) = (Machine::empty(), installed("POMONA_TEST_TOOL_MODEL"));
    let (is_stored, _, why) = machine.pomona(&["model", "pull", "--name", MODEL, folder.to_str().unwrap()]);
    assert!(is_stored, "{why}");
    machine.start_up("mlx");
    eventually("the model is loaded", SOON, || get_from(machine.node, "/v1/ready").0 == 200);
    let output = python(&installed("POMONA_TEST_SDKS"))
        .arg(root().join("tests/clients/tool_loops.py"))
        .args([format!("http://127.0.0.1:{}", machine.node), MODEL.to_owned()])
        .output()
        .unwrap();
    let [text, errors] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success() && text.contains("all good"), "{text}{errors}");
    println!("{text}");
}
