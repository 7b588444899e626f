//! Weights that are overwritten in memory, with Metal's paths.

use std::path::Path;
use std::time::Duration;

use mlx_rs::Array;
use pomona_common::machine::selftest::FastPath;
use pomona_common::machine::tuning::Verdict;
use pomona_common::protocol::engine::{EngineEvent, ModelOptions};
use pomona_common::{Failure, GenerationEvent, Hints, Request, Sampling, Task};

use crate::models::decoder::{Decoder, Mlp};
use crate::runtime::backend::Backend;
use crate::runtime::device::overwrite;
use crate::runtime::emulation::Emulation;
use crate::runtime::timeline::{self, simulated};
use crate::worker::harness::{
    Engine, disk_cache, letters, model_name, request, with_long_context, with_number,
};

const TINY: &str = "qwen3_5_moe_q4";
/// Bytes that make numbers NaN, and bytes that make them 0.75.
const NAN: u8 = 0xff;
const FINITE: u8 = 0x3f;

fn decoder(engine: &Engine) -> &Decoder {
    &engine.worker.models.lane(&model_name()).unwrap().decoder
}

fn fill(array: &Array, value: u8) {
    overwrite(array, 0..array.nbytes(), value);
}

fn spoil_norm(engine: &Engine, value: u8) {
    fill(&decoder(engine).layers[1].input_norm, value);
}

fn turn(tokens: u32) -> Request {
    Request {
        hints: Hints { boundaries: vec![tokens - 3], ..Hints::default() },
        max_tokens: 8,
        ..request(&letters(tokens), Sampling::greedy())
    }
}

/// The events by which the node learns of a rejected model, in their order.
fn rejection(engine: &Engine) -> Vec<&'static str> {
    let name = |event| match event {
        EngineEvent::LoadFailed { .. } => Some("load failed"),
        EngineEvent::Unloaded(_) => Some("unloaded"),
        EngineEvent::Sequence { event, .. } => match event {
            GenerationEvent::Failed(Failure::EngineLost) => Some("start again"),
            GenerationEvent::Failed(Failure::SpoiledAnswer) => Some("spoiled answer"),
            GenerationEvent::Failed(_) => Some("failed"),
            GenerationEvent::Chunk(_) => Some("token"),
            _ => None,
        },
        _ => None,
    };
    engine.take_all_events().into_iter().filter_map(name).collect()
}

fn work_while_loaded(engine: &mut Engine) {
    for _ in 0..100 {
        if engine.worker.models.contains(&model_name()) {
            timeline::sleep(engine.worker.work().unwrap());
        }
    }
}

#[test]
fn a_change_is_found_wherever_a_short_pass_does_not_look() {
    fn last_expert(decoder: &Decoder) -> &Array {
        let Mlp::Experts(experts) = &decoder.layers[2].mlp else {
            panic!("no experts");
        };
        experts.down.arrays()[0]
    }
    fn last_token(decoder: &Decoder) -> &Array {
        decoder.embedding.weight.arrays()[0]
    }
    for weights in [last_expert, last_token] {
        let mut engine = Engine::like_metal(with_long_context(TINY).path(), Emulation::default());
        engine.run(vec![turn(40)]);
        assert!(engine.worker.verify_now(&model_name()).unwrap());
        let array = weights(decoder(&engine));
        overwrite(array, array.nbytes() - 4..array.nbytes(), 0);
        assert!(!engine.worker.verify_now(&model_name()).unwrap());
    }
}

#[test]
fn a_step_that_fails_on_spoiled_weights_starts_again_after_a_reload() {
    let folder = with_long_context(TINY);
    let mut engine = Engine::like_metal(folder.path(), Emulation::default());
    let want = engine.run(vec![turn(40)]).remove(0);
    spoil_norm(&engine, NAN);
    engine.start(turn(40));
    work_while_loaded(&mut engine);
    assert_eq!(rejection(&engine), ["load failed", "start again", "unloaded"]);
    engine.load(folder.path(), ModelOptions::default()).unwrap();
    engine.run(vec![turn(40)])[1].assert_equals(&want, "after the reload");
}

#[test]
fn only_sequences_without_output_start_again_after_spoiled_weights() {
    let folder = with_long_context(TINY);
    let mut engine = Engine::like_metal(folder.path(), Emulation::default());
    let answering = engine.start(Request { max_tokens: 200, ..turn(40) });
    engine.work_until(|worker| !worker.sequences[answering].answer.is_empty());
    // Its tokens are those of another node.
    engine.start(Request { resume: letters(2), ..turn(30) });

    spoil_norm(&engine, FINITE);
    assert!(!engine.worker.verify_now(&model_name()).unwrap());
    let mut events = rejection(&engine);
    events.sort_unstable();
    assert_eq!(events, ["load failed", "spoiled answer", "start again", "unloaded"]);
}

#[test]
fn scores_from_spoiled_weights_are_not_continued() {
    let folder = with_long_context(TINY);
    let mut engine = Engine::like_metal(folder.path(), Emulation::default());
    let sampling = Sampling { top_logprobs: Some(0), ..Sampling::greedy() };
    let scoring = engine.start(Request { task: Task::Score, ..request(&letters(1500), sampling) });
    while engine.worker.sequences[scoring].scored == 1 {
        timeline::sleep(engine.worker.work().unwrap());
    }

    spoil_norm(&engine, FINITE);
    assert!(!engine.worker.verify_now(&model_name()).unwrap());
    assert!(rejection(&engine).ends_with(&["load failed", "spoiled answer", "unloaded"]));
}

