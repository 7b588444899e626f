mod probation;

use std::assert_matches;
use std::fs;
use std::path::Path;
use std::time::Duration;

use pomona_common::Sampling;
use pomona_common::machine::selftest::FastPath;
use pomona_common::machine::tuning::{TuningRecord, Verdict};
use pomona_common::protocol::engine::ModelOptions;

use crate::runtime::backend::Backend;
use crate::runtime::emulation::{Emulation, Fault};
use crate::runtime::timeline::{self, simulated};
use crate::worker::harness::{Engine, letters, request, with_long_context};

const FORCED: FastPath = FastPath::ForcedAttention;
const JOINED: FastPath = FastPath::JoinedExperts;
const F16: FastPath = FastPath::F16Products;
const SECOND: Duration = Duration::from_secs(1);

/// An engine on an emulated chip, without the variants on probation.
fn start(tiny: &str, folder: &Path, generation: u32, fault: Option<(FastPath, Fault)>) -> Engine {
    let backend = Backend::emulated(Emulation { generation, fault });
    start_on(backend.without(FastPath::ON_PROBATION), tiny, folder)
}

/// An engine that may tune, with its records in `folder`.
fn start_on(backend: Backend, tiny: &str, folder: &Path) -> Engine {
    simulated::start();
    let mut engine = Engine::on(backend, true);
    engine.worker.change_settings(|settings| {
        settings.knobs.kv_budget_bytes = 8 << 20;
        settings.tuning_folder = Some(folder.display().to_string());
        settings.may_tune = true;
    });
    engine.load(with_long_context(tiny).path(), ModelOptions::default()).unwrap();
    engine
}

fn file(folder: &Path) -> std::path::PathBuf {
    let mut files = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    files.find(|file| file.extension().is_some()).unwrap()
}

fn record(folder: &Path) -> TuningRecord {
    serde_json::from_slice(&fs::read(file(folder)).unwrap()).unwrap()
}

/// Runs a slice, or waits for a second. Returns whether it was a slice.
fn idle(engine: &mut Engine) -> bool {
    let wait = engine.worker.tune(SECOND).unwrap();
    timeline::sleep(wait);
    wait.is_zero()
}

fn idle_until(engine: &mut Engine, folder: &Path, is_done: fn(&TuningRecord) -> bool) -> TuningRecord {
    let next = |_| {
        idle(engine);
        record(folder)
    };
    (0..5000).map(next).find(is_done).unwrap()
}

fn finish(engine: &mut Engine, folder: &Path) -> TuningRecord {
    idle_until(engine, folder, |record| record.pending.is_empty())
}

fn uses(engine: &Engine, variant: FastPath) -> bool {
    engine.worker.models.lanes().all(|(_, lane)| lane.decoder.backend.uses(variant))
}

#[test]
fn right_variants_pass_their_check_and_the_record_survives_a_restart() {
    for (tiny, variants) in [("qwen3_5_moe_q4", vec![JOINED, F16]), ("gemma4_moe_q4", vec![JOINED, F16])] {
        let folder = tempfile::tempdir().unwrap();
        let tuned = finish(&mut start(tiny, folder.path(), 1, None), folder.path());
        assert_eq!(tuned.verdicts.keys().copied().collect::<Vec<_>>(), variants);
        assert_eq!(tuned.verdicts[&JOINED], Verdict::Right);
        // All steps take equally long here, so the defaults stand.
        assert!(!tuned.verdicts.values().any(Verdict::is_fault), "{tuned:?}");
        assert_eq!(tuned.in_use, [JOINED].into());
        let mut engine = start(tiny, folder.path(), 1, None);
        assert!(!(0..100).any(|_| idle(&mut engine)));
        assert_eq!(record(folder.path()), tuned);
    }
}

#[test]
fn forced_attention_is_timed_against_attention_in_parts_and_its_win_is_kept() {
    let folder = tempfile::tempdir().unwrap();
    let mut engine = start("wide256_qwen3_5", folder.path(), 4, Some((FORCED, Fault::Fast)));
    assert!(!uses(&engine, FORCED));
    let memory = crate::tuning::tuner::Memory { kv_budget: 16 << 20, free_kv: 16 << 20, scratch: 16 << 20 };
    let (worker, model) = (&mut engine.worker, "tiny".parse().unwrap());
    let decoder = &mut worker.models.lane_mut(&model).unwrap().decoder;
    assert!((0..500).any(|_| worker.tuner.advance(&model, FORCED, decoder, memory).unwrap()));
    let verdict = record(folder.path()).verdicts.remove(&FORCED);
    assert_matches!(verdict, Some(Verdict::Faster { .. }));
    assert!(uses(&start("wide256_qwen3_5", folder.path(), 4, None), FORCED));
}

