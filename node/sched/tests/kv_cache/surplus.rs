//! Full steps: the answers of a list, and many unmarked requests, take only what no other request needs.

use pomona_common::{CallerId, Class, QueueClaim, RequestId};
use pomona_sched::SequenceId;

use super::world::World;
use super::{ATTENTION, Conversation, FAMILIES, RECURRENT, SYSTEM, world_for};

const ROOMY_CONTEXT: u32 = 400_000;

fn submit(world: &mut World, name: u32, claim: QueueClaim) -> SequenceId {
    submit_of(world, &[name; 40], claim)
}

fn submit_of(world: &mut World, tokens: &[u32], claim: QueueClaim) -> SequenceId {
    world.submit_with(Class::Interactive, tokens, 200, |new| new.claim = claim).unwrap()
}

fn submit_list(world: &mut World) -> Vec<SequenceId> {
    submit_list_of(world, 40)
}

fn submit_list_of(world: &mut World, tokens: usize) -> Vec<SequenceId> {
    world.is_unmarked = true;
    let (caller, request) = (CallerId::Key(1), Some(RequestId::from_bits(1)));
    let claim =
        |is_later_answer| QueueClaim { caller, is_accepted: is_later_answer, request, is_later_answer };
    (0..32).map(|index| submit_of(world, &vec![10 + index; tokens], claim(index >= 4))).collect()
}

fn submit_plain(world: &mut World) -> Vec<SequenceId> {
    world.is_unmarked = true;
    (0..32).map(|index| submit(world, 10 + index, QueueClaim::default())).collect()
}

#[test]
fn a_step_has_32_answers_of_a_list_or_of_plain_requests() {
    for cost in FAMILIES {
        for submit_all in [submit_list, submit_plain] {
            let mut world = world_for(cost, ROOMY_CONTEXT);
            submit_all(&mut world);
            world.run(40);
            assert_eq!(world.last_step.unwrap().rows.len(), 32, "{cost:?}");
        }
    }
}

#[test]
fn an_editor_enters_at_once_beside_32_answers_and_preempts_none() {
    for submit_all in [submit_list, submit_plain] {
        let mut world = world_for(RECURRENT, ROOMY_CONTEXT);
        submit_all(&mut world);
        world.run(40);
        world.is_unmarked = false;
        submit(&mut world, 2, QueueClaim::default());
        world.step(false);
        assert_eq!(world.running_in(Class::Interactive), 33);
    }
}

#[test]
fn other_callers_take_the_slots_of_a_list_down_to_four() {
    let mut world = world_for(RECURRENT, ROOMY_CONTEXT);
    let list = submit_list(&mut world);
    world.run(40);

    let other = QueueClaim { caller: CallerId::Key(2), ..QueueClaim::default() };
    for name in 100..129 {
        let id = submit(&mut world, name, other);
        world.step(false);
        assert_eq!(world.cached.contains_key(&id), name < 128, "{name}");
    }
    assert!(list[..4].iter().all(|id| !world.scheduler.is_preempted(*id)));
    world.finish_all();
}

#[test]
fn another_caller_takes_the_memory_of_a_list() {
    let mut world = world_for(RECURRENT, 40_000);
    submit_list(&mut world);
    world.run(40);
    assert!((5..32).contains(&world.running_in(Class::Interactive)));

    let id = world.submit(Class::Interactive, &[3; 10_000], &[], 10).unwrap();
    world.step(false);
    assert!(world.cached.contains_key(&id));
    world.finish_all();
}

#[test]
fn a_conversation_loses_no_cache_to_full_steps() {
    let cases = [(submit_list as fn(&mut World) -> _, 60_000), (submit_plain, 90_000)];
    for cost in [ATTENTION, RECURRENT] {
        for (submit_all, context) in cases {
            let mut world = world_for(cost, context);
            let mut conversation = Conversation::new(SYSTEM, 2);
            conversation.add(3, 25_000);
            conversation.ask(&mut world);

            submit_all(&mut world);
            world.finish_all();
            let before = conversation.tokens.len() as u32;
            conversation.add(4, 100);
            assert_eq!(conversation.ask(&mut world), before, "{cost:?}, {context}");
        }
    }
}

/// Tokens that the engine prefills from a prompt's arrival until its first token.
fn wait_of(world: &mut World, tokens: usize) -> u64 {
    let before = world.prefilled;
    let id = world.submit(Class::Interactive, &vec![2; tokens], &[], 1).unwrap();
    world.finish(id);
    world.prefilled - before
}

#[test]
fn another_prompt_waits_for_few_of_a_lists_prompts() {
    for (own, other) in [(1500, 3000), (1500, 200), (100, 100)] {
        let mut world = world_for(RECURRENT, 1_000_000);
        submit_list_of(&mut world, own);
        world.run(6);
        let wait = wait_of(&mut world, other);
        assert!(wait <= (other + 4 * own) as u64, "{own}, {other}: {wait}");
    }
}

#[test]
fn an_editors_long_prompt_passes_those_that_have_waited_longer() {
    let mut world = world_for(RECURRENT, 1_000_000);
    world.is_unmarked = true;
    for name in 10..42 {
        submit_of(&mut world, &[name; 1500], QueueClaim::default());
    }
    world.run(3);
    world.is_unmarked = false;
    let wait = wait_of(&mut world, 1000);
    assert!(wait <= 1000 + 2 * 2048, "{wait}");
}
