use mlx_rs::Dtype;
use pomona_common::protocol::engine::ModelOptions;
use pomona_common::{Class, ClassReason, EngineKnobs, Request, Sampling};
use pomona_sched::SequenceId;

use crate::runtime::backend::Backend;
use crate::runtime::emulation::Emulation;
use crate::runtime::timeline::simulated;
use crate::worker::Worker;
use crate::worker::harness::{Engine, biased, kv_addresses, letters, request, with_long_context};

/// On the simulated clock, a layer of a prompt takes several slices of the first length, and a slice of the second holds
/// several layers.
const SLICES_MS: [u32; 2] = [30, 2500];

fn engine(tiny: &str, slice_ms: u32, pipelines: bool) -> Engine {
    simulated::start();
    let backend = Backend { dtype: Dtype::Float32, pipelines, ..Backend::emulated(Emulation::default()) };
    let mut engine = Engine::on(backend, false);
    let mut knobs = EngineKnobs { slice_ms, ..EngineKnobs::default() };
    knobs.interactive.prefill_chunk = 32;
    engine.worker.change_settings(|settings| settings.knobs = knobs);
    engine.load(with_long_context(tiny).path(), ModelOptions::default()).unwrap();
    engine
}

fn long_prompt() -> Request {
    Request { max_tokens: 6, ..request(&letters(900), biased(2.0, 1)) }
}

fn rests_between_slices(worker: &Worker) -> bool {
    !worker.steps.passes().is_empty()
}

/// Runs a prompt. Returns whether the GPU had work at each rest between two slices.
fn busy_rests(engine: &mut Engine, id: SequenceId) -> Vec<bool> {
    let mut busy = Vec::new();
    engine.work_until(|worker| {
        busy.extend(rests_between_slices(worker).then(|| !simulated::backlog().is_zero()));
        !worker.sequences[id].answer.is_empty()
    });
    assert!(busy.len() > 4, "{busy:?}");
    busy
}

#[test]
fn a_lone_prompt_keeps_the_gpu_busy_and_its_answer() {
    for tiny in ["untied_biased", "qwen3_5", "gemma3", "qwen3_5_moe_q4", "qwen4_moe_q4"] {
        let want = engine(tiny, 30, false).run(vec![long_prompt()]).remove(0);
        for slice_ms in SLICES_MS {
            let mut engine = engine(tiny, slice_ms, true);
            let id = engine.start(long_prompt());
            let mut rests = 0;
            engine.work_until(|worker| {
                rests += u32::from(rests_between_slices(worker));
                assert!(!rests_between_slices(worker) || worker.steps.has_queued(), "{tiny}, {slice_ms} ms");
                !worker.sequences[id].answer.is_empty()
            });
            assert!(rests > 4, "{tiny}, {slice_ms} ms");
            engine.run(Vec::new())[0].assert_equals(&want, &format!("{tiny}, {slice_ms} ms"));
        }
    }
}

#[test]
fn overlapped_slices_write_their_kv_in_place() {
    for slice_ms in SLICES_MS {
        let mut engine = engine("gemma3", slice_ms, true);
        let id = engine.start(long_prompt());
        // A new slab's arrays are zeros that nothing has computed.
        engine.work_until(|worker| kv_addresses(worker, id).is_some());

        let (first, mut compared) = (kv_addresses(&engine.worker, id), 0);
        engine.work_until(|worker| {
            assert_eq!(kv_addresses(worker, id), first, "{slice_ms} ms");
            compared += u32::from(!simulated::backlog().is_zero());
            !worker.sequences[id].answer.is_empty()
        });
        assert!(compared > 3, "{slice_ms} ms: {compared}");
    }
}

#[test]
fn slices_of_a_paced_prompt_or_beside_another_sequence_leave_the_gpu_idle() {
    let mut paced = engine("qwen3_5", 30, true);
    paced.worker.change_settings(|settings| settings.agent_pace = 50);
    let id = paced.start(long_prompt());
    assert!(!busy_rests(&mut paced, id).contains(&true));

    let mut shared = engine("qwen3_5", 30, true);
    let id = shared.start(long_prompt());
    shared.start(Request { class: Class::Batch, ..request(&letters(5000), Sampling::greedy()) });
    assert!(!busy_rests(&mut shared, id).contains(&true));
}

#[test]
fn an_editor_or_a_cancel_after_a_queued_slice_changes_no_answer() {
    let editor = Request { class_reason: ClassReason::Header, ..request(&[70, 80, 5], Sampling::greedy()) };
    let mut plain = engine("qwen3_5", 30, false);
    let [prompt_wanted, editor_wanted] =
        [long_prompt(), editor.clone()].map(|one| plain.run(vec![one]).remove(0));

    for (slice_ms, slices) in SLICES_MS.into_iter().flat_map(|ms| [1, 2, 3, 6].map(|slices| (ms, slices))) {
        let case = format!("after {slices} slices of {slice_ms} ms");
        let queue_slices = |engine: &mut Engine| {
            let (id, mut left) = (engine.start(long_prompt()), slices);
            engine.work_until(|worker| {
                left -= u32::from(rests_between_slices(worker));
                left == 0
            });
            id
        };

        let mut passed = engine("qwen3_5", slice_ms, true);
        queue_slices(&mut passed);
        let answers = passed.run(vec![editor.clone()]);
        answers[0].assert_equals(&prompt_wanted, &case);
        answers[1].assert_equals(&editor_wanted, &case);

        let mut cancelled = engine("qwen3_5", slice_ms, true);
        let id = queue_slices(&mut cancelled);
        cancelled.worker.cancel(id).unwrap();
        cancelled.run(vec![long_prompt()])[1].assert_equals(&prompt_wanted, &case);
    }
}
