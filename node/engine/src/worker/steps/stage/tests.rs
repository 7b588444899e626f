//! All stages of a prompt in one worker, with the activations passed on by hand.

use std::assert_matches;
use std::ops::Range;
use std::path::Path;

use mlx_rs::Dtype;
use pomona_common::protocol::engine::ModelOptions;
use pomona_common::request::stage::Stage;
use pomona_common::{Class, ClassReason, Failure, NodeId, Request, Sampling, Task};
use pomona_sched::{KvOp, KvSlot, KvSource, SequenceId, Tier};

use crate::fixtures::tiny_path;
use crate::kv::{Export, Extent, KvSlabs};
use crate::models::decoder::mtp::fixture::with_head;
use crate::pass::{Feed, Pass};
use crate::runtime::backend::Backend;
use crate::runtime::emulation::Emulation;
use crate::runtime::timeline::simulated;
use crate::worker::Worker;
use crate::worker::harness::{Engine, VOCAB, biased, model_name, request};
use crate::worker::stage::StageWork;

const TOKENS: u32 = 90;
/// Ends of the steps. One has a single token, whose states are written at once.
const STEP_ENDS: [u32; 4] = [40, 64, 65, TOKENS];

fn prompt(len: u32) -> Vec<u32> {
    (0..len).map(|nth| nth * nth % 1009 % VOCAB).collect()
}

fn stage_request(layers: Range<u32>) -> Request {
    Request {
        task: Task::Stage(Stage {
            first_layer: layers.start,
            end_layer: layers.end,
            upstream: (layers.start > 0).then(|| NodeId::from_bits(1)),
        }),
        class: Class::Background,
        ..request(&prompt(TOKENS), Sampling::greedy())
    }
}

fn stage(engine: &mut Engine, id: SequenceId) -> &mut StageWork {
    let sequence = engine.worker.sequences.get_mut(id).unwrap();
    sequence.stage.as_mut().unwrap()
}

fn compute(engine: &mut Engine, id: SequenceId, end: u32) {
    engine.worker.scheduler.limit_stage(id, end);
    engine.work_until(|worker| worker.scheduler.stage_progress(id) == Some(end));
}

/// All KV, states and windows of a row with so many tokens.
fn payload(kv: &KvSlabs, slot: KvSlot, end: u32) -> Vec<u8> {
    let extent = Extent { start: 0, end, is_tail: true };
    let source = KvSource { slot, checkpoint: None };
    let mut export = Export::new(0);
    while !kv.export(extent, source, &mut export).unwrap() {}
    export.payload
}

/// The payloads after each step, from passes through all layers.
fn whole_payloads(engine: &Engine) -> Vec<Vec<u8>> {
    let decoder = &engine.worker.models.lane(&model_name()).unwrap().decoder;
    let (mut kv, slot) = (decoder.new_slabs(), KvSlot::shared(256, 0));
    let resize = KvOp::Resize { slab: slot.slab, rows: 1, capacity: slot.capacity };
    kv.apply(resize).unwrap();
    let mut start = 0;
    Vec::from(STEP_ENDS.map(|end| {
        let feed = Feed { slot, start, tokens: prompt(end).split_off(start as usize), wants_logits: false };
        decoder.step(vec![feed], &mut kv).unwrap();
        start = end;
        payload(&kv, slot, end)
    }))
}

