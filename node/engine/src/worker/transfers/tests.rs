//! Two workers, joined by a copy of their sockets. KV from the other one changes no answer.

mod copies;
mod deferred;
mod images;
mod not_finite;
mod stages;

use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::thread::{self, JoinHandle};

use mlx_rs::Dtype;
use pomona_common::protocol::engine::{EngineCommand, ModelOptions};
use pomona_common::{Hints, Request, Sampling};
use pomona_sched::{BLOCK_TOKENS, KvOp, KvSlot, KvSource};
use pomona_store::ModelFolder;
use pomona_store::blocks::Chain;
use tempfile::TempDir;

use super::blocks::{full_extent, tail_extent};
use super::*;
use crate::fixtures::{FURTHER_FAMILIES, tiny_path};
use crate::kv::{Export, Import};
use crate::models::decoder::mtp::fixture::with_head;
use crate::worker::harness::{Answer, Engine, disk_cache, model_name, request, with_long_context};

/// End of the last message. The window before it lies across the end of the rings.
const END: u32 = 1285;
const QUESTION_END: u32 = 600;
const MAX_POLLS: usize = 30_000;

/// A turn whose last message ends three tokens before its prompt does.
fn turn(end: u32, sampling: Sampling) -> Request {
    let prompt: Vec<u32> = (0..end).map(|nth| nth * nth % 1009 % 90).chain([91, 92, 93]).collect();
    Request { hints: with_boundaries(&[end]), ..request(&prompt, sampling) }
}

fn with_boundaries(boundaries: &[u32]) -> Hints {
    Hints { boundaries: boundaries.to_vec(), ..Hints::default() }
}

/// Start of the names of the model's blocks on disk.
fn chain(engine: &Engine) -> Chain {
    let worker = &engine.worker;
    let parts = super::Parts { disk: &worker.transfers.disk, models: &worker.models, tuner: &worker.tuner };
    parts.model_chain(&model_name(), pomona_common::CacheScope::default()).unwrap()
}

fn has_mtp_head(engine: &Engine) -> bool {
    engine.worker.models.lane(&model_name()).unwrap().decoder.has_mtp_head()
}

fn seeded() -> Sampling {
    Sampling { seed: 5, top_logprobs: Some(0), ..Sampling::default() }
}

fn new_engine(model: &TempDir) -> Engine {
    Engine::new(model.path(), false, true)
}

fn uncached(model: &TempDir, request: &Request) -> Answer {
    new_engine(model).run(vec![request.clone()]).remove(0)
}

fn with_disk(model: &TempDir, folder: &Path) -> Engine {
    let mut engine = new_engine(model);
    add_disk(&mut engine, folder);
    engine
}

fn add_disk(engine: &mut Engine, folder: &Path) {
    engine.worker.change_settings(|settings| settings.disk_cache = Some(disk_cache(folder, &[0])));
}

/// What happens to the source's bytes, at an offset.
#[derive(Debug, Clone, Copy)]
enum Fault {
    None,
    Cut(usize),
    Flip(usize),
}

impl Fault {
    /// Returns the number of the source's bytes.
    fn forward(self, mut source: &UnixStream, mut target: &UnixStream) -> usize {
        let (mut buffer, mut sent) = ([0; 4096], 0);
        while let Ok(length @ 1..) = source.read(&mut buffer) {
            let mut bytes = &mut buffer[..length];
            match self {
                Self::Cut(at) => bytes = &mut bytes[..at.saturating_sub(sent).min(length)],
                Self::Flip(at) if (sent..sent + length).contains(&at) => bytes[at - sent] ^= 1,
                Self::Flip(_) | Self::None => {}
            }

            let _ = target.write_all(bytes);
            sent += length;
        }
        sent
    }
}

/// Takes the place of the nodes.
struct Link {
    folder: TempDir,
    /// Returns the number of the source's bytes.
    copy: JoinHandle<usize>,
}

