//! An editor and an agent come and go on one model, while batch clients ask for the other.

use pomona_common::{Class, MachineRole};

use super::{COORDINATORS, LOAD_MS, READY_MS, completion, models, request};
use crate::wire::Id;
use crate::world::World;
use crate::world::actions::Action;
use crate::world::client::End;

/// The people's last request comes before this time, and the batch clients' last answer before the second.
const PEOPLE_END_MS: u64 = 900_000;
const RUN_END_MS: u64 = 1_800_000;
/// Milliseconds for an editor's first token beside an agent, and for a plan to reach the node.
const FIRST_TOKEN_MS: u64 = 2_500;
/// An editor that has asked within so many milliseconds finds its model loaded. The product's rule says two minutes.
const IN_USE_MS: u64 = 115_000;

/// Returns the world after the run; `broken` has what it broke.
pub fn run(seed: u64) -> World {
    let macs = (0..1 + seed % 2).map(|_| (MachineRole::Rack, models().into()));
    let mut world = super::world(seed, macs.collect());
    schedule_people(&mut world);
    schedule_batch(&mut world);
    world.run_until(RUN_END_MS);

    let broken = violations(&world);
    world.broken.extend(broken);
    world
}

fn any_endpoint(world: &mut World) -> Id {
    if world.random.one_in(2) {
        Id::Coordinator(world.random.between(1, COORDINATORS + 1))
    } else {
        Id::Node(0)
    }
}

/// Bursts of completions, some with an agent's long answer, between pauses on both sides of two minutes.
fn schedule_people(world: &mut World) {
    let [model, _] = models().map(|record| record.name);
    let mut at = READY_MS;
    while at < PEOPLE_END_MS {
        let entry = any_endpoint(world);
        if world.random.one_in(2) {
            world.at(at + 15_000, Action::Ask(entry, request(&model, Class::Interactive, at, 16, 600)));
        }
        for _ in 0..world.random.between(1, 6) {
            world.at(at, Action::Ask(entry, completion(&model, at)));
            at += world.random.between(12_000, 30_000);
        }
        at += world.random.between(0, 300_000);
    }
}

fn schedule_batch(world: &mut World) {
    let [_, model] = models().map(|record| record.name);
    let mut at = READY_MS;
    while at < PEOPLE_END_MS {
        at += world.random.between(1_000, 200_000);
        let (entry, prompt_tokens) = (any_endpoint(world), world.random.between(16, 6_000) as u32);
        world.at(at, Action::Ask(entry, request(&model, Class::Batch, at, prompt_tokens, 1_000)));
    }
}

fn violations(world: &World) -> Vec<String> {
    let mut broken = Vec::new();
    let mut last_completion = None;
    for (number, client) in &world.clients {
        // A batch answer that editors have cut off three times ends with an error.
        let has_given_up =
            client.class == Class::Batch && matches!(client.end, Some(End::Failed { moves: 3.. }));
        if client.end != Some(End::Finished) && !has_given_up {
            broken.push(format!(
                "{} answer {number}, asked at {}: {:?}",
                client.class, client.asked, client.end
            ));
        }

        let is_completion = client.class == Class::Interactive && client.got == 4;
        if let Some(first) = client.first.filter(|_| is_completion) {
            let is_in_use =
                last_completion.replace(first).is_some_and(|last| client.asked < last + IN_USE_MS);
            let limit_ms = FIRST_TOKEN_MS + if is_in_use { 0 } else { LOAD_MS };
            if first - client.asked > limit_ms {
                broken.push(format!(
                    "{}: batch work delays an editor by {} ms",
                    client.asked,
                    first - client.asked
                ));
            }
        }
    }
    broken
}
