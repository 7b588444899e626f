//! The lines of a job: their fixed text, their slabs, and the rows beyond the guaranteed slots.

use std::collections::BTreeMap;
use std::time::Duration;

use pomona_common::Class;
use pomona_sched::{RowCost, SlabId, Step};

use super::world::World;
use super::{ATTENTION, Conversation, FAMILIES, RECURRENT, SYSTEM, world_for};

const OWN_TOKENS: u32 = 40;
const ROOMY_CONTEXT: u32 = 400_000;

/// Every second line begins its own text with the same two tokens, as many begin with the same word.
fn submit_lines(world: &mut World, count: u32, fixed: u32, max_new: u32) {
    for _ in 0..count {
        let name = 100_000 + (world.cached.len() + world.running.len()) as u32;
        let first = if name % 4 < 2 { 9 } else { name };
        let own = [first; 2].into_iter().chain((2..OWN_TOKENS).map(|_| name));
        let tokens: Vec<_> = (50_000..50_000 + fixed).chain(own).collect();
        world.submit(Class::Batch, &tokens, &[], max_new).unwrap();
    }
}

fn run_steps(world: &mut World, count: u32) -> Vec<Step> {
    let step = |_| {
        world.step(false);
        world.last_step.take()
    };
    (0..count).filter_map(step).collect()
}

fn running_lines(world: &World) -> u32 {
    world.scheduler.sequence_counts(Some(Class::Batch), None).running
}

fn with_full_batch(cost: RowCost) -> World {
    let mut world = world_for(cost, ROOMY_CONTEXT);
    submit_lines(&mut world, 48, 0, 200);
    run_steps(&mut world, 10);
    assert_eq!(running_lines(&world), 32);
    world
}

#[test]
fn fixed_text_is_prefilled_once_also_when_it_is_short() {
    for cost in FAMILIES {
        for fixed in [32, 60, 200, 300, 3000] {
            let mut world = world_for(cost, ROOMY_CONTEXT);
            submit_lines(&mut world, 48, fixed, 3);
            world.finish_all();
            // The job goes on after a pause, with nothing left running.
            world.now += Duration::from_mins(1);
            submit_lines(&mut world, 5, fixed, 3);
            world.finish_all();

            let once = u64::from(fixed + 53 * OWN_TOKENS);
            assert!(world.prefilled <= once, "{cost:?}, {fixed}: {} of {once}", world.prefilled);
        }
    }
}

#[test]
fn lines_that_come_one_by_one_find_their_fixed_text_from_the_third_on() {
    let mut world = world_for(RECURRENT, ROOMY_CONTEXT);
    for _ in 0..8 {
        submit_lines(&mut world, 1, 100, 3);
        world.finish_all();
    }

    let cached: Vec<_> = world.cached.values().map(|tokens| *tokens >= 100).collect();
    assert!(cached[3..].iter().all(|is_cached| *is_cached), "{:?}", world.cached);
}

#[test]
fn lines_without_fixed_text_leave_nothing_in_the_cache() {
    let mut world = world_for(RECURRENT, ROOMY_CONTEXT);
    submit_lines(&mut world, 48, 10, 3);
    world.finish_all();

    assert_eq!(world.scheduler.kv_allocated(), 0);
}

#[test]
fn no_step_updates_only_some_states_of_a_slab() {
    let mut world = with_full_batch(RECURRENT);
    world.is_unmarked = true;
    for token in 0..16 {
        world.submit(Class::Interactive, &[token; 400], &[], 20 + token).unwrap();
    }

    while !world.running.is_empty() {
        let slab_of = |world: &World, id| Some(world.scheduler.kv_slot(id)?.slab);
        world.scheduler.admit(world.now);
        let slabs: BTreeMap<_, _> = world.running.keys().map(|id| (*id, slab_of(&world, *id))).collect();

        for step in run_steps(&mut world, 1) {
            let is_written = |slab: SlabId| step.rows.iter().any(|row| row.kv_slot.slab == slab);
            assert!(step.paused.iter().all(|id| !slabs[id].is_some_and(is_written)), "{step:?}");
        }
    }
}

