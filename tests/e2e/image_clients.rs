//! OpenAI's and Anthropic's SDKs show a picture to the real SmolVLM-256M.

use pomona_tests::images::fixture;
use pomona_tests::{Machine, SOON, eventually, get_from, installed, python, root};

const MODEL: &str = "HuggingFaceTB/SmolVLM-256M-Instruct";

#[test]
#[ignore = "large: `cargo xtask test clients`"]
fn smolvlm_names_the_colour_and_the_word_of_a_picture() {
    let (mut machine, folder) = (Machine::empty(), installed("POMONA_TEST_VISION_MODEL"));
    let (is_stored, _, why) = machine.pomona(&["model", "pull", "--name", MODEL, folder.to_str().unwrap()]);
    assert!(is_stored, "{why}");
    machine.start_up("mlx");
    eventually("the model is loaded", SOON, || get_from(machine.node, "/v1/ready").0 == 200);
    let output = python(&installed("POMONA_TEST_SDKS"))
        .arg(root().join("tests/clients/images.py"))
        .args([format!("http://127.0.0.1:{}", machine.node), MODEL.to_owned()])
        .arg(fixture("circle.png"))
        .output()
        .unwrap();
    let [text, errors] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success() && text.contains("all good"), "{text}{errors}");
    println!("{text}");
}
