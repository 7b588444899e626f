use std::path::Path;

use mlx_rs::error::Exception;
use pomona_common::machine::device_failure::DeviceFault;
use pomona_common::machine::selftest::FastPath;
use pomona_common::protocol::engine::{EngineCommand, EngineEvent, ModelOptions};
use pomona_common::{Request, Sampling, Task};

use crate::models::decoder::mtp::fixture::with_head;
use crate::runtime::backend::Backend;
use crate::runtime::emulation::{Emulation, Fault};
use crate::runtime::timeline::simulated;
use crate::worker::Worker;
use crate::worker::harness::{
    Answer, Engine, biased, letters, model_name, replace_first, request, with_long_context, with_number,
    with_tokenizer,
};
use crate::worker::lane::Lane;

fn lane(worker: &mut Worker) -> &mut Lane {
    worker.models.lane_mut(&model_name()).unwrap()
}

fn plant(worker: &mut Worker, path: FastPath, fault: Fault) {
    lane(worker).decoder.backend.emulation.as_mut().unwrap().fault = Some((path, fault));
}

/// Metal's paths in f32, in which plain operations give the same tokens.
fn exact(folder: &Path, speculates: bool) -> Engine {
    let backend = Backend {
        dtype: mlx_rs::Dtype::Float32,
        fixed_draft_depth: Some(3),
        ..Backend::emulated(Emulation::default())
    };
    let mut engine = Engine::on(backend, speculates);
    engine.load(folder, ModelOptions::default()).unwrap();
    engine
}

fn assert_fails_and_caches_nothing(engine: &mut Engine, request: Request, case: &str) {
    let Answer { tokens, failure, .. } = engine.run(vec![request]).remove(0);
    assert!(tokens.is_empty(), "{case}: {tokens:?}");
    assert!(failure.is_some_and(|why| why.contains("NaN or infinity")), "{case}");
    assert_eq!(engine.worker.scheduler.kv_allocated(), 0, "{case}");
    assert!(engine.worker.scheduler.take_saves().is_empty(), "{case}");
}

#[test]
fn nan_or_infinity_in_any_kind_of_layer_fails_the_answer_and_caches_nothing() {
    for (tiny, tensor) in [
        ("qwen3_5", "layers.0.linear_attn.out_proj.weight"),
        ("qwen3_5", "layers.1.linear_attn.conv1d.weight"),
        ("qwen3_5", "layers.3.self_attn.v_proj.weight"),
        ("qwen3_5", "layers.3.mlp.down_proj.weight"),
        ("qwen3_5", "lm_head.weight"),
        ("gemma3", "layers.0.self_attn.k_proj.weight"),
        ("lfm2_q4", "layers.0.conv.conv.weight"),
        ("glm4_moe_lite", "layers.1.self_attn.kv_a_layernorm.weight"),
        ("nemotron_q4", "layers.0.mixer.conv1d.weight"),
        ("ling3_q4", "layers.0.attention.k_conv1d.weight"),
        ("qwen3_moe_q4", "layers.0.mlp.switch_mlp.down_proj.scales"),
        ("gemma4_small", "layers.1.post_per_layer_input_norm.weight"),
    ] {
        for (number, sampling) in [(f32::NAN, Sampling::greedy()), (f32::INFINITY, biased(1.0, 1))] {
            let folder = with_number(tiny, |name| name.ends_with(tensor), number);
            let mut engine = Engine::like_metal(folder.path(), Emulation::default());
            engine.worker.scheduler.enable_saves();
            let case = format!("{number} in {tensor} of {tiny}");
            assert_fails_and_caches_nothing(&mut engine, request(&letters(40), sampling), &case);
        }
    }
}