#[test]
fn an_unload_that_finds_spoiled_weights_lets_no_answer_continue() {
    let (model, disk) = (with_long_context(TINY), tempfile::tempdir().unwrap());
    let mut engine = Engine::like_metal(model.path(), Emulation::default());
    engine.worker.change_settings(|settings| settings.disk_cache = Some(disk_cache(disk.path(), &[0])));
    engine.run(vec![turn(1100)]);
    let answering = engine.start(Request { max_tokens: 200, ..request(&[9, 10, 11], Sampling::greedy()) });
    engine.work_until(|worker| !worker.sequences[answering].answer.is_empty());

    spoil_norm(&engine, FINITE);
    engine.worker.unload(model_name()).unwrap();
    assert_eq!(rejection(&engine), ["spoiled answer", "unloaded"]);
}

#[test]
fn work_with_only_short_prompts_meets_a_canary() {
    for is_spoiled in [false, true] {
        simulated::start();
        let folder = with_long_context(TINY);
        let mut engine = Engine::on(Backend::emulated(Emulation::default()), false);
        engine.load(folder.path(), ModelOptions::default()).unwrap();
        if is_spoiled {
            spoil_norm(&engine, FINITE);
        }

        // These steps take six simulated seconds.
        engine.start(Request { max_tokens: 100, ..request(&letters(3), Sampling::greedy()) });
        while !engine.worker.sequences.is_empty() {
            timeline::sleep(engine.worker.take_turn().unwrap());
        }
        assert_eq!(rejection(&engine).contains(&"spoiled answer"), is_spoiled);
        assert_eq!(engine.worker.models.contains(&model_name()), !is_spoiled);
    }
}

#[test]
fn kv_of_spoiled_weights_reaches_no_disk() {
    let stop = |engine: &mut Engine| engine.worker.save_before_stop();
    let unload = |engine: &mut Engine| {
        engine.worker.unload(model_name()).unwrap();
        engine.worker.save_before_stop();
    };
    for end in [stop, unload] {
        for is_spoiled in [false, true] {
            let (model, disk) = (with_long_context(TINY), tempfile::tempdir().unwrap());
            let mut engine = Engine::like_metal(model.path(), Emulation::default());
            engine
                .worker
                .change_settings(|settings| settings.disk_cache = Some(disk_cache(disk.path(), &[0])));
            if is_spoiled {
                spoil_norm(&engine, FINITE);
            }
            assert_eq!(engine.run(vec![turn(1100)])[0].failure, None);
            end(&mut engine);
            assert_eq!(pomona_store::blocks::scopes(disk.path()).unwrap().is_empty(), is_spoiled);
        }
    }
}

/// An engine in the first slices of a trial.
fn in_trial(model: &Path, records: &Path) -> Engine {
    simulated::start();
    let backend = Backend::emulated(Emulation::default()).without(FastPath::ON_PROBATION);
    let mut engine = Engine::on(backend, false);
    engine.worker.change_settings(|settings| {
        settings.tuning_folder = Some(records.display().to_string());
        settings.may_tune = true;
    });
    engine.load(model, ModelOptions::default()).unwrap();
    timeline::sleep(Duration::from_secs(10));
    assert!(engine.worker.tune(Duration::MAX).unwrap().is_zero());
    engine
}

#[test]
fn a_trial_that_spoils_weights_costs_no_token_and_stays_off() {
    for is_interrupted in [false, true] {
        let (model, records) = (with_long_context(TINY), tempfile::tempdir().unwrap());
        let mut engine = in_trial(model.path(), records.path());
        spoil_norm(&engine, FINITE);
        if is_interrupted {
            engine.start(turn(40));
            assert_eq!(rejection(&engine), ["load failed", "start again", "unloaded"]);
        } else {
            assert!((0..100).any(|_| !engine.worker.tune(Duration::MAX).unwrap().is_zero()));
            assert_eq!(rejection(&engine), ["load failed", "unloaded"]);
        }
        engine.load(model.path(), ModelOptions::default()).unwrap();
        let record = engine.worker.tuner.tuning(&model_name()).unwrap().record();
        assert_eq!(record.verdicts, [(FastPath::JoinedExperts, Verdict::Spoiled)].into());
        assert!(record.pending.is_empty() && decoder(&engine).backend.uses(FastPath::JoinedExperts));
    }
}

#[test]
fn damaged_files_are_refused_at_their_reload() {
    let damaged = with_number("qwen3_5", |name| name.ends_with("lm_head.weight"), f32::NAN);
    let mut engine = Engine::like_metal(damaged.path(), Emulation::default());
    engine.start(turn(40));
    work_while_loaded(&mut engine);
    assert_eq!(rejection(&engine), ["failed", "load failed", "unloaded"]);
    let refused = engine.load(damaged.path(), ModelOptions::default());
    assert!(refused.is_err_and(|why| why.contains("files are probably damaged")));
    assert_eq!(engine.load(with_long_context("qwen3_5").path(), ModelOptions::default()), Ok(()));
}
