//! Standby copies from a source's rows to a target's disk, and the turns that continue from them.

use std::assert_matches;

use pomona_common::limits::KV_TRANSFER_STALL;
use pomona_common::protocol::engine::DiskCacheSettings;
use pomona_common::{Failure, FinishReason, GenerationEvent, NodeId, Task};
use pomona_sched::SequenceId;
use pomona_store::blocks::{clear, summarize};

use super::*;
use crate::worker::transfers::blocks::BlockPath;

/// With the tokens that the disk restores.
type Ending = Result<(FinishReason, u32), Failure>;

const STORED: Ending = Ok((FinishReason::Stop, END));

struct Pair {
    model: TempDir,
    folder: TempDir,
    source: Engine,
    target: Engine,
}

impl Pair {
    fn new(tiny: &str) -> Self {
        let (model, folder) = (with_long_context(tiny), tempfile::tempdir().unwrap());
        Self { source: new_engine(&model), target: with_disk(&model, folder.path()), model, folder }
    }

    /// Answers a turn at the source, and returns the request for its final copy.
    fn converse(&mut self, end: u32, max_tokens: u32) -> Request {
        let mut request = Request { max_tokens, ..turn(end, seeded()) };
        request.resume = self.source.run(vec![request.clone()]).remove(0).tokens;
        request.task = Task::Copy { source: NodeId::from_bits(1) };
        request.hints.is_final_copy = true;
        request
    }

    fn start(&mut self, request: &Request, link: Option<&Link>) {
        // The node sends the socket first. No answer of the harness has this id.
        let sequence = SequenceId::MAX;
        let worker = &mut self.target.worker;
        if let Some(link) = link {
            let socket = link.folder.path().join("target").display().to_string();
            worker.handle_command(EngineCommand::FetchKv { sequence, socket }).unwrap();
        }
        worker.start(sequence, request.clone()).unwrap();
    }

    /// Lets the target work once, and returns the copy's end if that came.
    fn advance(&mut self) -> Option<Ending> {
        let worker = &mut self.target.worker;
        worker.transfer_kv(POLL_INTERVAL).unwrap();
        assert!(worker.sequences.is_empty() && worker.scheduler.kv_allocated() == 0);
        self.target.take_events().into_iter().find_map(|event| match event {
            GenerationEvent::Granted | GenerationEvent::Progress => None,
            GenerationEvent::Finished { reason, accounting } => Some(Ok((reason, accounting.cached_tokens))),
            GenerationEvent::Failed(failure) => Some(Err(failure)),
            other => panic!("{other:?}"),
        })
    }

    fn copy_over(&mut self, request: &Request, link: Option<&Link>) -> Ending {
        self.start(request, link);
        let mut ending = None;
        poll(|| {
            self.source.worker.transfer_kv(POLL_INTERVAL).unwrap();
            ending = self.advance();
            ending.is_some()
        });
        assert!(self.target.worker.transfers.copies.is_empty());
        assert!(self.target.worker.transfers.disk.flush(Duration::from_mins(1)));
        ending.unwrap()
    }

    fn copy(&mut self, request: &Request) -> Ending {
        let link = Link::intact(&mut self.source);
        self.copy_over(request, Some(&link))
    }

    fn files(&self) -> u64 {
        summarize(self.folder.path()).unwrap().total().files
    }

    /// Checks the answer of a restarted target against an uncached one, and returns the tokens that came from disk.
    fn restored(&self, next: &Request, case: &str) -> u32 {
        let restored = answer(&mut with_disk(&self.model, self.folder.path()), None, next, || {});
        restored.assert_equals(&uncached(&self.model, next), case);
        restored.reuse.disk_tokens
    }
}

fn next_turn(end: u32) -> Request {
    Request { max_tokens: 4, ..turn(end + 40, seeded()) }
}