#[test]
fn decoding_rows_with_states_share_few_slabs() {
    let mut world = with_full_batch(RECURRENT);
    let mut rows = run_steps(&mut world, 1).remove(0).rows;
    assert_eq!(rows.len(), 32);

    rows.dedup_by_key(|row| row.kv_slot.slab);
    assert_eq!(rows.len(), 4);
}

#[test]
fn at_most_ten_batch_rows_piggyback_on_an_editor_or_an_agent_and_no_further_one_enters() {
    for (cost, is_unmarked) in [(ATTENTION, false), (RECURRENT, false), (RECURRENT, true)] {
        let mut world = with_full_batch(cost);
        // With the largest share, ten lines end while the answer runs.
        let mut knobs = world.scheduler.knobs().clone();
        knobs.batch.step_share = 100;
        world.scheduler.set_knobs(knobs);
        world.is_unmarked = is_unmarked;
        let id = world.submit(Class::Interactive, &[3; 20], &[], 230).unwrap();

        let steps = run_steps(&mut world, 220);
        let shared = steps.iter().filter(|step| step.rows.iter().any(|row| row.id == id));
        assert_eq!(shared.map(|step| step.rows.len()).max(), Some(11), "{cost:?}");
        assert_eq!(running_lines(&world), 22, "{cost:?}");

        world.finish(id);
        world.now += Duration::from_secs(30);
        run_steps(&mut world, 1);
        assert_eq!(running_lines(&world), 32, "{cost:?}");
    }
}

#[test]
fn rows_beyond_ten_evict_no_conversation_however_old_it_is() {
    for (cost, context) in [(ATTENTION, 25_000), (RECURRENT, 80_000)] {
        for pause_s in [0, 86_400] {
            let mut world = world_for(cost, context);
            world.is_unmarked = true;
            let mut conversation = Conversation::new(SYSTEM, 2);
            conversation.ask(&mut world);
            world.now += Duration::from_secs(pause_s);

            submit_lines(&mut world, 48, 0, 300);
            let mut most = 0;
            while !world.running.is_empty() {
                world.step(false);
                most = most.max(running_lines(&world));
            }
            assert!((11..32).contains(&most), "{cost:?}: {most} rows");

            let before = conversation.tokens.len() as u32;
            conversation.add(5, 100);
            assert_eq!(conversation.ask(&mut world), before, "{cost:?} after {pause_s} s");
        }
    }
}

#[test]
fn rows_beyond_ten_give_their_memory_to_a_new_conversation_before_an_older_one_does() {
    let mut world = world_for(ATTENTION, 32_000);
    world.is_unmarked = true;
    let mut older = Conversation::new(SYSTEM, 2);
    older.ask(&mut world);
    submit_lines(&mut world, 48, 0, 300);
    run_steps(&mut world, 10);
    assert_eq!(running_lines(&world), 32);

    world.ask(&[4; 7000], &[], 3);

    let before = older.tokens.len() as u32;
    older.add(5, 100);
    assert_eq!(older.ask(&mut world), before);
}

#[test]
fn an_agents_next_turn_preempts_no_row_where_its_own_has_room() {
    let mut world = world_for(ATTENTION, 32_000);
    world.is_unmarked = true;
    let mut conversation = Conversation::new(SYSTEM, 2);
    conversation.ask(&mut world);
    submit_lines(&mut world, 48, 0, 300);
    run_steps(&mut world, 10);

    conversation.add(5, 20);
    let (tokens, boundaries) = conversation.prompt();
    world.submit(Class::Interactive, &tokens, &boundaries, 3).unwrap();
    run_steps(&mut world, 1);
    assert_eq!(running_lines(&world), 32);
}

/// Long lines of which only a few fit beside a conversation of 40,000 tokens.
const LONG_FIXED_TOKENS: u32 = 10_000;
const TIGHT_CONTEXT: u32 = 110_000;

fn with_conversation(cost: RowCost, context: u32) -> (World, Conversation) {
    let mut world = world_for(cost, context);
    world.is_unmarked = true;
    let conversation = Conversation::new(40_000, 2);
    conversation.ask(&mut world);
    (world, conversation)
}

