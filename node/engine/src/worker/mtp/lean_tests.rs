//! Drafts from a part of a vocabulary of 248,320 tokens.

use std::path::Path;

use pomona_common::machine::selftest::FastPath;
use pomona_common::protocol::engine::ModelOptions;
use pomona_common::{Request, Sampling};

use crate::models::decoder::mtp::fixture::{counting_in_a_large_vocabulary, large_id};
use crate::worker::harness::{Answer, Engine, model_name, request};

fn load(folder: &Path, speculates: bool, pipelines: bool) -> Engine {
    let mut engine = Engine::without_model(speculates, pipelines, Some(2));
    engine.load(folder, ModelOptions::default()).unwrap();
    engine
}

/// The answer to tokens of the counting model.
fn answer(engine: &mut Engine, prompt: &[u32], sampling: Sampling, max_tokens: u32) -> Answer {
    let prompt: Vec<u32> = prompt.iter().copied().map(large_id).collect();
    let request = Request { max_tokens, ..request(&prompt, sampling) };
    engine.run(vec![request]).remove(0)
}

#[test]
fn lean_drafts_name_the_rare_tokens_of_their_own_conversation() {
    let folder = counting_in_a_large_vocabulary();
    let mut engine = load(folder.path(), true, false);
    let misses = |engine: &mut Engine, prompt: &[u32]| {
        let Answer { tokens, reuse, .. } = answer(engine, prompt, Sampling::greedy(), 16);
        assert_eq!(tokens, (1..=16).map(large_id).collect::<Vec<_>>());
        assert!(reuse.drafted_tokens >= 6, "{reuse:?}");
        reuse.drafted_tokens - reuse.accepted_tokens
    };
    // Backwards, so that the n-gram lookup finds no match.
    assert_eq!(misses(&mut engine, &(0..=20).rev().collect::<Vec<_>>()), 0);
    assert!(misses(&mut engine, &[70, 80, 0]) > 0);

    let decoder = &mut engine.worker.models.lane_mut(&model_name()).unwrap().decoder;
    decoder.backend = decoder.backend.clone().without([FastPath::LeanDrafts]);
    assert_eq!(misses(&mut engine, &[80, 70, 0]), 0);
}

#[test]
fn lean_drafts_change_no_answer() {
    let folder = counting_in_a_large_vocabulary();
    let noisy = Sampling { temperature: 4.0, seed: 3, ..Sampling::default() };
    let filtered =
        Sampling { temperature: 1.0, top_k: 20, top_p: 0.95, presence_penalty: 1.5, ..noisy.clone() };
    for pipelines in [false, true] {
        let run = |speculates: bool| {
            let mut engine = load(folder.path(), speculates, pipelines);
            [(&noisy, 32), (&filtered, 8), (&Sampling::greedy(), 8)]
                .map(|(sampling, tokens)| answer(&mut engine, &[70, 80, 0], sampling.clone(), tokens))
        };
        let (lean, plain) = (run(true), run(false));
        for (nth, (got, want)) in lean.iter().zip(&plain).enumerate() {
            got.assert_equals(want, &format!("{pipelines}, answer {nth}"));
            assert!(got.reuse.drafted_tokens > 0, "{got:?}");
        }
        // Only noise chooses among equal logits, so a draft is right only with the noise of its real id.
        assert!(lean[0].has_right_and_wrong_drafts(), "{pipelines}: {lean:?}");
    }
}
