//! Qwen3's reranker in 4 bits, from its pull to its scores, against those of `node/engine/tests/make_rerankers.py`.

use std::fs;
use std::path::Path;

use pomona_tests::{Machine, SOON, eventually, get_from, post_to};
use serde_json::Value;

#[test]
fn converted_reranker_gives_the_scores_of_the_publishers_recipe() {
    let tiny = Path::new(env!("CARGO_MANIFEST_DIR")).join("../node/engine/tests/encoders/qwen3_reranker_q4");
    let read = |name: &str| serde_json::from_slice::<Value>(&fs::read(tiny.join(name)).unwrap()).unwrap();
    let home = tempfile::tempdir().unwrap();
    let folder = home.path().join("Qwen3-Reranker-4bit");
    fs::create_dir(&folder).unwrap();
    for name in ["model.safetensors", "tokenizer.json"] {
        fs::copy(tiny.join(name), folder.join(name)).unwrap();
    }
    let mut config = read("config.json");
    config.as_object_mut().unwrap().remove("pomona_encoder");
    fs::write(folder.join("config.json"), config.to_string()).unwrap();

    let mut machine = Machine::empty();
    let (ok, _, errors) = machine.pomona(&["model", "pull", "--name", "m", folder.to_str().unwrap()]);
    assert!(ok, "{errors}");
    machine.start_node("mlx");
    let cases = read("scores.json");
    for case in cases.as_array().unwrap() {
        let mut body = case["request"].clone();
        body["model"] = "m".into();
        eventually("it reranks", SOON, || {
            get_from(machine.node, "/v1/ready").0 == 200
                && post_to(machine.node, "/v1/rerank", &body).0 == 200
        });
        let (_, answer) = post_to(machine.node, "/v1/rerank", &body);
        let results = answer["results"].as_array().unwrap();
        assert_eq!(results.len(), 3, "{answer}");
        for result in results {
            let expected = case["scores"][result["index"].as_u64().unwrap() as usize].as_f64().unwrap();
            let score = result["relevance_score"].as_f64().unwrap();
            // A GPU computes in 16 bits.
            assert!((score - expected).abs() < 0.01, "{expected}: {answer}");
        }
    }
}