impl Link {
    /// Authorises the source for these weights and salt.
    fn open(source: &mut Engine, (weights, salt): (&str, u64), fault: Fault) -> Self {
        // The path of a socket has at most 104 bytes on macOS.
        let folder = tempfile::tempdir_in("/tmp").unwrap();
        let listeners =
            ["source", "target"].map(|name| UnixListener::bind(folder.path().join(name)).unwrap());
        let serve = EngineCommand::ServeKv {
            socket: folder.path().join("source").display().to_string(),
            model: "tiny".parse().unwrap(),
            weights: weights.to_owned(),
            salt,
        };
        source.worker.handle_command(serve).unwrap();
        let copy = thread::spawn(move || {
            let [source, target] = listeners.map(|listener| listener.accept().unwrap().0);
            thread::scope(|scope| {
                scope.spawn(|| {
                    let _ = std::io::copy(&mut &target, &mut &source);
                    let _ = source.shutdown(Shutdown::Both);
                });
                let sent = fault.forward(&source, &target);
                let _ = target.shutdown(Shutdown::Both);
                sent
            })
        });
        Self { folder, copy }
    }

    fn intact(source: &mut Engine) -> Self {
        Self::open(source, ("", 0), Fault::None)
    }
}

/// Runs a request at the target, and calls `source` while that restores.
fn answer(target: &mut Engine, link: Option<&Link>, request: &Request, source: impl FnMut()) -> Answer {
    start_fetch(target, link, request);
    finish_fetch(target, source)
}

fn start_fetch(target: &mut Engine, link: Option<&Link>, request: &Request) {
    let sequence = target.start(request.clone());
    if let Some(link) = link {
        let socket = link.folder.path().join("target").display().to_string();
        target.worker.handle_command(EngineCommand::FetchKv { sequence, socket }).unwrap();
    }
    target.worker.work().unwrap();
}

fn finish_fetch(target: &mut Engine, mut source: impl FnMut()) -> Answer {
    poll(|| {
        source();
        target.worker.transfer_kv(POLL_INTERVAL).unwrap();
        target.worker.transfers.restores.is_empty()
    });
    target.run(Vec::new()).remove(0)
}

fn poll(mut is_done: impl FnMut() -> bool) {
    let is_done = (0..MAX_POLLS).any(|_| {
        thread::sleep(POLL_INTERVAL);
        is_done()
    });
    assert!(is_done, "the transfer does not end");
}

/// Lets a source without steps serve.
fn serving(source: &mut Engine) -> impl FnMut() {
    move || {
        source.worker.transfer_kv(POLL_INTERVAL).unwrap();
    }
}

/// `from_running` is the number of prompt tokens that a running row gives.
fn moved_answers_are_equal(tiny: &str, from_running: u32) {
    let model = with_long_context(tiny);
    for sampling in [Sampling::greedy(), seeded()] {
        let case = format!("{tiny}, temperature {}", sampling.temperature);
        let first =
            Request { max_tokens: 64, hints: with_boundaries(&[QUESTION_END, END]), ..turn(END, sampling) };
        let resumed =
            |resume: &[u32], max_tokens| Request { resume: resume.to_vec(), max_tokens, ..first.clone() };
        let expected = uncached(&model, &resumed(&[], 80));
        let (mut source, mut steps) = (new_engine(&model), 0..30);
        let id = source.start(first.clone());
        source.work_until(|worker| worker.sequences[id].answer.len() >= 20);
        let link = Link::intact(&mut source);
        let moved =
            answer(&mut new_engine(&model), Some(&link), &resumed(&expected.tokens[..10], 80), || {
                let wait = steps.next().map_or(POLL_INTERVAL, |_| source.worker.work().unwrap());
                source.worker.transfer_kv(wait).unwrap();
            });
        assert!(source.worker.sequences.contains(id), "{case}");
        assert_continues(&moved, &expected, &case);
        assert_eq!((moved.cached, moved.reuse.peer_tokens), (from_running, from_running), "{case}");
        assert_eq!(source.run(Vec::new())[0].tokens, expected.tokens[..64], "{case}");

        // The cached row gives all of itself, and the checkpoints for turns that rewrite the answer or the tool loop.
        let (mut target, link) = (new_engine(&model), Link::intact(&mut source));
        let rest = resumed(&expected.tokens[..64], 80);
        let moved = answer(&mut target, Some(&link), &rest, serving(&mut source));
        assert_continues(&moved, &expected, &case);
        assert_eq!(moved.reuse.peer_tokens, END + 3, "{case}");
        for (end, cached) in [(QUESTION_END, QUESTION_END), (END + 40, END)] {
            let next = turn(end, first.sampling.clone());
            let continued = target.run(vec![next.clone()]).remove(0);
            assert_eq!(continued.cached, cached, "{case}");
            if next.sampling.top_logprobs.is_some() {
                continued.assert_equals(&uncached(&model, &next), &case);
            }
        }
    }
}

