use std::collections::BTreeSet;

use super::*;
use crate::kv_cache::BLOCK_TOKENS;
use crate::row_cost::{RowCost, WindowCost};
use crate::scheduler::disk::tests::{ATTENTION, NOW, RECURRENT, SYSTEM_END, run, scheduler, turn};
use crate::sequence::{NewSequence, SequenceId};

const SECOND: Duration = Duration::from_secs(1);

/// A turn of another conversation with the same system prompt.
fn sub_agent(id: SequenceId, len: u32) -> NewSequence {
    let mut new = turn(id, len, 2);
    new.tokens[SYSTEM_END as usize] = 1_000_000 + id as u32;
    new
}

/// Runs a conversation turn whose KV blocks are saved, and whose state snapshots are deferred.
fn run_deferred(scheduler: &mut Scheduler, new: NewSequence) {
    run(scheduler, new).unwrap();
    scheduler.note_saved();
}

/// The `prompt_end` of each deferred save that is now queued for writing.
fn released(scheduler: &mut Scheduler) -> Vec<u32> {
    let plans = scheduler.take_saves();
    let finals = plans.iter().filter(|plan| plan.is_final);
    finals.map(|plan| plan.prompt_end).collect()
}

/// A simulated disk: its number of KV blocks, the positions of its state snapshots, and the bytes written.
#[derive(Default)]
struct Disk {
    blocks: u32,
    tails: BTreeSet<u32>,
    written: u64,
}

impl Disk {
    fn save(&mut self, plan: &SavePlan, cost: RowCost) {
        let due = plan.due_tails(&self.tails.iter().copied().collect::<Vec<_>>());
        let blocks = due.iter().copied().fold(plan.prompt_end, u32::max) / BLOCK_TOKENS;
        self.written += u64::from(blocks.saturating_sub(self.blocks) * BLOCK_TOKENS) * cost.token;
        self.blocks = self.blocks.max(blocks);
        for end in due {
            if self.tails.insert(end) {
                self.written += cost.checkpoint(end) + u64::from(end % BLOCK_TOKENS) * cost.token;
            }
        }
    }
}

#[test]
fn a_tool_loop_writes_at_most_twice_its_new_kv() {
    const FIRST: u32 = 13_200;
    const TURN: u32 = 600;
    let attention = RowCost::from(64 << 10);
    // The costs of Qwen3.8-27B (recurrent) and Gemma 3 27B (windowed).
    let recurrent = RowCost { state: 150_000_000, ..attention };
    let windowed = RowCost {
        window: Some(WindowCost { token: 416 << 10, room: 2048, tokens: 1024 }),
        ..RowCost::from(80 << 10)
    };
    for (cost, max_lost) in [(attention, TURN), (recurrent, 4500), (windowed, 9000)] {
        let (mut scheduler, mut disk) = (scheduler(cost, 1 << 36), Disk::default());
        for nth in 0..=20_u32 {
            let plan = run(&mut scheduler, turn(nth.into(), FIRST + nth * TURN, 200)).unwrap();
            disk.save(&plan, cost);
            let lost = plan.prompt_end - disk.tails.last().unwrap();
            assert!(lost <= max_lost, "{cost:?}: a crash loses {lost} tokens");
            if nth == 0 {
                scheduler.release_saves(None, NOW);
                disk.save(&scheduler.take_saves()[0], cost);
                disk.written = 0;
            }
        }
        scheduler.release_due_saves(NOW + 59 * SECOND);
        let plans = scheduler.take_saves();
        assert_eq!(plans.len(), 1);
        disk.save(&plans[0], cost);
        assert_eq!(disk.tails.last(), Some(&(FIRST + 20 * TURN - 4)));
        let ratio = disk.written as f64 / (u64::from(20 * TURN) * cost.token) as f64;
        assert!((1.0..=2.0).contains(&ratio), "{cost:?}: {ratio}");
    }
}

#[test]
fn a_model_without_full_attention_writes_a_tail_by_tokens() {
    let cost = RowCost { token: 0, ..RECURRENT };
    let plan = run(&mut scheduler(cost, 1 << 30), turn(1, 20_000, 2)).unwrap();
    assert_eq!(plan.due_tails(&[2000]), [19_996]);
    assert!(plan.due_tails(&[10_000]).is_empty());
}

