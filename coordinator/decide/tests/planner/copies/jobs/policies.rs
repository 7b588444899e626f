//! Counts and pins beside an owner's copy, and beside each other.

use super::*;

const CODER: usize = 1;

fn counted(count: u32, pins: &[usize]) -> ModelPolicy {
    let pins = pins.iter().copied().map(node).collect();
    ModelPolicy { replicas: Replicas::Count(count), pins, ..ModelPolicy::default() }
}

/// Three minis and a laptop that store the model, and a laptop that does not.
fn team_with_owner() -> World {
    let mini = (Rack, 32, 500, &[0][..]);
    cluster(&[18], &[mini, mini, mini, (Laptop, 128, 500, &[0]), (Laptop, 128, 500, &[])])
}

#[test]
fn a_count_neither_counts_nor_unloads_an_owners_copy() {
    let on_rack = ModelPolicy { pools: [Rack].into(), ..counted(1, &[]) };
    for (policy, holders) in [
        (counted(2, &[]), &[0, 1, 3][..]),
        (counted(1, &[1]), &[1, 3]),
        (counted(4, &[]), &[0, 1, 2, 3]),
        (counted(5, &[]), &[0, 1, 2, 3, 4]),
        (counted(0, &[]), &[]),
        (counted(0, &[1]), &[1]),
        (on_rack, &[0]),
    ] {
        for was_loaded in [true, false] {
            let mut world = team_with_owner();
            if was_loaded {
                world.settle_with_copies();
            }
            world.policy(0, policy.clone());
            world.settle_with_copies();
            assert_eq!(world.holders(0), holders, "{policy:?}, {was_loaded}");
        }
    }
}

#[test]
fn a_counted_replica_that_has_failed_is_not_loaded_again_at_once() {
    let mut world = team_with_owner();
    world.policy(0, counted(3, &[]));
    world.settle_with_copies();

    (world.node(2).failed, world.node(2).failed_loads) = ([name(0)].into(), [name(0)].into());
    world.step();
    world.node(2).failed.clear();
    world.settle_with_copies();
    assert_eq!(world.holders(0), [0, 1, 3]);

    world.node(2).failed_loads.clear();
    world.settle_with_copies();
    assert_eq!(world.holders(0), [0, 1, 2, 3]);
}

#[test]
fn a_drain_unloads_an_owners_copy_and_waits_for_a_counted_replacement() {
    let mut world = team_with_owner();
    world.policy(0, counted(1, &[]));
    world.settle_with_copies();

    let availability = Availability::Draining { until_s: world.now_s + 100 };
    apply(&mut world.state, &Command::SetAvailability { node: node(0), availability });
    world.step();
    assert_eq!(world.holders(0), [0, 1, 3]);

    world.drain(3);
    world.settle_with_copies();
    assert_eq!(world.holders(0), [1]);
}

#[test]
fn a_pin_evicts_only_a_replica_that_can_move_and_otherwise_names_it() {
    type Change = fn(&mut World);
    let cases: [(Change, &[usize], &str); 6] = [
        (|_| {}, &[1], "holds it"),
        (|world| world.node(1).stored.clear(), &[1], "holds it"),
        (|world| world.cordon(1), &[0], "`m00` has the memory there (claim: needed)"),
        (|world| world.policy(CHAT, counted(2, &[])), &[0, 1], "`m00` has the memory there (claim: needed)"),
        (|world| world.set_user(0, CHAT, Class::Interactive), &[0], "(claim: in use (interactive))"),
        (|world| world.policy(CHAT, counted(1, &[0])), &[0], "(claim: fixed)"),
    ];
    for (case, (change, of_chat, verdict)) in cases.into_iter().enumerate() {
        let mut world = cluster(&[18, 18], &[(Rack, 32, 500, &[CHAT, CODER][..]); 2]);
        world.policy(CODER, counted(0, &[]));
        world.policy(CHAT, counted(1, &[]));
        world.settle_with_copies();
        change(&mut world);
        world.settle_with_copies();

        world.policy(CODER, counted(1, &[0]));
        world.settle_with_copies();
        assert_eq!(world.holders(CHAT), of_chat, "case {case}");
        assert!(world.verdict(CODER, 0).contains(verdict), "case {case}: {}", world.verdict(CODER, 0));
    }
}

#[test]
fn two_pins_leave_no_needed_model_without_a_place() {
    let mut world = cluster(&[18, 18, 18], &[(Rack, 32, 500, &[0, 1, 2][..]); 2]);
    (1..3).for_each(|model| world.policy(model, counted(0, &[])));
    world.policy(CHAT, counted(1, &[]));
    world.settle_with_copies();

    world.policy(1, counted(1, &[0]));
    world.policy(2, counted(1, &[1]));
    world.settle_with_copies();
    assert_eq!([0, 1, 2].map(|model| world.holders(model)), [vec![1], vec![0], vec![]]);
    assert!(world.verdict(2, 1).contains("`m00` has the memory"), "{}", world.verdict(2, 1));
}

#[test]
fn a_pin_on_a_laptop_evicts_nothing_and_names_the_owners_model() {
    let mut world = cluster(&[18, 18], &[(Laptop, 32, 500, &[CHAT]), (Rack, 64, 500, &[CHAT, CODER])]);
    world.settle_with_copies();
    world.policy(CODER, ModelPolicy { pins: [node(0)].into(), ..ModelPolicy::default() });
    world.settle_with_copies();

    assert_eq!(world.holders(CHAT), [0, 1]);
    assert_eq!(world.verdict(CODER, 0), "cannot: `m00` has the memory there (claim: stored)");
}