fn assert_continues(moved: &Answer, expected: &Answer, case: &str) {
    assert_eq!(moved.tokens, expected.tokens, "{case}");
    let mut logprobs = moved.logprobs.iter().rev().zip(expected.logprobs.iter().rev());
    assert!(logprobs.all(|(a, b)| (a - b).abs() < 2e-3), "{case}");
}

#[test]
fn attention_comes_from_a_peer() {
    moved_answers_are_equal("plain", END + 3);
}

#[test]
fn recurrent_states_come_from_a_peer() {
    moved_answers_are_equal("qwen3_5", END);
}

#[test]
fn an_index_and_ngrams_come_from_a_peer() {
    moved_answers_are_equal("qwen4_moe_other", END);
}

#[test]
fn sliding_windows_come_from_a_peer() {
    moved_answers_are_equal("gemma3", END);
}

#[test]
#[ignore = "repeats a slow test for each family"]
fn further_families_come_from_a_peer() {
    for tiny in FURTHER_FAMILIES {
        let kinds = ModelFolder::open(&tiny_path(tiny)).unwrap().config.layer_kinds;
        let needs_checkpoint = kinds.iter().any(|kind| kind.is_recurrent() || kind.window().is_some());
        moved_answers_are_equal(tiny, if needs_checkpoint { END } else { END + 3 });
    }
}

fn with_head_and_long_context() -> TempDir {
    let (model, long) = (with_head("qwen3_5", |_| {}), with_long_context("qwen3_5"));
    std::fs::copy(long.path().join("config.json"), model.path().join("config.json")).unwrap();
    model
}

#[test]
fn kv_moves_between_engines_with_and_without_an_mtp_head() {
    let (model, request) = (with_head_and_long_context(), turn(END, seeded()));
    for source_has_head in [false, true] {
        let folder = tempfile::tempdir().unwrap();
        let mut source = Engine::new(model.path(), source_has_head, true);
        add_disk(&mut source, folder.path());
        let expected = source.run(vec![request.clone()]).remove(0);
        for origin in ["rows", "disk"] {
            let case = format!("from {origin}, head at the source: {source_has_head}");
            let mut target = Engine::new(model.path(), !source_has_head, true);
            assert_eq!(has_mtp_head(&target), !source_has_head);
            let link = Link::intact(&mut source);
            let moved = answer(&mut target, Some(&link), &request, serving(&mut source));
            moved.assert_equals(&expected, &case);
            assert_eq!(moved.reuse.peer_tokens, END, "{case}");
            source.worker.save_before_stop();
            let unload = EngineCommand::Unload("tiny".parse().unwrap());
            source.worker.handle_command(unload).unwrap();
        }
    }
}

#[test]
fn kv_in_8_bits_and_an_mtp_head_come_from_a_peer() {
    let model = with_head_and_long_context();
    let [mut source, mut target] = [(); 2].map(|()| {
        let mut engine = Engine::without_model(true, true, Some(3));
        let options = ModelOptions { kv_bits: Some(8), ..ModelOptions::default() };
        engine.load(model.path(), options).unwrap();
        assert!(has_mtp_head(&engine));
        engine
    });
    let request = turn(END, seeded());
    let expected = source.run(vec![request.clone()]).remove(0);
    let link = Link::intact(&mut source);
    let moved = answer(&mut target, Some(&link), &request, serving(&mut source));
    moved.assert_equals(&expected, "8 bits with a head");
    assert_eq!(moved.reuse.peer_tokens, END);
    let drafts = |answer: &Answer| (answer.reuse.drafted_tokens, answer.reuse.accepted_tokens);
    assert!(expected.reuse.drafted_tokens > 0);
    assert_eq!(drafts(&moved), drafts(&expected));
}

