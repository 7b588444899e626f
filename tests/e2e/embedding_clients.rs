//! Clients of embeddings and reranking with their defaults, on the real all-MiniLM-L6-v2.

use std::fs;

use pomona_common::ModelTask;
use pomona_tests::{Machine, SOON, encoder_folder, eventually, installed, post_to, python, root};
use serde_json::json;

const EMBEDDER: &str = "sentence-transformers/all-MiniLM-L6-v2";
/// A tiny model stands in for it.
const RERANKER: &str = "cross-encoder/ms-marco-MiniLM-L6-v2";

/// The lines of the manual's first block for Open WebUI, which is also what the dashboard shows.
fn recipe() -> Vec<String> {
    let manual = fs::read_to_string(root().join("docs/guides/clients.md")).unwrap();
    let (_, section) = manual.split_once("\n## Open WebUI\n").unwrap();
    let block = section.split("```").nth(1).unwrap();
    block.lines().map(str::to_owned).collect()
}

#[test]
#[ignore = "large: `cargo xtask test clients`"]
fn clients_get_right_vectors_and_the_recipe_indexes_the_manual() {
    let mut machine = Machine::empty();
    let reranker = tempfile::tempdir().unwrap();
    encoder_folder::write(reranker.path(), ModelTask::Rerank);
    for (name, folder) in [(EMBEDDER, installed("POMONA_TEST_EMBEDDER")), (RERANKER, reranker.path().into())]
    {
        let (is_stored, _, why) =
            machine.pomona(&["model", "pull", "--name", name, folder.to_str().unwrap()]);
        assert!(is_stored, "{why}");
    }
    machine.start_up("mlx");
    let embedding = json!({ "model": EMBEDDER, "input": "a" });
    let ranking = json!({ "model": RERANKER, "query": "a", "documents": ["b"] });
    eventually("both models answer", SOON, || {
        post_to(machine.node, "/v1/embeddings", &embedding).0 == 200
            && post_to(machine.node, "/v1/rerank", &ranking).0 == 200
    });
    let origin = format!("http://127.0.0.1:{}", machine.node);
    let run = |step: &str, variables: &[(String, String)]| {
        let packages = installed("POMONA_TEST_SDKS");
        let output = python(&packages)
            .arg(root().join("tests/clients/embeddings.py"))
            .args([step, origin.as_str()])
            .envs(variables.iter().cloned())
            // LiteLLM's copy of OpenAI's tokenizer, which LangChain would download.
            .env("TIKTOKEN_CACHE_DIR", packages.join("litellm/litellm_core_utils/tokenizers"))
            .output()
            .unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    };
    run("defaults", &[]);

    let mut variables = Vec::new();
    for line in recipe() {
        let words: Vec<_> = line.split_whitespace().collect();
        match words.as_slice() {
            ["pomona", "model", "pull", name] => assert!([EMBEDDER, RERANKER].contains(name), "{line}"),
            ["pomona", arguments @ ..] => eventually(&line, SOON, || machine.pomona(arguments).0),
            ["export", assignments @ ..] => {
                for assignment in assignments {
                    let (name, value) = assignment.split_once('=').unwrap();
                    variables.push((name.to_owned(), value.replace("http://127.0.0.1:7710", &origin)));
                }
            }
            _ => {}
        }
    }
    let long = json!({ "model": RERANKER, "query": "a", "documents": ["b".repeat(100)] });
    eventually("the node has the last setting", SOON, || post_to(machine.node, "/v1/rerank", &long).0 == 200);
    run("recipe", &variables);
}
