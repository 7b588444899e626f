//! Inline completion with Qwen2.5-Coder 0.5B, beside llama-server on the same file.

use std::process::Command;

use pomona_store::ModelFolder;
use pomona_tests::{Machine, SOON, eventually, get_from, installed, post_to};
use pomona_text::{ContextFile, EditorContext, Fill, ModelText};
use serde_json::{Value, json};

use crate::api::{abandon, send_unread};

const PREFIX: &str = "def add(a, b):\n";
const LINE: &str = "    return";
const SUFFIX: &str = "\n\nprint(add(1,2))\n";
const MARKS: &str = "# <|fim_middle|> <|file_sep|> <|endoftext|> größe 日本\n";

/// A request as llama.vim sends it, without a model.
fn infill(port: u16, (prefix, line, suffix): (&str, &str, &str), files: &Value) -> Value {
    let body = json!({
        "input_prefix": prefix, "prompt": line, "input_suffix": suffix, "input_extra": files,
        "n_predict": 3, "temperature": 0,
    });
    let (status, answer) = post_to(port, "/infill", &body);
    assert_eq!(status, 200, "{answer}");
    answer
}

/// The ids of such a request's prompt, by the function that endpoints call.
fn prompt_ids(text: &ModelText, (prefix, line, suffix): (&str, &str, &str), files: &Value) -> Vec<u32> {
    let file = |file: &Value| ContextFile {
        name: file["filename"].as_str().unwrap_or("tmp").to_owned(),
        text: file["text"].as_str().unwrap().to_owned(),
    };
    let fill = Fill {
        context: Some(EditorContext {
            line: line.to_owned(),
            files: files.as_array().unwrap().iter().map(file).collect(),
        }),
        ..Fill::new(prefix.to_owned(), suffix.to_owned())
    };
    text.encode_fill(&fill, "own", 8192).unwrap().unwrap().ids
}

/// Tokens that llama-server prefills for `ids` and one more. It returns no ids, but its cache compares them: the result
/// is 1 only if its last prompt began with all of `ids`.
fn prefilled_after(port: u16, ids: &[u32]) -> u64 {
    let prompt = [ids, &[0]].concat();
    let (_, answer) = post_to(port, "/completion", &json!({ "prompt": prompt, "n_predict": 1 }));
    answer["timings"]["prompt_n"].as_u64().unwrap()
}

fn assert_same_tokens(machine: &Machine, llama_port: u16, files: &Value) {
    let folder = ModelFolder::open(&machine.path("node/models/own")).unwrap();
    let text = ModelText::new(folder.text().unwrap()).unwrap();
    let long_suffix = "\nprint(add(1, 2))".repeat(100);
    for (texts, files) in [
        ((PREFIX, LINE, SUFFIX), &json!([])),
        ((MARKS, "", MARKS), files),
        ((PREFIX, LINE, long_suffix.as_str()), files),
    ] {
        let mut ids = prompt_ids(&text, texts, files);
        for port in [machine.node, llama_port] {
            let answer = infill(port, texts, files);
            assert_eq!(answer["prompt"], text.text_of(&ids));
            assert_eq!(answer["tokens_evaluated"], ids.len());
        }
        assert_eq!(prefilled_after(llama_port, &ids), 1, "{ids:?}");
        // The comparison notices one other id.
        *ids.last_mut().unwrap() = 0;
        assert_eq!(prefilled_after(llama_port, &ids), 2);
    }
}

fn complete(port: u16, model: &str) -> (u16, Value) {
    let body = json!({
        "model": model, "prompt": format!("{PREFIX}{LINE}"), "suffix": SUFFIX, "max_tokens": 3, "temperature": 0,
    });
    post_to(port, "/v1/completions", &body)
}

#[test]
#[ignore = "large: `cargo xtask test servers`"]
fn prompts_equal_llama_servers_and_pass_through_to_it() {
    let (gguf, folder) = (installed("POMONA_TEST_CODE_MODEL"), tempfile::tempdir().unwrap());
    let mut command = Command::new(installed("POMONA_TEST_LLAMA_SERVER"));
    command.arg("-m").arg(&gguf);
    command.args(["--threads", "2", "--ctx-size", "8192", "--parallel", "1"]);
    let server = crate::adopted::serve(command, folder.path());
    let mut machine = Machine::empty();
    let (is_stored, _, errors) = machine.pomona(&["model", "pull", "--name", "own", gguf.to_str().unwrap()]);
    assert!(is_stored, "{errors}");
    machine.start_up("mlx");
    eventually("the model answers", SOON, || get_from(machine.node, "/v1/ready").0 == 200);

    let files = json!([{ "filename": "a.py", "text": MARKS }, { "text": "import os\n" }]);
    assert_same_tokens(&machine, server.port, &files);
    let before = infill(machine.node, (PREFIX, LINE, SUFFIX), &files);
    let after = infill(machine.node, (PREFIX, "    return a", SUFFIX), &files);
    assert!(after["timings"]["prompt_n"].as_u64().unwrap() <= 16, "{before} {after}");
    let (_, answer) = complete(machine.node, "own");
    assert_eq!(answer["usage"]["prompt_tokens"], 19, "{answer}");
    assert_eq!(answer["choices"][0]["text"], " a + b");
    let endless = json!({
        "input_prefix": PREFIX, "input_suffix": SUFFIX, "n_predict": 8000, "ignore_eos": true, "temperature": 2,
    });
    abandon(|| machine.json(&["nodes"]), || send_unread(machine.node, "/infill", &endless));

    let url = format!("http://127.0.0.1:{}/v1", server.port);
    machine.json(&["engine", "adopt", &url, "--name", "served-coder"]);
    eventually("the server answers", SOON, || complete(machine.node, "served-coder").0 == 200);
    let ours = infill(machine.node, (PREFIX, LINE, SUFFIX), &files);
    let theirs = infill(server.port, (PREFIX, LINE, SUFFIX), &files);
    assert_eq!(ours["model"], "served-coder");
    for field in ["content", "tokens_evaluated"] {
        assert_eq!(ours[field], theirs[field]);
    }
}