#[test]
fn five_turns_write_each_block_once_and_the_next_one_is_restored() {
    const TURN: u32 = 200;
    const LAST: u32 = END + 4 * TURN;
    for tiny in ["plain", "qwen3_5", "gemma3"] {
        let mut pair = Pair::new(tiny);
        for end in (END..=LAST).step_by(TURN as usize) {
            let request = pair.converse(end, 2);
            let (reason, tokens) = pair.copy(&request).unwrap();
            assert_eq!(reason, FinishReason::Stop, "{tiny}");
            assert!((end - end / 32..=end).contains(&tokens), "{tiny}: {tokens} of {end}");
        }
        let next = next_turn(LAST);
        // Only a turn of its own would tell the target which weights the model has.
        pair.target.worker.transfers.disk.note_weights(&next);
        let path = BlockPath::new(chain(&pair.target), &next.prompt);
        let store = pair.target.worker.transfers.disk.store().unwrap();
        // Attention needs no tail for the few tokens after the last block, so the one before stays.
        let (tail, tails, restored) = match tiny {
            "plain" => (LAST - TURN, 4, 4 * BLOCK_TOKENS),
            _ => (LAST, 5, LAST),
        };
        assert_eq!(path.stored_tails(store, path.blocks.len()), [tail], "{tiny}");
        let counters = store.counters();
        assert_eq!((counters.written, pair.files()), (4 + tails, 5), "{tiny}");
        assert_eq!(counters.copied_bytes, counters.written_bytes, "{tiny}");
        assert_eq!(pair.restored(&next, tiny), restored, "{tiny}");
    }
}

#[test]
fn states_and_windows_wait_until_the_conversation_is_idle() {
    for (tiny, is_deferred) in [("plain", false), ("qwen3_5", true), ("gemma3", true)] {
        let mut pair = Pair::new(tiny);
        let mut request = pair.converse(END, 2);
        request.hints.is_final_copy = false;
        let ending = pair.copy(&request);
        if is_deferred {
            assert_eq!((ending, pair.files()), (Ok((FinishReason::Length, 0)), 0), "{tiny}");
            request.hints.is_final_copy = true;
            assert_eq!(pair.copy(&request), STORED, "{tiny}");
        } else {
            assert_eq!(ending, STORED, "{tiny}");
        }
        // It needs no source for what it has, and notices what it has lost.
        assert_eq!(pair.copy_over(&request, None), STORED, "{tiny}");
        clear(pair.folder.path()).unwrap();
        assert_eq!((pair.copy(&request), pair.files()), (STORED, 3), "{tiny}");
    }
}

#[test]
fn a_long_answer_is_restored_whether_the_next_turn_keeps_it_or_not() {
    for tiny in ["plain", "qwen3_5", "gemma3"] {
        let mut pair = Pair::new(tiny);
        let request = pair.converse(END, 100);
        let (_, tokens) = pair.copy(&request).unwrap();
        assert!(tokens >= END + 100, "{tiny}: {tokens}");
        let mut kept = next_turn(END);
        kept.prompt = [&request.prompt[..], &request.resume[..], &[94; 20][..]].concat().into();
        kept.hints = with_boundaries(&[END + 120]);
        assert_eq!(pair.restored(&kept, tiny), tokens, "{tiny}");
        assert_eq!(pair.restored(&next_turn(END), tiny), END, "{tiny}");
    }
}

#[test]
fn a_damaged_or_cut_copy_is_a_miss_and_the_next_one_goes_on() {
    for (tiny, of_a_block) in [("plain", BLOCK_TOKENS), ("qwen3_5", 0)] {
        let mut pair = Pair::new(tiny);
        let request = pair.converse(END, 2);
        let lane = pair.source.worker.models.lane(&model_name()).unwrap();
        let block = lane.kv.payload_bytes(full_extent(0));
        for (fault, blocks) in
            [(Fault::Flip(6), 0), (Fault::Flip(block * 3 / 2), 1), (Fault::Cut(block * 3 / 2), 1)]
        {
            let case = format!("{tiny}, {fault:?}");
            clear(pair.folder.path()).unwrap();
            let link = Link::open(&mut pair.source, ("", 0), fault);
            let ending = pair.copy_over(&request, Some(&link));
            assert_eq!((ending, pair.files()), (Err(Failure::NodeLost), blocks), "{case}");
        }
        assert_eq!(pair.restored(&next_turn(END), tiny), of_a_block, "{tiny}");

        let link = Link::intact(&mut pair.source);
        assert_eq!(pair.copy_over(&request, Some(&link)), STORED, "{tiny}");
        let lane = pair.source.worker.models.lane(&model_name()).unwrap();
        let rest = block + lane.kv.payload_bytes(tail_extent(END));
        let sent = link.copy.join().unwrap();
        assert!((rest..rest + block / 2).contains(&sent), "{tiny}: {sent} for {rest}");
    }
}

