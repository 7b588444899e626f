//! Qwen 4 against mlx-vlm, beyond the logits that all families are held to. The goldens are made by `make_qwen4.py`.

use std::collections::BTreeMap;

use mlx_rs::{Array, Dtype};
use pomona_common::{EngineKnobs, Request, Sampling};
use pomona_engine::models::loader;
use pomona_store::ModelFolder;

use crate::fixtures::{self, with_long_context};
use crate::harness::Engine;
use crate::precision::{
    F32_TOLERANCE, backend_in, golden, largest_difference, logits_after, logits_by_chunk,
};

const MODELS: [&str; 3] = ["qwen4_moe_hf", "qwen4_moe_q4", "qwen4_moe_other"];

fn tokens(tiny: &str, field: &str) -> Vec<u32> {
    serde_json::from_value(golden(tiny)[field].take()).unwrap()
}

#[test]
fn greedy_tokens_are_those_of_mlx_vlm_alone_and_in_a_ragged_batch() {
    for (tiny, pipelines) in MODELS.into_iter().flat_map(|tiny| [(tiny, false), (tiny, true)]) {
        let (prompt, greedy) = (tokens(tiny, "prompt"), tokens(tiny, "greedy"));
        let from = |given: usize| Request {
            max_tokens: (greedy.len() - given) as u32,
            cache_salt: given as u64,
            ..fixtures::request(&[&prompt, &greedy[..given]].concat(), Sampling::greedy())
        };
        let mut engine = Engine::start_on(tiny, EngineKnobs::default(), Dtype::Float32, pipelines);
        assert_eq!(engine.run(0, &from(0)).tokens, greedy, "{tiny}");

        // The short row sees all its tokens, while the others select blocks.
        engine.submit(100, &fixtures::request(&prompt[..3], Sampling::greedy()));
        for given in [1, 2, 7] {
            engine.submit(given as u64, &from(given));
        }
        for given in [1, 2, 7] {
            assert_eq!(engine.take_answer(given as u64).tokens, greedy[given..], "{tiny}, from {given}");
        }
    }
}

#[test]
fn the_tolerance_would_catch_each_planted_mistake() {
    for tiny in ["qwen4_moe_hf", "qwen4_moe_q4"] {
        let mistakes = golden(tiny)["mistakes"].take();
        let mistakes = mistakes.as_object().unwrap();
        assert_eq!(mistakes.len(), 18);
        for (mistake, moved) in mistakes {
            assert!(moved.as_f64().unwrap() > 10.0 * f64::from(F32_TOLERANCE), "{tiny}: {mistake}");
        }
    }
}

#[test]
fn a_conversion_that_added_one_to_the_norms_gives_the_same_logits() {
    let folder = with_long_context("qwen4_moe_q4");
    let file = folder.path().join("model.safetensors");
    let mut tensors = BTreeMap::from_iter(Array::load_safetensors(&file).unwrap());
    for (name, tensor) in &mut tensors {
        if name.contains("norm") && !name.ends_with("linear_attn.norm.weight") {
            *tensor = tensor.add(Array::from_f32(1.0)).unwrap();
        }
        tensor.eval().unwrap();
    }
    Array::save_safetensors(&tensors, None, &file).unwrap();

    let model =
        loader::load(&ModelFolder::open(folder.path()).unwrap(), &backend_in(Dtype::Float32)).unwrap();
    let prompt = tokens("qwen4_moe_q4", "prompt");
    let logits = logits_by_chunk(&model, &prompt, 256).remove(0);
    assert!(largest_difference(&logits, &logits_after("qwen4_moe_q4", &prompt)) < F32_TOLERANCE);
}
