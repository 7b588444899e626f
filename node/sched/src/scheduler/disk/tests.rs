use pomona_common::{CacheScope, EngineKnobs};

use super::*;
use crate::caching::{Caching, FollowUp};
use crate::kv_cache::restore_target;
use crate::row_cost::{RowCost, WindowCost};
use crate::scheduler::Decision;
use crate::sequence::NewSequence;

pub(super) const NOW: Duration = Duration::from_secs(1);
pub(super) const SYSTEM_END: u32 = 1500;
pub(super) const ATTENTION: RowCost = RowCost { token: 100, state: 0, window: None };
/// The recurrent state is as large as the KV of 1,500 tokens, as in Qwen3.5-9B.
pub(super) const RECURRENT: RowCost = RowCost { state: 150_000, ..ATTENTION };

pub(super) fn scheduler(cost: RowCost, kv_budget_bytes: u64) -> Scheduler {
    let mut scheduler = Scheduler::new(EngineKnobs { kv_budget_bytes, ..EngineKnobs::default() });
    scheduler.set_scratch(1 << 40);
    scheduler.add_model("m".parse().unwrap(), cost, 1 << 20);
    scheduler.enable_saves();
    scheduler
}

/// A chat request whose last message ends four tokens before the end of its prompt.
pub(super) fn turn(id: SequenceId, len: u32, max_new: u32) -> NewSequence {
    NewSequence {
        id,
        model: "m".parse().unwrap(),
        class: Class::Interactive,
        is_unmarked: true,
        tokens: (1..=len).collect(),
        max_new,
        begun: false,
        claim: Default::default(),
        caching: Caching { boundaries: vec![SYSTEM_END, len - 4], ..Caching::default() },
    }
}

pub(super) fn run(scheduler: &mut Scheduler, new: NewSequence) -> Option<SavePlan> {
    let id = new.id;
    scheduler.submit(new, NOW).unwrap();
    assert_eq!(scheduler.admit(NOW).len(), 1);
    while scheduler.left(id) > 0 {
        let Decision::Begin(step) = scheduler.compose(NOW) else {
            panic!("no step");
        };
        scheduler.complete(&step, |_| 0);
    }
    scheduler.end(id);
    scheduler.take_saves().pop()
}

#[test]
fn saves_the_prompt_the_system_prompt_and_a_long_answer() {
    let tails = |cost, len, answer| run(&mut scheduler(cost, 1 << 30), turn(1, len, answer)).unwrap().tails;
    assert_eq!(tails(ATTENTION, 8000, 20), [SYSTEM_END, 7996]);
    assert_eq!(tails(ATTENTION, 8000, 500), [SYSTEM_END, 7996, 8499]);
    assert_eq!(tails(RECURRENT, 8000, 500), [SYSTEM_END, 7996, 8499]);
    // Further snapshots would take more than half the size of the KV, so they are skipped.
    assert_eq!(tails(RECURRENT, 4000, 500), [3996, 4499]);
    assert_eq!(tails(RECURRENT, 1800, 500), [1796]);
}

#[test]
fn a_first_turn_is_saved_only_if_its_prompt_is_long() {
    let is_saved = |is_first_turn, len, answer| {
        let mut new = turn(1, len, answer);
        new.caching.is_first_turn = is_first_turn;
        run(&mut scheduler(ATTENTION, 1 << 30), new).is_some()
    };
    assert!(!is_saved(true, 4095, 2) && !is_saved(true, 3100, 2000));
    assert!(is_saved(true, 4096, 2) && is_saved(false, 1800, 2));
}

#[test]
fn a_tool_loop_keeps_the_states_at_its_question() {
    let plan = |cost| {
        let mut new = turn(1, 20_000, 2);
        new.caching.boundaries.insert(1, 5000);
        run(&mut scheduler(cost, 1 << 30), new).unwrap()
    };
    assert_eq!(plan(ATTENTION).tails, [SYSTEM_END, 19_996]);
    let mut plan = plan(RECURRENT);
    assert_eq!(plan.tails, [SYSTEM_END, 5000, 19_996]);
    // Simulate a sequence that was restored beyond the last user message, and so has no checkpoint there.
    plan.tails.remove(1);
    assert_eq!([5000, 6000].map(|position| plan.supersedes(position)), [false, true]);
}

#[test]
fn does_not_save_one_offs_or_short_completions() {
    let changes: [fn(&mut NewSequence); 2] =
        [|new| new.caching.follow_up = FollowUp::Never, |new| new.caching.boundaries.clear()];
    for change in changes {
        let mut new = turn(1, 3000, 2);
        change(&mut new);
        assert_eq!(run(&mut scheduler(ATTENTION, 1 << 30), new), None);
    }
}

