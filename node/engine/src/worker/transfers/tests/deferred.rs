//! Tails that wait for a later turn, and the events that write them.

use mlx_rs::error::Exception;
use pomona_common::EngineKnobs;

use super::*;
use crate::worker::Worker;
use crate::worker::transfers::blocks::BlockPath;

const FIRST: u32 = 1100;
/// Too near to [`FIRST`] for a tail of its own.
const SECOND: u32 = 1200;
const MINUTE: Duration = Duration::from_mins(1);

fn call(end: u32) -> Request {
    Request { max_tokens: 2, ..turn(end, Sampling::greedy()) }
}

/// Copies and writes all that is due. Returns the bytes that were written so far.
fn settle(worker: &mut Worker) -> u64 {
    poll(|| worker.transfer_kv(MINUTE).unwrap() == MINUTE);
    let store = worker.transfers.disk.store().unwrap();
    assert!(store.flush(MINUTE));
    store.counters().written_bytes
}

fn converse(engine: &mut Engine, turn: Request) -> u64 {
    engine.start(turn);
    engine.work_until(|worker| {
        settle(worker);
        worker.sequences.is_empty()
    });
    settle(&mut engine.worker)
}

fn has_disk_work(engine: &Engine) -> bool {
    engine.worker.transfers.has_work(&engine.worker.scheduler)
}

fn pass_a_minute(engine: &mut Engine) {
    engine.worker.clock.skip(MINUTE);
}

fn set_budget(engine: &mut Engine, tokens: u64) {
    let knobs = EngineKnobs {
        kv_budget_bytes: engine.worker.models.lane(&model_name()).unwrap().kv.cost().of(tokens),
        ..EngineKnobs::default()
    };
    engine.worker.change_settings(|settings| settings.knobs = knobs);
}

/// Tokens of a turn that a new engine reads from disk.
fn restored(model: &TempDir, folder: &Path, end: u32) -> u32 {
    let restored = answer(&mut with_disk(model, folder), None, &call(end), || {});
    restored.reuse.disk_tokens
}

/// The same for a conversation whose tail was deferred, after an event and a crash.
fn restored_after(event: impl FnOnce(&mut Engine)) -> u32 {
    let (model, folder) = (with_long_context("qwen3_5"), tempfile::tempdir().unwrap());
    let mut engine = with_disk(&model, folder.path());
    converse(&mut engine, call(FIRST));
    assert!(!has_disk_work(&engine));
    converse(&mut engine, call(SECOND));
    assert!(has_disk_work(&engine));
    event(&mut engine);
    settle(&mut engine.worker);
    drop(engine);
    restored(&model, folder.path(), SECOND)
}

#[test]
fn a_tool_loop_writes_at_most_twice_its_new_kv() {
    const TURN: u32 = 120;
    const LAST: u32 = FIRST + 20 * TURN;
    for tiny in ["plain", "qwen3_5", "gemma3"] {
        let (model, folder) = (with_long_context(tiny), tempfile::tempdir().unwrap());
        let mut engine = with_disk(&model, folder.path());
        let before = converse(&mut engine, call(FIRST));
        for nth in 1..=20 {
            converse(&mut engine, call(FIRST + nth * TURN));
        }
        pass_a_minute(&mut engine);
        let written = settle(&mut engine.worker) - before;
        let cost = engine.worker.models.lane(&model_name()).unwrap().kv.cost();
        let new = u64::from(LAST - FIRST) * cost.token;
        assert!((new..=2 * new).contains(&written), "{tiny}: {written} for {new}");

        let last = call(LAST);
        let path = BlockPath::new(chain(&engine), &last.prompt);
        let store = engine.worker.transfers.disk.store().unwrap();
        assert_eq!(path.stored_tails(store, path.blocks.len()), [LAST], "{tiny}");
        drop(engine);
        assert_eq!(restored(&model, folder.path(), LAST), LAST, "{tiny}");
    }
}

#[test]
fn a_crash_leaves_the_older_tail() {
    assert_eq!(restored_after(|_| {}), FIRST);
}

#[test]
fn an_idle_minute_writes_the_tail() {
    let idle = |engine: &mut Engine| {
        pass_a_minute(engine);
        settle(&mut engine.worker);
        assert!(!has_disk_work(engine));
    };
    assert_eq!(restored_after(idle), SECOND);
}

#[test]
fn a_cleared_cache_gets_no_waiting_tail() {
    let (model, folder) = (with_long_context("qwen3_5"), tempfile::tempdir().unwrap());
    let mut engine = with_disk(&model, folder.path());
    converse(&mut engine, call(FIRST));
    let written = converse(&mut engine, call(SECOND));
    pomona_store::blocks::clear(folder.path()).unwrap();
    pass_a_minute(&mut engine);
    assert_eq!(settle(&mut engine.worker), written);
    assert!(!has_disk_work(&engine));
}

#[test]
fn a_stop_writes_the_tail() {
    assert_eq!(restored_after(|engine| engine.worker.save_before_stop()), SECOND);
}

#[test]
fn an_unload_writes_the_tail() {
    let unload = |engine: &mut Engine| engine.worker.unload("tiny".parse().unwrap()).unwrap();
    assert_eq!(restored_after(unload), SECOND);
}

#[test]
fn a_smaller_budget_writes_the_tail_that_it_evicts() {
    assert_eq!(restored_after(|engine| set_budget(engine, 512)), SECOND);
}

#[test]
fn a_sub_agent_writes_the_tail_only_if_it_evicts_its_parent() {
    for (budget, from_disk) in [(2300, SECOND), (100_000, FIRST)] {
        let sub_agent = |engine: &mut Engine| {
            set_budget(engine, budget);
            let mut other = call(SECOND);
            other.prompt = [&[94][..], &other.prompt[1..]].concat().into();
            converse(engine, other);
        };
        assert_eq!(restored_after(sub_agent), from_disk, "{budget}");
    }
}

#[test]
fn a_failed_model_writes_nothing_more() {
    let fail = |engine: &mut Engine| {
        let before = settle(&mut engine.worker);
        // Another conversation, whose save has not begun.
        let mut other = call(2100);
        other.prompt = [&[94][..], &other.prompt[1..]].concat().into();
        engine.run(vec![other]);
        engine.worker.transfers.pace.paused_until = Duration::MAX;
        engine.worker.transfer_kv(Duration::ZERO).unwrap();
        let error = Exception::custom("a step failed");
        engine.worker.fail_model(&"tiny".parse().unwrap(), &error).unwrap();
        assert_eq!(settle(&mut engine.worker), before);
        assert!(!has_disk_work(engine));
        engine.worker.save_before_stop();
        assert_eq!(settle(&mut engine.worker), before);
    };
    assert_eq!(restored_after(fail), FIRST);
}
