//! Tests the gates' timing: machines report made-up readings for longer and shorter than the gates' delays, while
//! leaders die and nodes sleep, and a reference model checks every transition.
//!
//! These runs have no interactive requests, so no tail gate may trip. In others ([`tails`]) answers are late.

mod level;
mod reference;
mod tails;

use pomona_common::Class;
use pomona_decide::{Availability, Command};

use crate::cluster::{BEGAN_S, model, node_id};
use crate::trouble::{COORDINATORS, NODES, ask, heal, world};
use crate::wire::Id;
use crate::world::World;
use crate::world::actions::Action;
use reference::History;

/// Length of a run, and of its undisturbed end, in milliseconds.
pub const LENGTH: u64 = 2_400_000;
const RECOVERY_MS: u64 = 90_000;

/// One run in this many tests only late answers.
const OF_TAILS: u64 = 5;

/// One run; what is broken is in the world.
pub fn run(seed: u64) -> World {
    match seed % OF_TAILS {
        0 => tails::judge(seed).0,
        _ => judge(seed).0,
    }
}

fn judge(seed: u64) -> (World, History) {
    let mut world = world(seed);
    let kills = excursions(&mut world);
    disturb(&mut world, seed);
    if seed % 4 < 2 {
        spread(&mut world);
    }
    heal(&mut world, LENGTH - RECOVERY_MS);
    let mut history = History::default();
    let mut kills = kills.into_iter().peekable();
    for second in 1..=LENGTH / 1000 {
        while let Some((at, node)) = kills.next_if(|(at, _)| *at <= second * 1000) {
            world.run_until(at);
            kill(&mut world, node, &mut history);
        }
        world.run_until(second * 1000);
        for node in 0..NODES {
            let broken = history.observe(&world, node);
            world.broken.extend(broken);
        }
    }
    (1..=COORDINATORS).for_each(|number| world.apply(number));
    let broken = history.unjustified_transitions(&world);
    world.broken.extend(broken);
    (world, history)
}

/// Schedules made-up readings, and returns the times of engine kills.
fn excursions(world: &mut World) -> Vec<(u64, usize)> {
    let until = LENGTH - 3 * RECOVERY_MS;
    let mut kills = Vec::new();
    for node in 1..NODES {
        // Reports three readings in turn, again and again.
        let mut each =
            |pause: (u64, u64), span: (u64, u64), draw_actions: &dyn Fn(&mut World) -> [Action; 3]| {
                let mut at = 20_000 + world.random.between(0, pause.1);
                while at < until {
                    let [first, then, last] = draw_actions(world);
                    let turns = at + world.random.between(span.0, span.1);
                    let ends = turns + world.random.between(0, span.1 / 2);
                    world.at(at, first);
                    world.at(turns.min(until), then);
                    world.at(ends.min(until), last);
                    at = ends + world.random.between(pause.0, pause.1);
                }
            };
        each((5_000, 200_000), (30_000, 120_000), &|world| {
            let mut watts = || Some(world.random.between(20, 90) as f32);
            let action = |watts| Action::OverrideWatts(node, watts);
            [action(watts()), action(watts()), action(None)]
        });
        each((10_000, 400_000), (300_000, 1_200_000), &|world| {
            let mut percent = || Some(world.random.between(70, 99) as f32);
            let action = |percent| Action::OverrideResident(node, percent);
            [action(percent()), action(percent()), action(None)]
        });
        each((10_000, 300_000), (40_000, 180_000), &|world| {
            let mut mb = |from, to| world.random.between(from, to) as f32;
            let (one, other, rest) = (mb(300, 2_500), mb(300, 2_500), mb(0, 900));
            let [writes, goes_on] = [2, 3].map(|n| world.random.one_in(n));
            let action = |mb, writes| Action::OverrideSwap(node, Some((mb, writes)));
            [action(one, writes), action(other, writes && goes_on), action(rest, false)]
        });
        for _ in 0..world.random.between(0, 4) {
            kills.push((world.random.between(30_000, until), node));
        }
    }
    kills.sort_unstable();
    for at in (9_000..until).step_by(6_000) {
        let tokens = world.random.between(10, 250) as u32;
        let entry = 1 + world.random.between(0, COORDINATORS);
        let model = model(world.random.between(0, 2) as usize);
        world.at(at, ask(entry, model, Class::Batch, tokens));
    }
    kills
}