#[test]
fn does_not_save_batch_even_if_its_row_is_kept() {
    let mut scheduler = scheduler(ATTENTION, 1 << 30);
    assert!(run(&mut scheduler, turn(1, 3000, 2)).is_some());
    let batch = NewSequence { class: Class::Batch, begun: true, ..turn(2, 3100, 1) };
    scheduler.submit(batch, NOW).unwrap();
    assert_eq!(scheduler.admit(NOW)[0].cached, 3000);
    scheduler.end(2);
    assert_eq!(scheduler.take_saves(), []);
}

#[test]
fn thirty_turns_leave_only_the_tails_of_the_last() {
    let mut scheduler = scheduler(RECURRENT, 1 << 30);
    let mut stored = std::collections::BTreeSet::new();
    for id in 0..30 {
        let plan = run(&mut scheduler, turn(id, 2200 + 200 * id as u32, 8)).unwrap();
        stored.retain(|position| !plan.supersedes(*position));
        stored.extend(plan.tails);
    }
    assert_eq!(Vec::from_iter(stored), [SYSTEM_END, 7996]);
}

#[test]
fn a_save_finds_its_checkpoint_after_the_next_turn_has_begun() {
    let mut scheduler = scheduler(RECURRENT, 1 << 30);
    let plan = run(&mut scheduler, turn(1, 8000, 500)).unwrap();
    let tail =
        |scheduler: &Scheduler, end| scheduler.kv_source(&plan.model, plan.scope, &plan.tokens[..end], true);
    assert_eq!(tail(&scheduler, 8499).unwrap().checkpoint, None);
    scheduler.submit(turn(2, 8100, 1), NOW).unwrap();
    scheduler.admit(NOW);
    assert!(tail(&scheduler, 7996).unwrap().checkpoint.is_some());
    assert_eq!(tail(&scheduler, 8499), None);
    let exportable = |salt| scheduler.exportable(&plan.model, CacheScope { salt, machine: 0 }, &plan.tokens);
    assert_eq!([0, 1].map(exportable), [7996, 0]);
}

#[test]
fn a_prompt_that_would_evict_waits_for_the_save_but_not_for_ever() {
    let mut scheduler = scheduler(ATTENTION, ATTENTION.of(12_000));
    let plan = run(&mut scheduler, turn(1, 8000, 2)).unwrap();
    scheduler.cancel_deferred_save(&plan);
    let mut other = turn(2, 8000, 2);
    other.caching.scope.machine = 1;
    scheduler.submit(other, NOW).unwrap();
    assert_eq!(scheduler.admit(NOW), []);
    assert!(scheduler.are_saves_awaited());
    assert_eq!(scheduler.clone().admit(NOW + MAX_SAVE_STALL).len(), 1);
    for (waited, admitted) in [(3 * MAX_SAVE_STALL, 0), (MAX_SAVE_WAIT, 1)] {
        let mut saving = scheduler.clone();
        saving.note_save_progress(NOW + waited);
        assert_eq!(saving.admit(NOW + waited).len(), admitted);
    }
    assert!(scheduler.note_saved());
    assert_eq!(scheduler.admit(NOW).len(), 1);
}

#[test]
fn a_prompt_that_evicts_only_expired_rows_does_not_wait() {
    let mut scheduler = scheduler(ATTENTION, ATTENTION.of(10_000));
    run(&mut scheduler, turn(1, 2000, 2)).unwrap();
    let mut other = turn(2, 8000, 2);
    other.caching.scope.machine = 1;
    scheduler.submit(other, NOW).unwrap();
    assert_eq!(scheduler.admit(NOW).len(), 1);
}

#[test]
fn an_inline_completion_neither_waits_for_saves_nor_is_saved() {
    let mut scheduler = scheduler(ATTENTION, ATTENTION.of(12_000));
    run(&mut scheduler, turn(1, 8000, 2)).unwrap();
    let completion = NewSequence {
        is_unmarked: false,
        caching: Caching { scope: CacheScope { salt: 1, machine: 0 }, ..Caching::default() },
        ..turn(2, 8000, 2)
    };
    assert_eq!(run(&mut scheduler, completion), None);
}