/// Compares the joined payloads of up to three stages with those of one pass, bit for bit.
fn assert_stages_add_up(engine: &mut Engine, case: &str) {
    let lane = engine.worker.models.lane(&model_name()).unwrap();
    let layers = lane.staging().unwrap().layers;
    let mut cuts = vec![0, 1, layers - 1, layers];
    cuts.dedup();
    let start = |cut: &[u32]| engine.start(stage_request(cut[0]..cut[1]));
    let ids: Vec<SequenceId> = cuts.windows(2).map(start).collect();
    for (end, whole) in STEP_ENDS.into_iter().zip(whole_payloads(engine)) {
        let (mut joined, mut activations) = (Vec::new(), Vec::new());
        for id in ids.iter().copied() {
            for piece in activations.chunks(1001) {
                stage(engine, id).push_input(piece);
            }
            compute(engine, id, end);
            activations = stage(engine, id).take_output();
            let slot = engine.worker.scheduler.kv_slot(id).unwrap();
            joined.extend(payload(&stage(engine, id).kv, slot, end));
        }
        assert!(activations.is_empty(), "{case}: the last stage sends nothing");
        assert!(whole.iter().any(|byte| *byte != 0), "{case}");
        assert_eq!(joined.len(), whole.len(), "{case}, at {end}");
        let first_difference = joined.iter().zip(&whole).position(|(a, b)| a != b);
        assert_eq!(first_difference, None, "{case}, at {end}, of {}", whole.len());
    }
    let of_stage = |id: &SequenceId| stage(engine, *id).kv.allocated_bytes();
    let allocated: u64 = ids.iter().map(of_stage).sum();
    let counted = engine.worker.scheduler.kv_allocated();
    // The scheduler counts a byte a token for layers without full attention.
    assert!(
        (allocated..=allocated + 3 * 256).contains(&counted),
        "{case}: {allocated} bytes are counted as {counted}"
    );
    for id in ids {
        engine.worker.cancel(id).unwrap();
    }
    assert_eq!(engine.worker.scheduler.kv_allocated(), 0, "{case}");
}

/// On a CPU, and with Metal's paths.
fn engines(folder: &Path, kv_bits: Option<u8>) -> impl Iterator<Item = (Engine, &'static str)> {
    let cpu = Backend { dtype: Dtype::Float32, ..Backend::detect() };
    let backends = [(cpu, "f32"), (Backend::emulated(Emulation::default()), "Metal")];
    backends.into_iter().map(move |(backend, name)| {
        let mut engine = Engine::on(backend, true);
        let options = ModelOptions { kv_bits, ..ModelOptions::default() };
        engine.load(folder, options).unwrap();
        (engine, name)
    })
}

#[test]
fn stages_give_the_kv_of_one_pass_in_every_family() {
    for tiny in [
        "llama3",
        "ministral3_q4",
        "qwen3_moe_q4",
        "qwen3_5",
        "qwen3_next_q4",
        "lfm2_q4",
        "gemma3",
        "gemma4_moe_q4",
        "gemma4_small",
        "gpt_oss_mxfp4",
        "glm4_moe_q4",
        "glm4_moe_lite",
        "minimax_q4",
        "muse_glimmer_q4",
        "laguna_q4",
        "nemotron_q4",
        "ling3_q4",
        "qwen4_moe_other",
    ] {
        for (mut engine, backend) in engines(&tiny_path(tiny), None) {
            assert_stages_add_up(&mut engine, &format!("{tiny}, {backend}"));
        }
    }
}

#[test]
fn stages_give_the_kv_of_one_pass_in_8_bits() {
    for tiny in ["wide128_llama", "wide256_qwen3_5", "glm4_moe_lite_q4"] {
        for (mut engine, backend) in engines(&tiny_path(tiny), Some(8)) {
            assert_stages_add_up(&mut engine, &format!("{tiny}, {backend}"));
        }
    }
}

#[test]
fn the_last_stage_computes_the_mtp_head() {
    let (folder, plain) = (with_head("qwen3_5", |_| {}), tiny_path("qwen3_5"));
    for ((mut engine, backend), (headless, _)) in engines(folder.path(), None).zip(engines(&plain, None)) {
        let [with, without] = [&engine, &headless].map(|one| one.worker.models.lane(&model_name()).unwrap());
        assert!(with.decoder.has_mtp_head(), "{backend}");
        assert_eq!(with.stage_layout(), without.stage_layout(), "{backend}");
        assert_stages_add_up(&mut engine, backend);
    }
}

fn interrupted(worker: &Worker, tier: Tier) -> Option<&Pass> {
    worker.steps.passes().get(&tier)?.pass.as_ref()
}