#[test]
fn other_weights_and_keys_without_a_disk_cache_leave_no_file() {
    let mut pair = Pair::new("plain");
    let request = pair.converse(END, 2);
    let mut of_other_weights = request.clone();
    of_other_weights.digests.weights = "other".to_owned();
    let link = Link::open(&mut pair.source, ("other", 0), Fault::None);
    assert_eq!(pair.copy_over(&of_other_weights, Some(&link)), Err(Failure::NodeLost));
    let private = Request { cache_salt: 1, ..request.clone() };
    let ending = pair.copy_over(&private, None);
    assert_matches!(ending, Err(Failure::Overloaded { .. }));
    assert_eq!(pair.files(), 0);

    // A later version of the model finds nothing in the copy.
    assert_eq!(pair.copy(&request), STORED);
    let mut next = next_turn(END);
    next.digests.weights = "other".to_owned();
    assert_eq!(pair.restored(&next, "other weights"), 0);
}

#[test]
fn a_copy_beyond_half_of_the_daily_writes_is_refused() {
    let mut pair = Pair::new("plain");
    let request = pair.converse(END, 2);
    let lane = pair.source.worker.models.lane(&model_name()).unwrap();
    let bytes = u64::from(END) * lane.kv.cost().token;
    for (daily_write_bytes, files) in [(2 * bytes - 2, 0), (2 * bytes, 3)] {
        let disk_cache = DiskCacheSettings { daily_write_bytes, ..disk_cache(pair.folder.path(), &[0]) };
        pair.target.worker.change_settings(|settings| settings.disk_cache = Some(disk_cache));
        let ending = pair.copy(&request);
        let is_refused = matches!(ending, Err(Failure::Invalid { .. }));
        assert_eq!((is_refused, pair.files()), (files == 0, files), "{ending:?}");
    }
}

#[test]
fn a_copy_takes_the_layout_of_its_target() {
    let (model, folder) = (with_head_and_long_context(), tempfile::tempdir().unwrap());
    let mut pair = Pair {
        source: Engine::new(model.path(), true, true),
        target: with_disk(&model, folder.path()),
        model,
        folder,
    };
    assert!(has_mtp_head(&pair.source) && !has_mtp_head(&pair.target));
    let request = pair.converse(END, 2);
    assert_eq!(pair.copy(&request), STORED);
    assert_eq!(pair.restored(&next_turn(END), "without the source's head"), END);
}

#[test]
fn a_copy_from_a_silent_source_ends_with_a_cancel_a_timeout_or_an_unload() {
    let mut pair = Pair::new("plain");
    let request = pair.converse(END, 2);
    let mut ending_after = |event: &dyn Fn(&mut Engine)| {
        // The source never gets to work.
        let link = Link::intact(&mut pair.source);
        pair.start(&request, Some(&link));
        assert!(pair.target.worker.transfers.disk.flush(Duration::from_mins(1)));
        assert_eq!(pair.advance(), None);
        event(&mut pair.target);
        let ending = pair.advance();
        assert!(pair.target.worker.transfers.copies.is_empty(), "{ending:?}");
        ending
    };
    let cancelled = ending_after(&|target| target.worker.cancel(SequenceId::MAX).unwrap());
    assert_eq!(cancelled, Some(Ok((FinishReason::Cancelled, 0))));
    let stalled = ending_after(&|target| target.worker.clock.skip(KV_TRANSFER_STALL));
    assert_eq!(stalled, Some(Err(Failure::NodeLost)));
    let unloaded = ending_after(&|target| target.worker.unload(model_name()).unwrap());
    assert_matches!(unloaded, Some(Err(Failure::ModelNotLoaded { .. })));
}