#[test]
fn an_unloaded_models_kv_is_saved_served_and_saved_again() {
    const SHORT: u32 = 1030;
    const LONG: u32 = 1700;
    for tiny in ["plain", "qwen3_5"] {
        let (model, long) = (with_long_context(tiny), turn(LONG, seeded()));
        let [source_folder, target_folder] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let mut source = with_disk(&model, source_folder.path());
        let expected = source.run(vec![long.clone()]).remove(0);
        let name: ModelName = "tiny".parse().unwrap();
        let load = EngineCommand::Load {
            model: name.clone(),
            folder: model.path().display().to_string(),
            options: ModelOptions::default(),
        };
        for command in [EngineCommand::Unload(name), load] {
            source.worker.handle_command(command).unwrap();
        }
        (0..100).for_each(|_| source.worker.load_part().unwrap());
        assert!(source.worker.models.lanes().next().is_none(), "{tiny}: a load did not wait for the save");
        poll(|| {
            source.worker.transfer_kv(POLL_INTERVAL).unwrap();
            !source.worker.transfers.saves.has_retired_kv()
        });
        source.worker.save_before_stop();

        let run_target = |request: &Request, link: Option<&Link>, source: &mut Engine| {
            let mut target = with_disk(&model, target_folder.path());
            let answer = answer(&mut target, link, request, serving(source));
            target.worker.save_before_stop();
            answer
        };
        run_target(&turn(SHORT, seeded()), None, &mut source);
        let link = Link::intact(&mut source);
        for (link, from_disk) in [(Some(&link), SHORT), (None, LONG)] {
            let answer = run_target(&long, link, &mut source);
            answer.assert_equals(&expected, tiny);
            let reuse = (answer.reuse.disk_tokens, answer.reuse.peer_tokens);
            assert_eq!(reuse, (from_disk, LONG - from_disk), "{tiny}");
        }
        source.worker.finish_loads();
        assert_eq!(source.worker.models.lanes().count(), 1, "{tiny}");
    }
}

#[test]
fn a_new_question_deletes_the_tool_loop_that_it_rewrites() {
    let (model, folder) = (with_long_context("plain"), tempfile::tempdir().unwrap());
    let mut engine = with_disk(&model, folder.path());
    let mut files_after = |mut turn: Request, boundaries: &[u32]| {
        turn.hints.boundaries = boundaries.to_vec();
        engine.run(vec![turn]);
        engine.worker.save_before_stop();
        let scopes = std::fs::read_dir(folder.path()).unwrap();
        let scopes = scopes.filter_map(|scope| std::fs::read_dir(scope.unwrap().path()).ok());
        scopes.flatten().count()
    };
    let rewritten = |from: usize| {
        let mut turn = turn(1700, seeded());
        turn.prompt = [&turn.prompt[..from], &[94], &turn.prompt[from + 1..]].concat().into();
        turn
    };
    // Four blocks and a tail; then three and a tail of another conversation; then as many of the first.
    assert_eq!(files_after(turn(2100, seeded()), &[300, 1030, 2100]), 5);
    assert_eq!(files_after(rewritten(400), &[300, 1700]), 9);
    assert_eq!(files_after(rewritten(1030), &[300, 1700]), 8);
}

#[test]
fn a_busy_source_may_send_its_first_kv_seconds_after_its_offer() {
    let (model, request) = (with_long_context("qwen3_5"), turn(END, seeded()));
    let (mut source, mut target) = (new_engine(&model), new_engine(&model));
    let expected = source.run(vec![request.clone()]).remove(0);
    let link = Link::intact(&mut source);
    source.worker.transfers.pace.paused_until = Duration::MAX;

    start_fetch(&mut target, Some(&link), &request);
    poll(|| {
        source.worker.transfer_kv(Duration::ZERO).unwrap();
        target.worker.transfer_kv(POLL_INTERVAL).unwrap();
        target.worker.transfers.restores.is_any_offered()
    });

    // The source's longest pause, and a step.
    target.worker.clock.skip(Duration::from_secs(4));
    target.worker.transfer_kv(POLL_INTERVAL).unwrap();

    let answer = finish_fetch(&mut target, serving(&mut source));
    answer.assert_equals(&expected, "after a pause");
    assert!(answer.reuse.peer_tokens > 2 * BLOCK_TOKENS, "{:?}", answer.reuse);
}

