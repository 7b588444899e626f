//! Long drafts with Metal's rules and six heads for each KV head, as the 27B has, on a GPU's clock.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use mlx_rs::ops::concatenate;
use mlx_rs::{Array, Dtype};
use pomona_common::protocol::engine::ModelOptions;
use pomona_common::{ClassReason, GenerationEvent, Request, Sampling, Task};
use pomona_sched::Tier;
use tempfile::TempDir;

use crate::models::decoder::mtp::fixture::counting_with_errors;
use crate::runtime::backend::Backend;
use crate::runtime::emulation::Emulation;
use crate::runtime::timeline::{self, simulated};
use crate::worker::Worker;
use crate::worker::harness::{Engine, biased, letters, request, with_long_context};

/// Tokens after which the counting model repeats itself.
const PERIOD: u32 = 64;
const PROMPT_TOKENS: u32 = PERIOD + 12;
const ANSWER_TOKENS: u32 = 640;

/// A copy of a tiny Qwen3.5 with three times its query heads, and a long context.
fn with_six_heads(source: &Path) -> TempDir {
    let mut tensors = BTreeMap::from_iter(Array::load_safetensors(source.join("model.safetensors")).unwrap());
    for (name, tensor) in &mut tensors {
        for (suffix, axis) in [("self_attn.q_proj.weight", 0), ("self_attn.o_proj.weight", 1)] {
            if name.ends_with(suffix) {
                *tensor = concatenate(&[tensor.clone(), tensor.clone(), tensor.clone()], axis).unwrap();
            }
        }
    }
    let config = std::fs::read(source.join("config.json")).unwrap();
    let mut config: serde_json::Value = serde_json::from_slice(&config).unwrap();
    assert_eq!(config["num_key_value_heads"], 2);
    config["num_attention_heads"] = 12.into();
    config["max_position_embeddings"] = 8192.into();
    let folder = tempfile::tempdir().unwrap();
    Array::save_safetensors(&tensors, None, folder.path().join("model.safetensors")).unwrap();
    std::fs::write(folder.path().join("config.json"), config.to_string()).unwrap();
    folder
}

fn counted(positions: std::ops::Range<u32>) -> Vec<u32> {
    positions.map(|position| position % PERIOD).collect()
}

/// An engine that has begun an agent's answer, which copies its prompt. An MTP head competes with the lookup.
fn copying() -> (Engine, TempDir) {
    simulated::start();
    let folder = with_six_heads(counting_with_errors(14).path());
    let mut engine = Engine::like_metal(folder.path(), Emulation::default());
    engine.start(Request {
        max_tokens: ANSWER_TOKENS,
        ..request(&counted(0..PROMPT_TOKENS), Sampling::greedy())
    });
    (engine, folder)
}

/// Tokens and finished layers of the step that rests between two slices.
fn interrupted(worker: &Worker) -> Option<(usize, usize)> {
    let pass = worker.steps.passes().get(&Tier::Unmarked)?.pass.as_ref()?;
    Some((pass.tokens(), pass.layer))
}

#[test]
fn a_prefill_reports_its_progress_only_if_a_client_waits() {
    for (task, is_wanted) in [(Task::WarmUp { max_tokens: 1 }, false), (Task::Generate, true)] {
        simulated::start();
        let folder = with_six_heads(counting_with_errors(14).path());
        let mut engine = Engine::like_metal(folder.path(), Emulation::default());
        engine.start(Request { max_tokens: 1, task, ..request(&counted(0..1200), Sampling::greedy()) });

        let mut reported = Vec::new();
        while !engine.worker.sequences.is_empty() {
            engine.worker.clock.skip(Duration::from_secs(1));
            timeline::sleep(engine.worker.work().unwrap());
            reported.extend(engine.take_events().into_iter().filter_map(|event| match event {
                GenerationEvent::Prefill { progress, best_ms } => Some((progress.done, best_ms)),
                _ => None,
            }));
        }

        assert_eq!(reported.len() > 2, is_wanted, "{reported:?}");
        assert!(reported.is_sorted_by_key(|(done, _)| *done), "{reported:?}");
        assert_eq!(matches!(reported.last(), Some((1200, Some(_)))), is_wanted, "{reported:?}");
    }
}

#[test]
fn an_answer_that_copies_gets_ten_tokens_a_step() {
    let (mut engine, _folder) = copying();
    let began = timeline::now();
    let answer = engine.run(Vec::new()).remove(0);
    assert_eq!(answer.tokens, counted(PROMPT_TOKENS..PROMPT_TOKENS + ANSWER_TOKENS));
    let steps = ANSWER_TOKENS - answer.reuse.accepted_tokens;
    // Four drafts would give at most 3.3 on this clock.
    let gain = (ANSWER_TOKENS * simulated::STEP).div_duration_f64(timeline::now() - began);
    assert!(10 * steps <= ANSWER_TOKENS && gain > 4.0, "{steps} steps, {gain}");
}

#[test]
fn an_editors_first_request_passes_a_step_with_long_drafts() {
    let (mut engine, _folder) = copying();
    engine.work_until(|worker| interrupted(worker) == Some((32, 1)));
    let editor = engine.start(Request {
        max_tokens: 4,
        class_reason: ClassReason::Header,
        ..request(&[70, 80, 5], Sampling::greedy())
    });
    engine.work_until(|worker| !worker.sequences[editor].answer.is_empty());
    assert_eq!(interrupted(&engine.worker), Some((32, 1)));
    let answers = engine.run(Vec::new());
    assert_eq!(answers[0].tokens, counted(PROMPT_TOKENS..PROMPT_TOKENS + ANSWER_TOKENS));
    assert_eq!(answers[1].tokens, [6, 7, 8, 9]);
}

#[test]
fn long_drafts_in_slices_change_no_answer() {
    let recurrent = with_six_heads(with_long_context("qwen3_5").path());
    for folder in [recurrent, with_long_context("gemma3")] {
        let answers = |speculates: bool| {
            simulated::start();
            let backend = Backend {
                dtype: Dtype::Float32,
                fixed_draft_depth: Some(31),
                ..Backend::emulated(Emulation::default())
            };
            let mut engine = Engine::on(backend, speculates);
            engine.load(folder.path(), ModelOptions::default()).unwrap();
            let mut is_sliced = false;
            let answers = [Sampling::greedy(), biased(0.0, 1), biased(2.0, 1)].map(|sampling| {
                engine.start(Request { max_tokens: 72, ..request(&letters(100), sampling) });
                engine.work_until(|worker| {
                    is_sliced |= interrupted(worker).is_some_and(|(tokens, _)| tokens == 32);
                    worker.sequences.is_empty()
                });
                engine.run(Vec::new()).remove(0)
            });
            assert_eq!(is_sliced, speculates);
            answers
        };
        let (drafted, plain) = (answers(true), answers(false));
        for (nth, (got, want)) in drafted.iter().zip(&plain).enumerate() {
            got.assert_equals(want, &format!("answer {nth}"));
        }
        assert!(drafted[2].has_right_and_wrong_drafts(), "{:?}", drafted[2]);
    }
}
