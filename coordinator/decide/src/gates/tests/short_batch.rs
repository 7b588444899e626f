//! The tail gate beside batch requests that end soon after the node holds new ones back.

use std::assert_matches;

use super::*;

/// A node with an endless supply of short batch requests.
#[derive(Clone, Copy)]
struct Load {
    /// Seconds for which running batch requests outlast a hold.
    batch_s: u64,
    /// Seconds between two interactive answers. Every fifth is late.
    answer_interval_s: u64,
    /// Whether answers are late only beside batch work.
    is_batch_the_cause: bool,
}

/// Runs for half an hour, and returns the levels that the node went through.
fn run(world: &mut World, load: Load) -> Vec<ShedLevel> {
    let (mut shed_levels, mut held_s) = (Vec::new(), 0);
    for second in 0..1800 {
        held_s = if world.shed_level() == ShedLevel::Normal { 0 } else { held_s + 1 };
        world.node.running = if held_s <= load.batch_s { 2 } else { 0 };
        if second % load.answer_interval_s == 0 {
            let is_fifth = second % (5 * load.answer_interval_s) == 0;
            let is_late = is_fifth && (world.node.running > 0 || !load.is_batch_the_cause);
            world.answers(1, if is_late { 3000.0 } else { 12.0 });
        }
        world.run(1);
        shed_levels.push(world.shed_level());
    }
    shed_levels.dedup();
    shed_levels
}

#[test]
fn a_tail_that_outlasts_short_batch_requests_trips_the_gate_and_opens_a_ticket() {
    // With 15 s the ladder reaches `Tighten`, but the requests end long before the gate has its twenty answers.
    for (batch_s, answer_interval_s) in [(0, 1), (3, 5), (0, 10), (15, 5)] {
        let mut world = World::new();
        let shed_levels = run(&mut world, Load { batch_s, answer_interval_s, is_batch_the_cause: false });

        let case = format!("{batch_s} s, {answer_interval_s} s: {:?}, {shed_levels:?}", world.passed);
        assert_matches!(
            world.passed[..],
            [(_, Gate::Tail, Stage::Tripped), .., (_, _, Stage::Clear)],
            "{case}"
        );
        let tickets = Vec::from_iter(&world.state.gates.tickets);
        assert_matches!(&tickets[..], [one] if one.text.contains("even without batch work"), "{case}");
        let unrestricted = shed_levels.iter().filter(|level| **level == ShedLevel::Normal).count();
        assert_eq!((unrestricted, world.shed_level()), (2, ShedLevel::Normal), "held only once: {case}");
    }
}

#[test]
fn a_tail_that_a_hold_cures_trips_no_gate() {
    let mut world = World::new();
    let shed_levels = run(&mut world, Load { batch_s: 0, answer_interval_s: 1, is_batch_the_cause: true });

    assert_eq!(shed_levels[..3], [ShedLevel::Normal, ShedLevel::Hold, ShedLevel::Normal]);
    assert_eq!(world.passed, []);
}

#[test]
fn one_late_answer_after_a_hold_does_not_make_the_earlier_ones_count() {
    let mut world = World::new();
    world.node.running = 2;
    for second in 0..100 {
        world.answers(1, if second % 5 == 0 { 3000.0 } else { 12.0 });
        world.run(1);
        if world.shed_level() == ShedLevel::Hold {
            break;
        }
    }
    assert_eq!(world.shed_level(), ShedLevel::Hold);

    world.node.running = 0;
    for second in 0..200 {
        world.answers(1, if second == 5 { 3000.0 } else { 12.0 });
        world.run(1);
    }
    assert_eq!(world.passed, []);
    assert_eq!(world.shed_level(), ShedLevel::Normal);
}

#[test]
fn a_tail_long_after_batch_left_for_another_reason_trips_no_gate() {
    let mut world = World::new();
    (world.node.running, world.node.low_power) = (2, Some(true));
    world.run(25);
    assert_eq!(world.shed_level(), ShedLevel::Hold);
    world.node.running = 0;
    world.run(70);

    for second in 0..400 {
        world.answers(1, if second % 5 == 0 { 3000.0 } else { 12.0 });
        world.run(1);
    }
    assert_eq!(world.passed, []);
}
