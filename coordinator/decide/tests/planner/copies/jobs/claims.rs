//! Which claims evict which, on minis with room for one model.

use pomona_common::machine::conditions::Supply;
use pomona_decide::planner::{awaits_turn, has_other_place};

use super::sharing::{OTHER_JOB, minis};
use super::*;

const OTHER: usize = OTHER_JOB;

fn pinned_to(i: usize) -> ModelPolicy {
    ModelPolicy { pins: [node(i)].into(), ..ModelPolicy::default() }
}

fn counted(count: u32) -> ModelPolicy {
    ModelPolicy { replicas: Replicas::Count(count), ..ModelPolicy::default() }
}

/// The chat model was last requested yesterday.
fn unused_minis(count: usize) -> World {
    let mut world = minis(count);
    world.now_s += 24 * 3600;
    world
}

impl World {
    fn request(&mut self, model: usize) {
        self.ask(&Request::new(name(model)));
        self.used(model, 0);
        self.settle();
    }
}

#[test]
fn people_get_macs_back_from_a_job_whose_model_one_request_has_loaded() {
    let mut world = unused_minis(4);
    world.request(JOB);
    assert_eq!(world.holders(JOB).len(), 4);
    world.run_job(JOB);

    world.request(CHAT);
    assert_eq!([world.holders(CHAT).len(), world.holders(JOB).len()], [2, 2]);

    world.keep_busy(&world.holders(CHAT), 10);
    world.settle();
    assert_eq!(world.holders(JOB).len(), 2, "the job's model is in demand too");

    world.now_s += DEMAND_WINDOW_S + 1;
    for macs in [3, 3] {
        world.keep_busy(&world.holders(CHAT), 10);
        world.settle();
        assert_eq!([world.holders(CHAT).len(), world.holders(JOB).len()], [macs, 4 - macs]);
    }
}

#[test]
fn people_get_all_macs_but_one_back_from_a_job_with_several_models() {
    let mut world = unused_minis(3);
    world.request(JOB);
    world.now_s += DEMAND_WINDOW_S + 1;
    world.start_job_of(JOB_ID, None, 50_000);
    world.run_lines(JOB);

    world.request(CHAT);
    world.keep_busy(&world.holders(CHAT), 10);
    world.settle();

    assert_eq!([world.holders(CHAT).len(), world.holders(JOB).len()], [2, 1]);
}

#[test]
fn a_counted_replica_returns_after_a_job_and_not_during_it() {
    let mut world = unused_minis(2);
    world.policy(CHAT, counted(2));
    world.start_job_of(JOB_ID, Some(JOB), 103);
    assert!(world.ask(&line(JOB)));
    world.settle();
    assert_eq!(world.holders(CHAT).len(), 1);

    world.end_job();
    world.settle();

    assert_eq!(world.holders(CHAT), [0, 1]);
}

#[test]
fn an_unmet_pin_or_count_evicts_only_a_model_that_nobody_needs() {
    type Change = fn(&mut World);
    let cases: [(&str, Change, bool); 6] = [
        ("unused", |_| {}, true),
        ("in demand", |world| world.used(CHAT, 1800), false),
        ("in use", |world| world.set_user(0, CHAT, Class::Batch), false),
        ("counted", |world| world.policy(CHAT, counted(1)), false),
        ("a laptop", |world| world.state.nodes.get_mut(&node(0)).unwrap().role = Laptop, false),
        ("it has failed", |world| world.node(0).failed_loads = [name(OTHER)].into(), false),
    ];

    for policy in [pinned_to(0), counted(1)] {
        for (case, change, evicts) in cases {
            let mut world = unused_minis(1);
            change(&mut world);
            world.policy(OTHER, policy.clone());

            world.settle();

            assert_eq!(world.holders(OTHER) == [0], evicts, "{case}, {policy:?}");
        }
    }
}

#[test]
fn a_second_model_in_demand_takes_two_idle_replicas_but_none_that_people_have_just_used() {
    for (idle_s, replicas) in [(QUARTER_HOUR_S, 2), (QUARTER_HOUR_S - 1, 1)] {
        let mut world = minis(5);
        (0..5).for_each(|i| world.set_idle(i, CHAT, idle_s));

        world.request(OTHER);

        assert_eq!([world.holders(OTHER).len(), world.holders(CHAT).len()], [replicas, 5 - replicas]);
    }
}