#[test]
fn a_broken_transfer_keeps_only_what_can_be_continued() {
    for (tiny, of_a_block) in [("plain", BLOCK_TOKENS), ("qwen3_5", 0)] {
        let (model, request) = (with_long_context(tiny), turn(END, seeded()));
        let mut source = new_engine(&model);
        let expected = source.run(vec![request.clone()]).remove(0);
        let lane = source.worker.models.lane(&model_name()).unwrap();
        let block = lane.kv.payload_bytes(full_extent(0));
        for (fault, blocks) in [
            (Fault::Flip(6), 0),
            (Fault::Flip(block * 3 / 2), 1),
            (Fault::Cut(block * 3 / 2), 1),
            (Fault::Cut(block * 9 / 4), 2),
        ] {
            let (case, link) = (format!("{tiny}, {fault:?}"), Link::open(&mut source, ("", 0), fault));
            let answer = answer(&mut new_engine(&model), Some(&link), &request, serving(&mut source));
            answer.assert_equals(&expected, &case);
            assert_eq!(answer.reuse.peer_tokens, blocks * of_a_block, "{case}");
        }

        // The source ends after its offer.
        let link = Link::intact(&mut source);
        source.worker.transfers.pace.paused_until = Duration::MAX;
        let mut source = Some(source);
        let answer = answer(&mut new_engine(&model), Some(&link), &request, || {
            source.take_if(|source| {
                source.worker.transfer_kv(Duration::ZERO).unwrap();
                source.worker.transfers.serves.is_any_flushed()
            });
        });
        answer.assert_equals(&expected, tiny);
        assert_eq!((answer.cached, source.is_none()), (0, true), "{tiny}");
    }
}

#[test]
fn no_kv_is_sent_for_another_salt_weights_or_layout() {
    let (model, first) = (with_long_context("plain"), turn(600, seeded()));
    let mut source = new_engine(&model);
    let expected = source.run(vec![first.clone()]).remove(0);
    let is_sent = |source: &mut Engine, authorised: (&str, u64), (weights, cache_salt): (&str, u64)| {
        let case = format!("{authorised:?}, asked for {weights:?}, {cache_salt}");
        let mut request = Request { cache_salt, ..first.clone() };
        request.digests.weights = weights.to_owned();
        let link = Link::open(source, authorised, Fault::None);
        let answer = answer(&mut new_engine(&model), Some(&link), &request, serving(source));
        answer.assert_equals(&expected, &case);
        let is_sent = link.copy.join().unwrap() > 100;
        assert_eq!(answer.cached > 0, is_sent, "{case}");
        is_sent
    };
    let own = ("", 0);
    assert!(is_sent(&mut source, own, own));
    for other in [("", 1), ("other", 0)] {
        for (authorised, asked) in [(own, other), (other, own), (other, other)] {
            assert!(!is_sent(&mut source, authorised, asked), "{authorised:?}, {asked:?}");
        }
    }
    let in_bf16 = Backend { dtype: Dtype::Bfloat16, pipelines: true, ..Backend::detect() };
    let mut source = Engine::on(in_bf16, false);
    source.load(model.path(), ModelOptions::default()).unwrap();
    source.run(vec![first.clone()]);
    assert!(!is_sent(&mut source, own, own));
}

#[test]
fn a_tail_is_imported_in_batches() {
    for tiny in ["qwen3_5", "gemma3"] {
        let engine = new_engine(&with_long_context(tiny));
        let mut kv = engine.worker.models.lane(&model_name()).unwrap().decoder.new_slabs();
        let (slot, extent) = (KvSlot::shared(2048, 0), tail_extent(END));
        let resize = KvOp::Resize { slab: slot.slab, rows: 1, capacity: slot.capacity };
        kv.apply(resize).unwrap();
        // No byte makes a number infinite.
        let payload: Vec<u8> = (0..kv.payload_bytes(extent)).map(|nth| (nth % 61) as u8).collect();
        let mut import = Import::new(extent, payload.clone());
        let pauses = (0..1000).position(|_| kv.import(&mut import, slot, 1).unwrap());
        assert!(pauses.is_some_and(|pauses| pauses > 2), "{tiny}: {pauses:?}");
        let source = KvSource { slot, checkpoint: None };
        let mut export = Export::new(0);
        assert!(kv.export(extent, source, &mut export).unwrap());
        assert!(export.payload == payload, "{tiny}");
    }
}