#[test]
fn a_wrong_or_refused_variant_is_not_chosen() {
    for fault in [Fault::Wrong, Fault::Nan, Fault::Exception] {
        let folder = tempfile::tempdir().unwrap();
        let mut engine = start("qwen3_moe_q4", folder.path(), 4, Some((JOINED, fault)));
        assert!(uses(&engine, JOINED));
        let tuned = finish(&mut engine, folder.path());
        assert_matches!(tuned.verdicts[&JOINED], Verdict::Wrong { .. }, "{tuned:?}");
        assert!(tuned.in_use.is_empty() && !uses(&engine, JOINED), "{fault:?}");
    }
}

#[test]
fn kv_of_a_wrong_variant_is_dropped() {
    let folder = tempfile::tempdir().unwrap();
    let mut engine = start("qwen3_moe_q4", folder.path(), 4, Some((JOINED, Fault::Wrong)));
    let cached = |engine: &mut Engine| engine.run(vec![request(&letters(300), Sampling::greedy())])[0].cached;
    assert!(cached(&mut engine) == 0 && cached(&mut engine) > 0);
    finish(&mut engine, folder.path());
    assert_eq!(cached(&mut engine), 0);
}

#[test]
fn an_engine_that_ends_in_a_trial_twice_has_crashed_there() {
    let folder = tempfile::tempdir().unwrap();
    for _ in 0..2 {
        let mut engine = start("qwen3_moe_q4", folder.path(), 4, None);
        idle_until(&mut engine, folder.path(), |record| record.running.is_some());
    }
    assert!(!uses(&start("qwen3_moe_q4", folder.path(), 4, None), JOINED));
    assert_eq!(record(folder.path()).verdicts[&JOINED], Verdict::Crashed);
}

#[test]
fn a_request_or_the_power_stops_the_tuner_and_it_resumes() {
    let folder = tempfile::tempdir().unwrap();
    let requests = || vec![request(&letters(30), Sampling::greedy())];
    let want =
        Engine::like_metal(with_long_context("qwen3_moe_q4").path(), Emulation::default()).run(requests());
    let mut engine = start("qwen3_moe_q4", folder.path(), 4, None);
    idle_until(&mut engine, folder.path(), |record| record.running.is_some());
    engine.start(requests().remove(0));
    assert!(record(folder.path()).running.is_none() && !engine.worker.tuner.release());
    assert!(!idle(&mut engine));
    engine.run(Vec::new())[0].assert_equals(&want[0], "after a slice of a trial");
    assert!(!(0..50).any(|_| idle(&mut engine)));

    idle_until(&mut engine, folder.path(), |record| record.running.is_some());
    engine.worker.change_settings(|settings| settings.may_tune = false);
    assert!(!(0..1000).any(|_| idle(&mut engine)) && record(folder.path()).running.is_none());
    engine.worker.change_settings(|settings| settings.may_tune = true);
    assert!(finish(&mut engine, folder.path()).crashes.is_empty());
}

#[test]
fn a_damaged_or_foreign_record_is_measured_again() {
    let folder = tempfile::tempdir().unwrap();
    let tuned = finish(&mut start("qwen3_moe_q4", folder.path(), 4, None), folder.path());
    let text = serde_json::to_string(&tuned).unwrap();
    for other in
        [&text[..text.len() / 2], "", "[1]", &text.replace(":m4", ":m3"), &text.replace("MLX ", "MLX 1")]
    {
        fs::write(file(folder.path()), other).unwrap();
        start("qwen3_moe_q4", folder.path(), 4, None);
        assert_eq!(record(folder.path()).pending, [JOINED].into(), "{other}");
    }
}

#[test]
fn nothing_is_tuned_without_a_record_on_disk() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut engine = start("qwen3_moe_q4", file.path(), 4, None);
    assert!(!(0..100).any(|_| idle(&mut engine)) && uses(&engine, JOINED));
}