#[test]
fn an_editor_passes_a_stage_between_two_layers() {
    simulated::start();
    let mut engine = Engine::like_metal(&tiny_path("gemma3"), Emulation::default());
    let id = engine.start(stage_request(0..3));
    engine.worker.scheduler.limit_stage(id, TOKENS);
    let layer = |worker: &Worker| interrupted(worker, Tier::Stage).map(|pass| pass.layer);
    engine.work_until(|worker| layer(worker) == Some(1));
    let editor =
        engine.start(Request { class_reason: ClassReason::Header, ..request(&[70, 80, 5], biased(0.0, 1)) });
    engine.work_until(|worker| !worker.sequences[editor].answer.is_empty());
    assert_eq!(layer(&engine.worker), Some(1));
    compute(&mut engine, id, TOKENS);
}

#[test]
fn a_prefill_skips_the_layers_that_share_kv_unless_it_is_scored() {
    // A scored prompt also rests between the pieces of the sixth and last layer.
    for (task, deepest_rest) in [(Task::Generate, 3), (Task::Score, 6)] {
        simulated::start();
        let mut engine = Engine::like_metal(&tiny_path("gemma4_small"), Emulation::default());
        let mut knobs = engine.worker.scheduler.knobs().clone();
        knobs.background.prefill_chunk = 64;
        engine.worker.scheduler.set_knobs(knobs);
        engine.start(Request {
            task,
            class: Class::Background,
            max_tokens: 1,
            ..request(&prompt(TOKENS), biased(0.0, 1))
        });
        let mut deepest = 0;
        engine.work_until(|worker| {
            let pass = interrupted(worker, Tier::Background).filter(|pass| !pass.wants_logits());
            deepest = deepest.max(pass.map_or(0, |pass| pass.layer));
            worker.sequences.is_empty()
        });
        assert_eq!(deepest, deepest_rest);
    }
}

/// Works without waiting until a sequence fails.
fn failure(engine: &mut Engine) -> Option<Failure> {
    (0..20).find_map(|_| {
        engine.worker.work().unwrap();
        engine.take_failure()
    })
}

#[test]
fn activations_that_are_not_finite_fail_only_their_stage() {
    let mut engine = Engine::new(&tiny_path("gemma3"), false, false);
    engine.run(vec![request(&prompt(TOKENS), Sampling::greedy())]);
    let cached = engine.worker.scheduler.kv_allocated();
    assert!(cached > 0);
    for layers in [1..3, 3..4] {
        let id = engine.start(stage_request(layers));
        let bytes = stage(&mut engine, id).activation_bytes();
        stage(&mut engine, id).push_input(&vec![0xff; 20 * bytes]);
        engine.worker.scheduler.limit_stage(id, 20);
        let failure = failure(&mut engine);
        assert_matches!(failure, Some(Failure::Internal { .. }));
        assert_eq!(engine.worker.scheduler.kv_allocated(), cached);
    }
}

#[test]
fn a_stage_that_loses_its_row_fails() {
    let mut engine = Engine::new(&tiny_path("gemma3"), false, false);
    let id = engine.start(stage_request(0..2));
    compute(&mut engine, id, 40);
    engine.worker.drop_kv(&model_name());
    let failure = failure(&mut engine);
    assert_matches!(failure, Some(Failure::Internal { .. }));
    assert_eq!(engine.worker.scheduler.kv_allocated(), 0);
}

#[test]
fn stages_outside_the_model_or_its_vocabulary_are_refused() {
    // Its last two of six layers share KV.
    let mut engine = Engine::new(&tiny_path("gemma4_small"), false, false);
    let without_upstream = Task::Stage(Stage { first_layer: 1, end_layer: 2, upstream: None });
    for request in [
        stage_request(2..5),
        stage_request(2..2),
        Request { task: without_upstream, ..stage_request(1..2) },
        Request { prompt: vec![1, VOCAB].into(), ..stage_request(0..2) },
    ] {
        let task = request.task.clone();
        engine.start(request);
        let failure = engine.take_failure();
        assert_matches!(failure, Some(Failure::Invalid { .. }), "{task:?}: {failure:?}");
    }
    assert!(engine.worker.sequences.is_empty());
}
