//! Requests that arrive together prefill their common text once.

use std::time::Duration;

use pomona_common::{CacheScope, Class};
use pomona_sched::SequenceId;

use super::world::World;
use super::{Conversation, FAMILIES, RECURRENT, SYSTEM, world_for};

const ROOMY_CONTEXT: u32 = 400_000;
/// A conversation's question, and the tokens that open its answer.
const OWN_TOKENS: u32 = 204;
const UNMARKED: (Class, bool) = (Class::Interactive, true);
const EDITOR: (Class, bool) = (Class::Interactive, false);
const BACKGROUND: (Class, bool) = (Class::Background, false);
const BATCH: (Class, bool) = (Class::Batch, false);

fn submit(world: &mut World, (class, is_unmarked): (Class, bool), name: u32) -> SequenceId {
    let (tokens, boundaries) = Conversation::new(SYSTEM, name).prompt();
    world.is_unmarked = is_unmarked;
    world.submit(class, &tokens, &boundaries, 3).unwrap()
}

/// Whether a second request stays queued, when it arrives during the prefill of a first.
fn waits(world: &mut World, source: (Class, bool), follower: (Class, bool)) -> bool {
    submit(world, source, 2);
    world.run(2);
    let id = submit(world, follower, 3);
    world.step(false);
    !world.cached.contains_key(&id)
}

#[test]
fn sub_agents_prefill_their_system_prompt_once_in_every_class() {
    for cost in FAMILIES {
        for kind in [UNMARKED, EDITOR, BACKGROUND, BATCH] {
            for steps_between in [0, 1] {
                let mut world = world_for(cost, ROOMY_CONTEXT);
                for name in 2..6 {
                    submit(&mut world, kind, name);
                    (0..steps_between).for_each(|_| world.step(name % 2 == 0));
                }
                world.finish_all();
                assert_eq!(world.prefilled, u64::from(SYSTEM + 4 * OWN_TOKENS), "{cost:?}, {kind:?}");
            }
        }
    }
}

#[test]
fn the_answers_to_one_prompt_prefill_it_once() {
    for cost in FAMILIES {
        for boundaries in [&[][..], &[3996]] {
            let mut world = world_for(cost, ROOMY_CONTEXT);
            world.is_unmarked = true;
            let tokens: Vec<u32> = (100..4100).collect();
            for _ in 0..4 {
                world.submit(Class::Interactive, &tokens, boundaries, 20).unwrap();
            }
            world.finish_all();
            assert!(world.prefilled <= 4000 + 3 * 16, "{cost:?}: {}", world.prefilled);
        }
    }
}

#[test]
fn a_request_waits_only_for_a_source_that_is_at_least_as_urgent() {
    let by_urgency = [EDITOR, UNMARKED, BACKGROUND, BATCH];
    for (source_rank, source) in by_urgency.into_iter().enumerate() {
        for (follower_rank, follower) in by_urgency.into_iter().enumerate().take(3) {
            let mut world = world_for(RECURRENT, ROOMY_CONTEXT);
            let expected = source_rank <= follower_rank;
            assert_eq!(waits(&mut world, source, follower), expected, "{source:?}, {follower:?}");
        }
    }
}

#[test]
fn an_editor_and_a_background_request_do_not_wait_for_a_paced_agent() {
    for follower in [EDITOR, BACKGROUND] {
        let mut world = world_for(RECURRENT, ROOMY_CONTEXT);
        world.scheduler.set_agent_pace(20);
        assert!(!waits(&mut world, UNMARKED, follower), "{follower:?}");
    }
}

#[test]
fn a_short_prompt_does_not_wait_for_a_long_one() {
    let mut world = world_for(RECURRENT, ROOMY_CONTEXT);
    submit(&mut world, UNMARKED, 2);
    let (tokens, boundaries) = Conversation::new(50, 3).prompt();
    let short = world.submit(Class::Interactive, &tokens, &boundaries, 1).unwrap();
    assert!(world.finish(short) <= 3);
}

#[test]
fn caches_that_are_apart_stay_apart() {
    let mut world = world_for(RECURRENT, ROOMY_CONTEXT);
    let (tokens, _) = Conversation::new(SYSTEM, 2).prompt();
    for salt in [1, 2] {
        let scope = CacheScope { salt, machine: 0 };
        world.submit_with(Class::Interactive, &tokens, 3, |new| new.caching.scope = scope).unwrap();
    }
    world.step(false);
    assert_eq!(world.running_in(Class::Interactive), 2, "a wait would reveal the other's prompt");
    world.finish_all();
    assert_eq!(world.prefilled, 2 * tokens.len() as u64);
}

#[test]
fn followers_go_on_when_their_source_is_cancelled() {
    for cost in FAMILIES {
        let mut world = world_for(cost, ROOMY_CONTEXT);
        let ids: Vec<_> = (2..6).map(|name| submit(&mut world, UNMARKED, name)).collect();
        world.run(3);
        let before = world.prefilled;
        world.end(ids[0]);
        world.finish_all();
        assert!(world.prefilled - before <= u64::from(SYSTEM + 3 * OWN_TOKENS), "{cost:?}");
    }
}

#[test]
fn followers_neither_expire_nor_fill_the_queue() {
    let mut world = world_for(RECURRENT, 1_000_000);
    for name in 2..34 {
        submit(&mut world, UNMARKED, name);
        world.scheduler.admit(world.now);
    }
    while world.prefilled < u64::from(SYSTEM) {
        assert!(world.now < Duration::from_hours(1));
        world.step(false);
        world.now += Duration::from_secs(20);
        assert!(world.scheduler.expire(world.now).is_empty());
    }
    world.finish_all();
    assert_eq!(world.prefilled, u64::from(SYSTEM + 32 * OWN_TOKENS));
}