#[test]
fn a_chunk_without_logits_is_checked_in_its_last_layer() {
    let folder = with_number("qwen3_5", |name| name.ends_with("layers.3.self_attn.v_proj.weight"), f32::NAN);
    let mut engine = Engine::like_metal(folder.path(), Emulation::default());
    let id = engine.start(request(&letters(5000), Sampling::greedy()));
    engine.work_until(|worker| !lane(worker).recovery.unused().is_empty());
    assert_eq!(engine.worker.sequences[id].step_share_ms, 0.0, "no step has counted");
}

#[test]
fn a_scored_prompt_sends_no_nan() {
    let folder = with_number("qwen3_5", |name| name.ends_with("lm_head.weight"), f32::NAN);
    let scored = Request { task: Task::Score, ..request(&letters(40), biased(0.0, 0)) };
    assert_fails_and_caches_nothing(&mut exact(folder.path(), false), scored, "scored");
}

#[test]
fn a_faulty_fast_path_changes_no_answer_and_is_switched_off() {
    let folder = with_tokenizer("qwen3_5_moe_q4", 5);
    let constrained =
        Request { grammar: Some("start: /[a-c]{40}/".into()), ..request(&letters(9), biased(2.0, 2)) };
    let sampled = Sampling { temperature: 2.0, ..Sampling::default() };
    // Queued steps, steps with drafts, and a grammar.
    for (speculates, requests) in [
        (false, vec![request(&letters(70), sampled.clone()), request(&letters(20), sampled)]),
        (true, vec![request(&letters(70), biased(2.0, 1))]),
        (true, vec![constrained]),
    ] {
        let want = exact(folder.path(), speculates).run(requests.clone());
        for (fault, after) in [(Fault::Nan, 0), (Fault::Nan, 6), (Fault::Exception, 6)] {
            let mut engine = exact(folder.path(), speculates);
            let ids: Vec<_> = requests.iter().map(|one| engine.start(one.clone())).collect();
            engine.work_until(|worker| worker.sequences[ids[0]].answer.len() >= after);
            plant(&mut engine.worker, FastPath::JoinedExperts, fault);
            for (got, want) in engine.run(Vec::new()).iter().zip(&want) {
                got.assert_equals(want, &format!("{fault:?} after {after}"));
            }
            engine.worker.update_retries();
            let backend = &lane(&mut engine.worker).decoder.backend;
            assert!(!backend.uses(FastPath::JoinedExperts) && backend.uses(FastPath::FusedAttention));
        }
    }
}

#[test]
fn a_prompt_that_gives_nan_does_not_fail_its_neighbour() {
    let folder = with_number("untied_biased", |name| name.ends_with("embed_tokens.weight"), f32::NAN);
    let sound = request(&letters(30), biased(2.0, 1));
    let want = exact(folder.path(), false).run(vec![sound.clone()]);
    let mut engine = exact(folder.path(), false);
    let got = engine.run(vec![sound, request(&[5, 0, 6], biased(2.0, 1))]);
    got[0].assert_equals(&want[0], "beside NaN");
    assert!(got[1].failure.is_some() && got[1].tokens.is_empty(), "{got:?}");
    engine.worker.update_retries();
    assert!(lane(&mut engine.worker).decoder.backend.uses(FastPath::FusedAttention));
}

#[test]
fn nan_in_an_mtp_head_costs_only_the_head() {
    let folder = with_head("qwen3_5", |tensors| {
        let weight = tensors.get_mut("mtp.fc.weight").unwrap();
        *weight = replace_first(weight, f32::NAN);
    });
    let run = |engine: &mut Engine| engine.run(vec![request(&letters(30), Sampling::greedy())]).remove(0);
    let mut engine = exact(folder.path(), true);
    run(&mut engine).assert_equals(&run(&mut exact(folder.path(), false)), "without the head");
    let lane = lane(&mut engine.worker);
    assert!(lane.drafter.is_none() && lane.recovery.unused().is_empty());
}

