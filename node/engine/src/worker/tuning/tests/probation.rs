//! The variants that are off until they win: their trials, their checks at load, and their stalls.

use std::assert_matches;

use pomona_common::Request;
use pomona_common::machine::tuning::{RunningStep, STEP_FILE};

use super::*;
use crate::tuning::tuner::measure;
use crate::worker::harness::{Answer, biased, model_name};

const FOLDED: FastPath = FastPath::FoldedAttention;
/// Both kernels cover it.
const TINY: &str = "wide64_qwen3";

/// An M4 in f32 with 4 drafts wherever there are any, and no variant on probation but this one.
fn only(variant: FastPath, fault: Option<Fault>) -> Backend {
    let emulation = Emulation { generation: 4, fault: fault.map(|fault| (variant, fault)) };
    let others = FastPath::ON_PROBATION.into_iter().filter(|other| *other != variant);
    Backend {
        dtype: mlx_rs::Dtype::Float32,
        fixed_draft_depth: Some(4),
        ..Backend::emulated(emulation).without(others)
    }
}

/// An engine on which folded attention has won.
fn with_winner(folder: &Path) -> Engine {
    let mut engine = start_on(only(FOLDED, Some(Fault::Fast)), TINY, folder);
    assert_eq!(finish(&mut engine, folder).in_use, [FOLDED].into());
    engine
}

fn plant(engine: &mut Engine, fault: Option<Fault>) {
    let lane = engine.worker.models.lane_mut(&model_name()).unwrap();
    lane.decoder.backend.emulation = only(FOLDED, fault).emulation;
}

fn drafted_request() -> Request {
    Request { max_tokens: 96, ..request(&letters(200), biased(1.0, 1)) }
}

fn plain_answers(tiny: &str, requests: Vec<Request>) -> Vec<Answer> {
    let mut engine = Engine::on(only(FOLDED, None), false);
    let model = with_long_context(tiny);
    engine.load(model.path(), ModelOptions::default()).unwrap();
    engine.run(requests)
}

fn running_step(folder: &Path) -> Option<RunningStep> {
    serde_json::from_slice(&fs::read(folder.join(STEP_FILE)).ok()?).unwrap()
}

#[test]
fn a_variant_is_used_only_after_it_was_right_and_faster_in_its_own_steps() {
    for fault in [Fault::Fast, Fault::Slow, Fault::Wrong] {
        let folder = tempfile::tempdir().unwrap();
        let mut engine = start_on(only(FOLDED, Some(fault)), TINY, folder.path());
        assert!(!uses(&engine, FOLDED));
        let before = simulated::variant_runs(FOLDED);
        let tuned = finish(&mut engine, folder.path());
        let verdict = &tuned.verdicts[&FOLDED];
        assert_eq!(
            (verdict.is_win(), uses(&engine, FOLDED), verdict.is_fault()),
            (fault == Fault::Fast, fault == Fault::Fast, fault == Fault::Wrong),
            "{fault:?}: {verdict}"
        );
        assert_eq!(tuned.step_times.contains_key(&FOLDED), verdict.is_win());
        assert!(simulated::variant_runs(FOLDED) > before);
    }
}

#[test]
fn trials_take_the_longest_context_that_their_memory_holds() {
    let folder = tempfile::tempdir().unwrap();
    let workloads = |variant: FastPath, scratch: u64| {
        let mut engine = start_on(only(variant, None), TINY, folder.path());
        let decoder = &mut engine.worker.models.lane_mut(&model_name()).unwrap().decoder;
        let mut workloads = Vec::new();
        measure(decoder, 64 << 20, scratch, |measurement| {
            // Both sides take equally long here.
            assert_matches!(measurement.verdict, Verdict::NotFaster { .. }, "{measurement:?}");
            workloads.push(measurement.workload);
        });
        workloads
    };
    assert_eq!(workloads(FOLDED, 64 << 20), ["3, 5, 8, 16 tokens after 4096"]);
    assert_eq!(workloads(FOLDED, 2 << 20), ["3, 5, 8, 16 tokens after 512"]);
}

#[test]
fn a_winner_that_stalls_is_dropped_for_good_and_the_answer_goes_on() {
    let want = plain_answers(TINY, vec![drafted_request()]);
    let folder = tempfile::tempdir().unwrap();
    let mut engine = with_winner(folder.path());
    plant(&mut engine, Some(Fault::Stall));
    engine.run(vec![drafted_request()])[0].assert_equals(&want[0], "with stalls");
    let verdict = record(folder.path()).verdicts.remove(&FOLDED);
    assert_matches!(verdict, Some(Verdict::Stalled { .. }));
    assert!(!uses(&engine, FOLDED));

    let updated = serde_json::to_string(&record(folder.path())).unwrap();
    for text in [updated.clone(), updated.replace("MLX ", "MLX 1")] {
        fs::write(file(folder.path()), text).unwrap();
        let mut engine = start_on(only(FOLDED, Some(Fault::Fast)), TINY, folder.path());
        assert!(!(0..100).any(|_| idle(&mut engine)) && !uses(&engine, FOLDED));
    }
}

#[test]
fn one_slow_step_only_suspends_a_winner_for_the_next() {
    let folder = tempfile::tempdir().unwrap();
    let mut engine = with_winner(folder.path());
    plant(&mut engine, Some(Fault::Stall));
    engine.start(drafted_request());
    engine.work_until(|worker| worker.tuner.unused(&model_name()).contains(&FOLDED));
    assert!(!uses(&engine, FOLDED));
    plant(&mut engine, None);
    engine.run(Vec::new());
    assert!(uses(&engine, FOLDED) && record(folder.path()).verdicts[&FOLDED].is_win());
}