/// Runs a job of long lines to its end, and returns the largest number that ran at once.
fn most_long_lines(world: &mut World) -> u32 {
    submit_lines(world, 14, LONG_FIXED_TOKENS, 30);

    let mut most = 0;
    for _ in 0..5000 {
        world.step(false);
        most = most.max(running_lines(world));
        if world.running.is_empty() {
            return most;
        }
    }
    panic!("the job does not end");
}

fn is_next_turn_cached(world: &mut World, conversation: &mut Conversation) -> bool {
    let before = conversation.tokens.len() as u32;
    conversation.add(5, 100);
    conversation.ask(world) == before
}

#[test]
fn long_lines_evict_no_conversation_in_use_with_any_number_of_slots() {
    for cost in FAMILIES {
        for max_slots in [1, 4, 32] {
            let (mut world, mut conversation) = with_conversation(cost, TIGHT_CONTEXT);
            let mut knobs = world.scheduler.knobs().clone();
            knobs.batch.max_slots = max_slots;
            world.scheduler.set_knobs(knobs);

            for _ in 0..2 {
                most_long_lines(&mut world);
                assert!(is_next_turn_cached(&mut world, &mut conversation), "{cost:?}, {max_slots} slots");
            }
        }
    }
}

#[test]
fn long_lines_evict_no_short_chat_after_its_first_turn() {
    let mut world = world_for(ATTENTION, 52_000);
    world.is_unmarked = true;
    let mut chat = Conversation::new(3500, 2);
    chat.ask(&mut world);

    assert!(most_long_lines(&mut world) > 1);

    assert!(is_next_turn_cached(&mut world, &mut chat));
}

#[test]
fn after_ten_idle_minutes_a_conversation_leaves_a_job_as_many_lines_as_an_empty_cache() {
    for cost in [ATTENTION, RECURRENT] {
        let alone = most_long_lines(&mut world_for(cost, 90_000));
        let beside = |idle_s| {
            let (mut world, _) = with_conversation(cost, 90_000);
            world.now += Duration::from_secs(idle_s);
            most_long_lines(&mut world)
        };

        assert!(beside(0) < alone, "{cost:?}");
        assert_eq!(beside(600), alone, "{cost:?}");
    }
}

#[test]
fn a_job_gets_room_for_one_line_beside_any_conversation() {
    let (mut world, mut conversation) = with_conversation(ATTENTION, 43_000);

    assert_eq!(most_long_lines(&mut world), 1);

    assert!(!is_next_turn_cached(&mut world, &mut conversation));
}

#[test]
fn long_lines_give_their_memory_to_a_new_conversation_before_one_in_use_does() {
    for cost in [ATTENTION, RECURRENT] {
        let (mut world, mut older) = with_conversation(cost, TIGHT_CONTEXT);
        submit_lines(&mut world, 14, LONG_FIXED_TOKENS, 500);
        run_steps(&mut world, 40);
        let before = running_lines(&world);

        world.ask(&vec![4; 25_000], &[], 3);

        assert!((1..before).contains(&running_lines(&world)), "{cost:?}: {before} lines before");
        let preempted = world.running.keys().filter(|id| world.scheduler.is_preempted(**id));
        assert_eq!(preempted.count() as u32, before - running_lines(&world), "{cost:?}");
        assert!(is_next_turn_cached(&mut world, &mut older), "{cost:?}");
    }
}

#[test]
fn a_job_joins_one_step_in_ten_of_an_agent_and_its_running_lines_stay_served() {
    for cost in FAMILIES {
        let mut world = with_full_batch(cost);
        world.is_unmarked = true;
        let agent = world.submit(Class::Interactive, &[3; 20], &[], 200).unwrap();

        let steps = run_steps(&mut world, 100);

        assert!(steps.iter().all(|step| step.rows.iter().any(|row| row.id == agent)), "{cost:?}");
        assert_eq!(steps.iter().filter(|step| step.rows.len() > 1).count(), 10, "{cost:?}");
        assert_eq!(world.running.keys().filter(|id| world.scheduler.is_served(**id)).count(), 33, "{cost:?}");
    }
}