#[test]
fn the_check_adds_no_wait() {
    simulated::start();
    let mut engine = exact(with_long_context("qwen3_5").path(), false);
    // Log-probabilities keep steps from being queued.
    let id = engine.start(request(&letters(30), biased(2.0, 1)));
    let mut waits_at = |tokens: usize| {
        engine.work_until(|worker| worker.sequences[id].answer.len() == tokens);
        simulated::waits()
    };
    let before = waits_at(5);
    assert_eq!(waits_at(25) - before, 20);
}

#[test]
fn an_error_of_mlx_is_retried_and_blames_nothing() {
    let (folder, request) = (with_long_context("plain"), request(&letters(50), Sampling::greedy()));
    let want = exact(folder.path(), false).run(vec![request.clone()]);
    let mut engine = exact(folder.path(), false);
    let id = engine.start(request);
    engine.work_until(|worker| worker.sequences[id].answer.len() == 3);
    let broken = lane(&mut engine.worker);
    broken.kv = broken.decoder.new_slabs();
    engine.run(Vec::new())[0].assert_equals(&want[0], "after the error");
    assert!(lane(&mut engine.worker).recovery.unused().is_empty());
}

#[test]
fn a_gpu_error_ends_the_engine_and_is_reported() {
    let folder = with_long_context("plain");
    let mut engine = exact(folder.path(), false);
    let id = engine.start(request(&letters(50), Sampling::greedy()));
    engine.work_until(|worker| worker.sequences[id].answer.len() == 1);

    let failed = super::FailedStep { model: model_name(), ids: vec![id], rows: vec![1] };
    let error = Exception::custom("[METAL] Command buffer execution failed: Impacting Interactivity");
    assert!(engine.worker.recover(&failed, error.into()).is_err());

    let reported = engine.take_all_events().into_iter().find_map(|event| match event {
        EngineEvent::DeviceFailed(failure) => Some((failure.fault, failure.launch?.keys)),
        _ => None,
    });
    assert_eq!(reported, Some((DeviceFault::Watchdog, 50)));
}

#[test]
fn a_kernel_is_a_suspect_only_if_it_served_the_rows_of_the_step() {
    let kernels = |rows: &[u32]| {
        let failed = super::FailedStep {
            model: model_name(),
            ids: (0..rows.len() as u64).collect(),
            rows: rows.to_vec(),
        };
        let suspects = failed.suspects();
        FastPath::KERNELS.map(|kernel| suspects.contains(&kernel))
    };
    // Attention runs for each row of several tokens alone, and products for all tokens together.
    assert_eq!(kernels(&[1; 8]), [false, true]);
    assert_eq!(kernels(&[8, 8, 8]), [true, false]);
    assert_eq!(kernels(&[3, 3]), [true, true]);
    assert_eq!(kernels(&[5, 512]), [true, false]);
    assert_eq!(kernels(&[1, 512]), [false, false]);
}

#[test]
fn a_table_that_cannot_be_read_fails_the_request_without_a_token_until_the_model_is_loaded_again() {
    let folder = with_long_context("qwen4_moe_q4");
    let file = folder.path().join("model.safetensors");
    let ask = |engine: &mut Engine| engine.run(vec![request(&letters(40), Sampling::greedy())]).remove(0);
    let expected = ask(&mut Engine::new(folder.path(), false, false));

    for pipelines in [false, true] {
        let mut engine = Engine::new(folder.path(), false, pipelines);
        let whole = std::fs::read(&file).unwrap();
        std::fs::write(&file, &whole[..8]).unwrap();
        let failed = ask(&mut engine);
        let cause = failed.failure.unwrap_or_default();
        assert!(failed.tokens.is_empty() && cause.contains("n-gram table cannot be read"), "{cause}");

        std::fs::write(&file, whole).unwrap();
        engine.worker.handle_command(EngineCommand::Unload(model_name())).unwrap();
        engine.load(folder.path(), ModelOptions::default()).unwrap();
        ask(&mut engine).assert_equals(&expected, "loaded again");
    }
}