#[test]
fn a_step_names_its_variants_for_the_node() {
    let folder = tempfile::tempdir().unwrap();
    let mut engine = start_on(only(FOLDED, None).forcing([FOLDED]), TINY, folder.path());
    engine.start(request(&letters(8), Sampling::greedy()));
    let now = engine.worker.clock.now();
    engine.worker.admit(now).unwrap();
    let pomona_sched::Decision::Begin(mut step) = engine.worker.scheduler.compose(now) else {
        panic!("the prompt gets no step");
    };
    assert!(engine.worker.begin_step(&mut step).is_ok());
    let expected = RunningStep { shape: record(folder.path()).key.shape, variants: vec![FOLDED] };
    assert_eq!(running_step(folder.path()), Some(expected));
}

#[test]
fn between_steps_no_variant_is_named() {
    let folder = tempfile::tempdir().unwrap();
    let mut engine = start_on(only(FOLDED, None).forcing([FOLDED]), TINY, folder.path());
    engine.start(drafted_request());
    engine.work_until(|worker| {
        assert_eq!(running_step(folder.path()), None);
        worker.sequences.is_empty()
    });
    // Only a step with variants creates the file.
    assert!(folder.path().join(STEP_FILE).exists());
}

/// A chip whose kernels cannot be launched, since MLX computes on the CPU.
fn refusing_kernels(generation: u32) -> Backend {
    Backend { has_kernels: true, ..Backend::emulated(Emulation { generation, fault: None }) }
}

#[test]
fn a_kernel_that_is_refused_at_load_costs_one_warning_even_if_it_is_forced() {
    let (folder, log) = (tempfile::tempdir().unwrap(), tempfile::NamedTempFile::new().unwrap());
    let subscriber = tracing_subscriber::fmt()
        .with_max_level(tracing::Level::WARN)
        .with_writer(std::sync::Arc::new(log.reopen().unwrap()));
    tracing::subscriber::with_default(subscriber.finish(), || {
        for _ in 0..2 {
            let backend = refusing_kernels(4).forcing(FastPath::KERNELS);
            let mut engine = start_on(backend, TINY, folder.path());
            assert!(!FastPath::KERNELS.into_iter().any(|kernel| uses(&engine, kernel)));
            let answer = engine.run(vec![drafted_request()]).remove(0);
            assert_eq!((answer.tokens.len(), answer.failure), (96, None));
        }
    });
    let (log, record) = (fs::read_to_string(log.path()).unwrap(), record(folder.path()));
    for kernel in FastPath::KERNELS {
        assert_eq!(log.matches(kernel.name()).count(), 1, "{log}");
        assert_matches!(record.verdicts[&kernel], Verdict::Wrong { .. });
    }
}

#[test]
fn every_chip_checks_both_kernels() {
    for generation in [1, 4, 5, 6] {
        let folder = tempfile::tempdir().unwrap();
        start_on(refusing_kernels(generation), TINY, folder.path());
        let checked = record(folder.path()).verdicts.into_keys();
        assert_eq!(checked.collect::<Vec<_>>(), FastPath::KERNELS, "M{generation}");
    }
}

#[test]
fn a_record_from_before_these_variants_keeps_its_verdicts() {
    let folder = tempfile::tempdir().unwrap();
    start_on(only(FOLDED, None), "qwen3_moe_q4", folder.path());
    let earlier = serde_json::json!({
        "key": record(folder.path()).key, "models": ["tiny"], "in_use": [], "pending": [], "running": null,
        "crashes": {}, "verdicts": { "joined-experts": { "result": "not-faster", "speed": 0.9 } },
    });
    fs::write(file(folder.path()), earlier.to_string()).unwrap();
    assert!(!uses(&start_on(only(FOLDED, None), "qwen3_moe_q4", folder.path()), JOINED));
    assert_eq!(record(folder.path()).pending, [FOLDED].into());
}

#[test]
fn a_forced_variant_in_plain_operations_changes_no_answer() {
    // The longer prompts have more keys than one span of folded attention.
    let requests = || {
        vec![
            request(&letters(600), biased(0.0, 0)),
            request(&letters(530)[7..], biased(1.0, 1)),
            request(&letters(90)[3..], Sampling::greedy()),
        ]
    };
    for tiny in [TINY, "qwen3_5_moe_q4", "gemma4_q4"] {
        let want = plain_answers(tiny, requests());
        let mut engine = Engine::on(only(FOLDED, None).forcing([FOLDED]), true);
        let model = with_long_context(tiny);
        engine.load(model.path(), ModelOptions::default()).unwrap();
        for (nth, (request, want)) in requests().into_iter().zip(&want).enumerate() {
            let (case, before) = (format!("{tiny}, {nth}"), simulated::variant_runs(FOLDED));
            engine.run(vec![request])[0].assert_equals(want, &case);
            // Only biased answers are sure to have drafts.
            assert!(nth == 2 || simulated::variant_runs(FOLDED) > before, "{case}");
        }
    }
}

#[test]
fn a_record_and_a_setting_may_name_the_removed_variant() {
    let folder = tempfile::tempdir().unwrap();
    let mut earlier = finish(&mut with_winner(folder.path()), folder.path());
    let removed = FastPath::DequantizedPrefill;
    earlier.in_use.insert(removed);
    earlier.verdicts.insert(removed, Verdict::Faster { speed: 1.1 });
    fs::write(file(folder.path()), serde_json::to_string(&earlier).unwrap()).unwrap();
    let engine = start_on(only(FOLDED, None).forcing([removed]), TINY, folder.path());
    assert!(uses(&engine, FOLDED) && !uses(&engine, removed));
    assert_eq!(record(folder.path()).in_use, [FOLDED].into());
}
