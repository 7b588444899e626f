//! From a chat's body to its tokens, against what transformers computes for the same conversation.

use std::fs;

use pomona_store::{ModelFolder, text_bundle};
use pomona_tests::batches::CHAT;
use pomona_tests::images::{fixture, part};
use pomona_tests::post_to;
use pomona_text::ModelText;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{GEMMA, QWEN, machine, start, top_logprobs};

/// One of each family; the engine's own tests have the other variants and layouts.
const MODELS: [&str; 5] = [QWEN, "qwen3_vl", GEMMA, "gemma3", "mistral3_mlx"];
const TOP: usize = 20;
/// Twice that of a logit, since a log-probability is a difference of logits.
const TOLERANCE: f64 = 2e-3;

#[derive(Deserialize)]
struct Golden {
    messages: Vec<Value>,
    prompt: Vec<u32>,
    greedy: Vec<u32>,
    logits: Vec<f64>,
    last_logits: Vec<f64>,
}

impl Golden {
    /// Has the pictures as the tower sees them, since resamplers differ by more than the tolerance.
    fn chat(&self, model: &str) -> Value {
        let mut messages = self.messages.clone();
        let contents = messages.iter_mut().filter_map(|message| message["content"].as_array_mut());
        for image in contents.flatten().filter(|item| item["type"] == "image") {
            let file = fixture(model).join(image["name"].as_str().unwrap());
            *image = part(&file.with_extension("resized.png"));
        }
        json!({
            "model": model, "messages": messages, "temperature": 0, "max_tokens": self.greedy.len(),
            "ignore_eos": true, "logprobs": true, "top_logprobs": TOP,
        })
    }
}

fn assert_close(top: &[f64], logits: &[f64], case: &str) {
    let log_sum = logits.iter().map(|logit| logit.exp()).sum::<f64>().ln();
    let mut expected: Vec<f64> = logits.iter().map(|logit| logit - log_sum).collect();
    expected.sort_by(|a, b| b.total_cmp(a));
    assert_eq!(top.len(), TOP, "{case}");
    for (got, expected) in top.iter().zip(expected) {
        assert!((got - expected).abs() < TOLERANCE, "{case}: {got}, not {expected}");
    }
}

#[test]
fn real_engine_answers_chats_with_images_as_transformers_does() {
    let mut machine = machine(&MODELS);
    start(&mut machine, &MODELS);
    for model in MODELS {
        let folder = ModelFolder::open(&machine.path("node/models").join(model)).unwrap();
        let text = ModelText::new(text_bundle(&folder.path, &folder.config).unwrap()).unwrap();
        let goldens = fs::read(fixture(model).join("golden.json")).unwrap();
        let goldens: Value = serde_json::from_slice(&goldens).unwrap();
        for name in ["one", "two", "turns"] {
            let (case, golden) = (format!("{model}, {name}"), Golden::deserialize(&goldens[name]).unwrap());
            let (status, answer) = post_to(machine.node, CHAT, &golden.chat(model));
            assert_eq!(status, 200, "{case}: {answer}");
            assert_eq!(answer["usage"]["prompt_tokens"], golden.prompt.len(), "{case}");
            let scored = answer["choices"][0]["logprobs"]["content"].as_array().unwrap();
            let tokens: Vec<&str> = scored.iter().map(|item| item["token"].as_str().unwrap()).collect();
            let greedy: Vec<String> = golden.greedy.iter().map(|id| text.token_text(*id)).collect();
            assert_eq!(tokens, greedy, "{case}");
            let top = top_logprobs(&answer);
            assert_close(&top[0], &golden.logits, &case);
            assert_close(top.last().unwrap(), &golden.last_logits, &case);
        }
    }
}