#[test]
fn a_replica_that_is_still_loading_makes_no_other_one_spare() {
    let mut world = minis(3);
    world.node(2).loaded.clear();
    assert!(world.verdict(CHAT, 0).ends_with("claim: needed"));

    world.obey();
    assert!(world.verdict(CHAT, 0).ends_with("claim: spare"));
}

#[test]
fn after_a_job_a_mac_takes_the_stored_model_that_people_requested_last() {
    let mut world = unused_minis(1);
    world.start_job_of(JOB_ID, Some(JOB), 103);
    world.settle();
    world.used(OTHER, 2 * DEMAND_WINDOW_S);

    world.end_job();
    world.set_idle(0, JOB, 30);
    world.settle();

    assert_eq!(world.holders(OTHER), [0]);
}

#[test]
fn an_explanation_ends_with_the_claim() {
    let mut world = minis(4);
    let claim = |world: &World, model, i| world.verdict(model, i).rsplit("; ").next().unwrap().to_owned();
    assert_eq!(claim(&world, CHAT, 0), "claim: spare");

    world.run_job(JOB);
    world.keep_busy(&[2], 0);

    assert_eq!(claim(&world, JOB, 0), "claim: job share");
    assert_eq!(claim(&world, CHAT, 2), "claim: in use (interactive)");
    assert_eq!(claim(&world, CHAT, 3), "claim: needed");
}

/// A job is promised node 1, whose old model is then used by this class. Node 0 runs another job.
fn promised_beside_a_job(user: Class, idle_s: u64) -> World {
    let mut world = unused_minis(2);
    for model in [JOB, OTHER] {
        world.start_job_of(BatchId::from_bits(model as u128), Some(model), 103);
        assert!(world.ask(&line(model)));
        if model == JOB {
            world.obey();
            world.run_lines(JOB);
        }
    }
    assert_eq!([world.holders(JOB), world.holders(OTHER)], [[0], [1]]);

    world.node(1).uses = [(name(CHAT), ModelUse { class: Some(user), idle_s, ..ModelUse::default() })].into();
    world
}

#[test]
fn a_job_whose_promised_mac_people_have_taken_is_placed_anew() {
    for (user, idle_s) in [(Class::Interactive, 0), (Class::Interactive, 60), (Class::Background, 0)] {
        let mut world = promised_beside_a_job(user, idle_s);

        assert!(world.ask(&line(OTHER)), "{user}, {idle_s}");

        assert_eq!([world.holders(OTHER), world.holders(CHAT)], [[0], [1]]);
        assert!(!world.step() && !world.ask(&line(OTHER)));
        assert!(!has_other_place(&world.state, &world.inventory, &line(OTHER), node(0), world.now_s));
    }
}

#[test]
fn a_promise_holds_against_the_same_class_and_where_no_other_mac_is_free() {
    assert!(!promised_beside_a_job(Class::Batch, 0).ask(&line(OTHER)));

    let mut world = promised_beside_a_job(Class::Interactive, 0);
    world.policy(JOB, pinned_to(0));
    assert!(!world.ask(&line(OTHER)));
}

#[test]
fn only_a_promise_that_no_more_urgent_class_blocks_is_worth_the_wait() {
    for (user, i, is_worth_it) in
        [(Class::Batch, 1, true), (Class::Interactive, 1, false), (Class::Batch, 0, false)]
    {
        let world = promised_beside_a_job(user, 0);
        assert_eq!(
            awaits_turn(&world.state, &world.inventory, &line(OTHER), node(i), world.now_s),
            is_worth_it
        );
    }
}

#[test]
fn lines_that_are_set_aside_evict_only_a_model_that_nobody_needs() {
    for is_in_demand in [false, true] {
        let mut world = unused_minis(2);
        world.start_job_of(JOB_ID, Some(JOB), 103);
        world.settle();
        world.run_lines(JOB);
        if is_in_demand {
            world.used(CHAT, 1800);
        }
        let mut long = line(JOB);
        long.hints.only_nodes = vec![node(1)];

        assert_eq!(world.ask(&long), !is_in_demand);

        world.settle();
        assert_eq!(world.holders(JOB).contains(&1), !is_in_demand, "the planner agrees");
    }
}

