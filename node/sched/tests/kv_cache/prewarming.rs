//! The start of the next prompt is prefilled after a tool loop, while the engine has nothing else to do.

use std::time::Duration;

use pomona_common::{Class, RequestId};
use pomona_sched::{FollowUp, RowCost, SequenceId};

use super::world::World;
use super::{ATTENTION, Conversation, FAMILIES, RECURRENT, SYSTEM, WINDOWED, world_for};

const LOOP_TOKENS: u32 = 20_000;

fn submit(world: &mut World, conversation: &Conversation, request: u128, follow_up: FollowUp) -> SequenceId {
    let (tokens, boundaries) = conversation.prompt();
    let submitted = world.submit_with(Class::Interactive, &tokens, 1, |new| {
        (new.caching.boundaries, new.caching.follow_up) = (boundaries, follow_up);
        new.claim.request = Some(RequestId::from_bits(request));
    });
    submitted.unwrap()
}

/// Answers a tool loop, and returns it without its reasoning, with `growth` more tokens.
fn after_loop(world: &mut World, name: u32, growth: u32) -> Conversation {
    let mut next = Conversation::new(SYSTEM, name);
    let mut looping = next.clone();
    looping.add(10, LOOP_TOKENS);
    submit(world, &looping, name.into(), FollowUp::Possible);
    world.finish_all();
    next.add(11, LOOP_TOKENS + growth);
    next
}

fn prewarming(cost: RowCost) -> (World, Conversation, SequenceId) {
    let mut world = world_for(cost, 100_000);
    let next = after_loop(&mut world, 2, 0);
    let id = submit(&mut world, &next, 2, FollowUp::Expected);
    world.prefilled = 0;
    (world, next, id)
}

fn ask_next(world: &mut World, mut conversation: Conversation) -> u32 {
    conversation.question(4, 5);
    conversation.ask(world)
}

#[test]
fn a_question_after_the_pause_prefills_only_itself() {
    for cost in FAMILIES {
        let (mut world, next, _) = prewarming(cost);
        world.finish_all();
        let expected = next.tokens.len() as u32;
        assert_eq!(ask_next(&mut world, next), expected, "{cost:?}");
        assert_eq!(world.memory.copied, 0, "it replaces the outdated end");
    }
}

#[test]
fn an_early_question_continues_it() {
    for cost in FAMILIES {
        let (mut world, next, _) = prewarming(cost);
        world.run(8);
        assert!((1..u64::from(LOOP_TOKENS)).contains(&world.prefilled));
        world.step(true);
        ask_next(&mut world, next);
        world.finish_all();
        assert!(world.prefilled <= u64::from(LOOP_TOKENS) + 9, "{cost:?}: {}", world.prefilled);
    }
}

#[test]
fn it_yields_to_every_class_and_goes_on_afterwards() {
    for class in [Class::Interactive, Class::Background, Class::Batch] {
        let (mut world, _, id) = prewarming(RECURRENT);
        world.run(8);
        let other = world.submit(class, &[3; 40], &[], 30).unwrap();
        for _ in 0..100 {
            if !world.running.contains_key(&other) {
                break;
            }
            world.step(false);
            assert!(world.last_step.take().iter().flat_map(|step| &step.rows).all(|row| row.id != id));
        }
        world.finish_all();
        assert_eq!(world.prefilled, u64::from(LOOP_TOKENS) + 4 + 40, "{class}");
    }
}

#[test]
fn it_waits_while_batch_is_paused_and_then_expires() {
    let (mut world, _, id) = prewarming(RECURRENT);
    world.scheduler.set_pace(0);
    world.run(50);
    assert_eq!(world.prefilled, 0);
    assert_eq!(world.scheduler.expire(world.now + Duration::from_secs(601)), [id]);
}

#[test]
fn it_evicts_no_other_conversation() {
    for (cost, context, growth) in
        [(ATTENTION, 100_000, 55_000), (RECURRENT, 100_000, 55_000), (WINDOWED, 200_000, 150_000)]
    {
        let mut world = world_for(cost, context);
        let mut other = Conversation::new(1000, 3);
        other.add(5, 20_000);
        other.ask(&mut world);
        let next = after_loop(&mut world, 2, growth);
        world.prefilled = 0;

        submit(&mut world, &next, 2, FollowUp::Expected);
        world.finish_all();
        assert_eq!(world.prefilled, 0, "{cost:?}");
        let before = other.tokens.len() as u32;
        other.add(6, 10);
        assert_eq!(other.ask(&mut world), before, "{cost:?}");
    }
}

#[test]
fn it_keeps_its_last_checkpoint_when_memory_is_short() {
    for context in (40_000..54_000).step_by(1000) {
        let mut world = world_for(RECURRENT, context);
        let next = after_loop(&mut world, 2, 0);
        submit(&mut world, &next, 2, FollowUp::Expected);
        world.finish_all();
        let expected = next.tokens.len() as u32;
        assert_eq!(ask_next(&mut world, next), expected, "{context}");
    }
}

#[test]
fn it_is_dropped_without_the_row_of_its_request() {
    let mut world = world_for(RECURRENT, 100_000);
    let next = after_loop(&mut world, 2, 0);
    world.prefilled = 0;
    submit(&mut world, &next, 3, FollowUp::Expected);
    world.finish_all();
    assert_eq!(world.prefilled, 0);
}