#[test]
fn a_restoring_sequence_sits_out_and_prefills_the_rest() {
    for position in [0, 7000] {
        let mut scheduler = scheduler(RECURRENT, 1 << 30);
        scheduler.submit(turn(1, 8000, 2), NOW).unwrap();
        scheduler.admit(NOW);
        scheduler.begin_restore(1);
        assert_eq!(scheduler.compose(NOW), Decision::Idle);
        assert!(scheduler.is_served(1));
        scheduler.advance_restore(1, position);
        scheduler.end_restore(1);
        let Decision::Begin(step) = scheduler.compose(NOW) else {
            panic!("no step");
        };
        assert_eq!(step.rows[0].start, position);
    }
}

#[test]
fn a_row_that_is_left_in_a_tail_keeps_only_its_checkpoints() {
    let windowed = RowCost { window: Some(WindowCost { token: 10, room: 1280, tokens: 256 }), ..ATTENTION };
    for (cost, is_in_tail) in [(RECURRENT, false), (RECURRENT, true), (windowed, false), (windowed, true)] {
        let (mut scheduler, new) = (scheduler(cost, 1 << 30), turn(1, 8000, 2));
        scheduler.submit(new.clone(), NOW).unwrap();
        scheduler.admit(NOW);
        scheduler.begin_restore(1);
        for end in [SYSTEM_END, 5000] {
            scheduler.begin_tail(1);
            scheduler.advance_restore(1, end);
        }
        if is_in_tail {
            scheduler.begin_tail(1);
        }
        scheduler.end(1);
        let cached = scheduler.cached_prefix(&new.model, &new.tokens, &new.caching);
        assert_eq!(cached, if is_in_tail { SYSTEM_END } else { 5000 });
    }
}

#[test]
fn the_row_of_a_batch_warm_up_stays_cached() {
    for (follow_up, begun, cached) in
        [(FollowUp::Certain, true, 2999), (FollowUp::Possible, true, 0), (FollowUp::Possible, false, 0)]
    {
        let mut scheduler = scheduler(ATTENTION, 1 << 30);
        let mut new = NewSequence { class: Class::Batch, begun, ..turn(1, 3000, 1) };
        new.caching.follow_up = follow_up;
        scheduler.submit(new.clone(), NOW).unwrap();
        let later = NOW + Duration::from_secs(5);
        assert_eq!(scheduler.admit(later).len(), 1);
        while let Decision::Begin(step) = scheduler.compose(later) {
            scheduler.complete(&step, |_| 0);
            if scheduler.left(1) == 0 {
                scheduler.end(1);
            }
        }
        assert_eq!(scheduler.cached_prefix(&new.model, &new.tokens, &new.caching), cached);
    }
}

#[test]
fn preemption_ends_a_restore() {
    let mut scheduler = scheduler(ATTENTION, ATTENTION.of(12_000));
    let batch = NewSequence { class: Class::Batch, begun: true, ..turn(1, 8000, 2) };
    scheduler.submit(batch, NOW).unwrap();
    scheduler.admit(NOW);
    scheduler.begin_restore(1);
    assert!(scheduler.is_restoring(1));
    scheduler.submit(turn(2, 8000, 2), NOW).unwrap();
    assert_eq!(scheduler.admit(NOW)[0].cached, 0);
    assert!(!scheduler.is_restoring(1));
}

#[test]
fn states_are_restored_only_at_a_tail() {
    assert_eq!(restore_target(false, 0, 2048, Some(1500)), Some(2048));
    assert_eq!(restore_target(false, 0, 2048, Some(2100)), Some(2100));
    assert_eq!(restore_target(true, 0, 2048, Some(1500)), Some(1500));
    assert_eq!(restore_target(true, 0, 2048, None), None);
    assert_eq!(restore_target(false, 2000, 2048, Some(2100)), None);
}

#[test]
fn only_a_row_that_is_on_disk_makes_room_for_a_trial() {
    let budget = 3_000_000;
    let mut scheduler = scheduler(RECURRENT, budget);
    let plan = run(&mut scheduler, turn(1, 20_000, 2)).unwrap();
    let allocated = scheduler.kv_allocated();
    scheduler.evict_on_disk(budget / 2);
    assert_eq!((scheduler.kv_on_disk(), scheduler.kv_allocated()), (0, allocated));

    scheduler.note_on_disk(&plan);
    assert_eq!(scheduler.kv_on_disk(), allocated);
    scheduler.note_saved();
    let plan = run(&mut scheduler, turn(2, 20_100, 2)).unwrap();
    assert_eq!(scheduler.kv_on_disk(), 0, "the next turn is not saved yet");

    scheduler.note_on_disk(&plan);
    scheduler.evict_on_disk(budget / 2);
    assert!(scheduler.kv_allocated() <= budget / 2);
}