#[test]
fn lines_that_are_set_aside_get_no_replica_beyond_the_count() {
    for (count, is_granted) in [(1, false), (2, true)] {
        let mut world = unused_minis(2);
        world.policy(JOB, counted(1));
        world.start_job_of(JOB_ID, Some(JOB), 103);
        world.settle();
        world.run_lines(JOB);
        let mut long = line(JOB);
        long.hints.only_nodes = vec![node(1 - world.holders(JOB)[0])];

        world.policy(JOB, counted(count));

        assert_eq!(world.ask(&long), is_granted);
        assert!(!world.step(), "the planner agrees");
    }
}

#[test]
fn a_model_that_fails_to_load_empties_two_macs_at_most() {
    for (broken_macs, emptied) in [(1, 2), (4, 2)] {
        let mut world = unused_minis(4);
        world.policy(OTHER, counted(1));

        for _ in 0..10 {
            world.step();
            world.obey();
            for i in world.holders(OTHER).into_iter().filter(|i| *i < broken_macs) {
                world.node(i).loaded.clear();
                world.node(i).failed = [name(OTHER)].into();
                world.node(i).failed_loads = [name(OTHER)].into();
            }
        }

        assert!(world.holders(CHAT).len() >= 4 - emptied, "{broken_macs}: {:?}", world.state.plan);
        let is_loaded = world.inventory.values().any(|mini| mini.loaded.contains(&name(OTHER)));
        assert_eq!(is_loaded, broken_macs == 1);
    }
}

#[test]
fn a_job_whose_promised_mac_people_have_taken_is_copied_to_another() {
    for (user, is_copied) in [(Class::Interactive, true), (Class::Batch, false)] {
        let mut world = World::new(&[18; 3]);
        world.state.catalogue.get_mut(&name(JOB)).unwrap().digests.weights = "new".into();
        world.join(0, (Rack, 32, 500, &[CHAT, JOB]));
        world.settle();
        world.start_job_of(JOB_ID, Some(JOB), 103);
        assert!(world.ask(&line(JOB)));
        world.join(1, (Rack, 32, 500, &[]));
        world.set_user(0, CHAT, user);

        assert_eq!(world.ask(&line(JOB)), is_copied);

        assert_eq!(world.holders(JOB), [usize::from(is_copied)]);
        assert!(!world.ask(&line(JOB)));
    }
}

/// The only mini is copying a job's model from a laptop, in place of the chat model.
fn copying_for_a_job() -> World {
    let mut world = cluster(&[18, 18], &[]);
    world.state.catalogue.get_mut(&name(JOB)).unwrap().digests.weights = "new".into();
    world.join(0, (Rack, 32, 500, &[CHAT]));
    world.join(1, (Laptop, 64, 500, &[JOB]));
    world.settle();

    world.start_job(50_000);
    world.step();
    let mini = world.node(0);
    (mini.copying, mini.uses, mini.loaded) = (Some(name(JOB)), BTreeMap::new(), BTreeSet::new());
    mini.memory_available = mini.memory_total;
    assert_eq!(world.planned_copies(), [(node(0), name(JOB))].into());
    world
}

#[test]
fn a_copy_without_a_source_leaves_its_memory_to_another_job_and_a_moving_one_does_not() {
    for (is_source_away, is_pinned) in [(false, false), (true, false), (true, true)] {
        let mut world = copying_for_a_job();
        if is_pinned {
            world.policy(JOB, pinned_to(0));
        }
        if is_source_away {
            world.inventory.remove(&node(1));
            (world.node(0).copying, world.node(0).interrupted_copies) = (None, [name(JOB)].into());
        }
        assert!(!world.step(), "an unused model does not end the wait");

        world.start_job_of(BatchId::from_bits(9), Some(CHAT), 103);
        assert_eq!(world.ask(&line(CHAT)), is_source_away);

        assert!(!world.step() && !world.ask(&line(JOB)), "the first job does not take the memory back");
    }
}

#[test]
fn a_copy_from_a_laptop_on_battery_leaves_its_memory_only_if_it_has_to_wait() {
    for is_far in [false, true] {
        let mut world = copying_for_a_job();
        world.node(0).is_far = is_far;
        world.node(1).supply = Some(Supply::Battery);
        assert!(!world.step(), "an unused model does not end the wait");

        world.start_job_of(BatchId::from_bits(9), Some(CHAT), 103);
        assert_eq!(world.ask(&line(CHAT)), is_far);

        assert!(!world.step() && !world.ask(&line(JOB)), "the first job does not take the memory back");
    }
}