/// Kills, stalls and cuts off machines: rarely, so that gates can act in between. With even seeds two nodes sleep for
/// long and nothing else happens, for the gates with long delays.
fn disturb(world: &mut World, seed: u64) {
    if seed.is_multiple_of(2) {
        for node in [1, 3] {
            let at = world.random.between(600_000, 1_200_000);
            let span = world.random.between(500_000, 900_000);
            world.at(at, Action::Sleep(Id::Node(node)));
            world.at(at + span, Action::Wake(Id::Node(node)));
        }
        return;
    }
    let mut at = 60_000 + world.random.between(0, 100_000);
    while at < LENGTH - 3 * RECOVERY_MS {
        let span = world.random.between(500, 40_000);
        let node = Id::Node(world.random.between(1, NODES as u64) as usize);
        let coordinator = Id::Coordinator(world.random.between(1, COORDINATORS + 1));
        let [from, to] = match world.random.between(0, 4) {
            0 => [Action::Kill(coordinator), Action::Start(coordinator)],
            1 => [Action::Sleep(node), Action::Wake(node)],
            2 => [Action::Stall(coordinator, true), Action::Stall(coordinator, false)],
            _ => [Action::Cut(node, coordinator, true), Action::Cut(node, coordinator, false)],
        };
        world.at(at, from);
        world.at(at + span, to);
        at += world.random.between(20_000, 300_000);
    }
}

/// Drains the undisturbed node, so that batch work runs on the others.
fn spread(world: &mut World) {
    world.has_refuge = false;
    let until_s = BEGAN_S + LENGTH / 1000;
    let (node, availability) = (node_id(0), Availability::Draining { until_s });
    world.at(1_000, Action::Commit(Command::SetAvailability { node, availability }));
}

fn kill(world: &mut World, node: usize, history: &mut History) {
    let before = world.nodes[node].kills.clone();
    world.act(Action::Kills(node));
    for (model, count) in &world.nodes[node].kills {
        if before.get(model) != Some(count) {
            history.killed(node_id(node), model, world.now);
        }
    }
}

/// The leader and its election, and whether it hears a node.
fn led_by(world: &World, node: usize) -> (Option<(u64, u64)>, bool) {
    let coordinator = |number: u64| &world.coordinators[number as usize - 1];
    let leads = |number: &u64| coordinator(*number).machine.runs();
    let leader = world.log.leader.filter(leads);
    let node = &world.nodes[node];
    let has_contact = |leader| coordinator(leader).has_contact(node.id, world.now);
    let is_reporting = node.machine.runs() && leader.is_some_and(has_contact);
    (leader.map(|leader| (leader, world.log.elections)), is_reporting)
}

impl World {
    /// Number of committed gate transitions.
    pub fn gates_passed(&self) -> u64 {
        self.agreed().gates.last_number()
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::policy::gate::Gate;

    use super::reference::Case;
    use super::*;

    #[test]
    fn only_tail_gates_trip_and_clear_on_time() {
        let mut judged = std::collections::BTreeMap::new();
        // In most runs no tail lasts until the gate trips; in the last three one does.
        for seed in (0..8).chain([14, 36, 37]) {
            let (world, of_seed) = tails::judge(seed);
            assert_eq!(crate::trouble::broken(&world), Vec::<String>::new(), "seed {seed}");
            for (what, count) in of_seed {
                *judged.entry(what).or_insert(0) += count;
            }
        }
        for (stage, least) in [("tripped", 50), ("escalated", 5), ("clear", 1_000)] {
            assert!(judged.get(stage) > Some(&least), "{judged:?}");
        }
    }

    #[test]
    fn only_expected_gates_trip_and_clear_on_time() {
        let mut judged = std::collections::BTreeMap::new();
        for seed in 0..8 {
            let (world, history) = judge(seed);
            assert_eq!(world.broken, Vec::<String>::new(), "seed {seed}");
            for (what, count) in history.judged {
                *judged.entry(what).or_insert(0) += count;
            }
        }
        // Everything that the reference judges was there to judge, for minutes.
        let of = |gate, cases: &'static [Case]| cases.iter().map(move |case| (gate, *case));
        let cases = [
            of(Gate::Swap, &[Case::Tripped, Case::Clear]),
            of(Gate::Comfort, &[Case::Tripped, Case::Clear]),
            of(Gate::Residency, &[Case::Tripped, Case::Escalated, Case::Clear]),
            of(Gate::Kills, &[Case::Tripped]),
        ];
        for case in cases.into_iter().flatten() {
            assert!(judged.get(&case) > Some(&100), "{case:?}: {judged:?}");
        }
        // Swap above its baseline without new writes, and gates that cleared because their node was away.
        let above_level = judged.get(&(Gate::Swap, Case::AboveLevel));
        assert!(above_level > Some(&30), "{judged:?}");
        let away = judged.iter().filter(|((_, case), _)| *case == Case::Away);
        assert!(away.map(|(_, count)| count).sum::<usize>() > 2, "{judged:?}");
    }
}