#[test]
fn a_conversation_is_not_idle_while_its_next_turn_runs() {
    let mut scheduler = scheduler(RECURRENT, 1 << 30);
    run_deferred(&mut scheduler, turn(1, 8000, 2));
    scheduler.release_due_saves(NOW + IDLE_TIME - SECOND);
    assert!(released(&mut scheduler).is_empty() && scheduler.has_saves());
    let mut idle = scheduler.clone();
    idle.release_due_saves(NOW + IDLE_TIME);
    assert_eq!(released(&mut idle), [7996]);
    assert!(!idle.has_saves());

    scheduler.submit(turn(2, 8600, 2), NOW).unwrap();
    scheduler.release_due_saves(NOW + IDLE_TIME);
    assert!(released(&mut scheduler).is_empty());
    // A turn that is cancelled in the queue plans no save, so the earlier one still has to be written.
    scheduler.end(2);
    scheduler.release_due_saves(NOW + 2 * IDLE_TIME);
    assert_eq!(released(&mut scheduler), [7996]);
}

#[test]
fn a_stop_releases_the_last_turn_of_each_conversation_latest_first() {
    let mut scheduler = scheduler(RECURRENT, 1 << 30);
    for new in [turn(1, 8000, 2), sub_agent(2, 5000), turn(3, 8600, 2)] {
        run_deferred(&mut scheduler, new);
    }
    scheduler.release_saves(Some(&"other".parse().unwrap()), NOW);
    assert!(released(&mut scheduler).is_empty());
    scheduler.release_saves(None, NOW);
    assert_eq!(released(&mut scheduler), [8596, 4996]);
}

#[test]
fn the_oldest_of_too_many_conversations_is_released() {
    let mut scheduler = scheduler(ATTENTION, 1 << 30);
    for id in 0..MAX_DEFERRED as u64 {
        run_deferred(&mut scheduler, sub_agent(id, 2000 + id as u32));
    }
    let last_planned = run(&mut scheduler, turn(100, 3000, 2)).unwrap();
    assert_eq!((last_planned.is_final, last_planned.prompt_end), (true, 1996));
}

#[test]
fn only_a_prompt_that_would_trim_another_conversation_waits_for_its_tail() {
    let mut scheduler = scheduler(RECURRENT, RECURRENT.of(15_000));
    run_deferred(&mut scheduler, turn(1, 8000, 2));
    let mut continued = scheduler.clone();
    continued.submit(turn(2, 12_000, 2), NOW).unwrap();
    assert_eq!(continued.admit(NOW).len(), 1);

    // More than half of this prompt is cached, so only the risk of a partial eviction makes it wait.
    scheduler.submit(sub_agent(2, 2900), NOW).unwrap();
    assert_eq!(scheduler.admit(NOW), []);
    scheduler.release_due_saves(NOW);
    assert_eq!(released(&mut scheduler), [7996]);
    assert_eq!(scheduler.admit(NOW), []);
    assert!(scheduler.note_saved());
    assert_eq!(scheduler.admit(NOW).len(), 1);
}

#[test]
fn a_smaller_budget_or_pressure_releases_only_what_it_evicts() {
    let mut scheduler = scheduler(RECURRENT, 1 << 30);
    run_deferred(&mut scheduler, turn(1, 8000, 2));
    let allocated = scheduler.kv_allocated();
    assert!(!scheduler.release_saves_before_eviction(allocated, true, NOW));
    let mut smaller = scheduler.clone();
    assert!(smaller.release_saves_before_eviction(allocated / 2, false, NOW));
    assert_eq!(released(&mut smaller), [7996]);

    // Under memory pressure, only the longest and the latest conversation stay cached.
    run_deferred(&mut scheduler, sub_agent(2, 5000));
    run_deferred(&mut scheduler, sub_agent(3, 6000));
    assert!(scheduler.release_saves_before_eviction(1 << 30, true, NOW));
    assert_eq!(released(&mut scheduler), [4996]);
}
