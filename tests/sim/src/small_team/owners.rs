//! Owners change their minds, copies are pruned and machines leave, while people keep asking.

use pomona_common::{Class, MachineRole, Share};
use pomona_decide::{Command, Readiness, readiness};
use pomona_tests::Random;

use super::{COORDINATORS, READY_MS, completion, models, request};
use crate::cluster::node_id;
use crate::mac::Person;
use crate::wire::Id;
use crate::world::World;
use crate::world::actions::Action;
use crate::world::client::End;

const ROLES: [MachineRole; 4] =
    [MachineRole::Rack, MachineRole::Rented, MachineRole::Laptop, MachineRole::Laptop];
const STEPS: usize = 12;
/// Milliseconds in which the effects of a step are reported, planned and loaded.
const SETTLE_MS: u64 = 15_000;
/// Milliseconds in which a short request is answered, also after the other model's turn.
const ANSWER_MS: u64 = 60_000;

/// Returns the world after its steps; `broken` has what they broke.
pub fn run(seed: u64) -> World {
    let mut random = Random::new(seed);
    let mut store = || models().into_iter().filter(|_| random.one_in(2)).collect();
    let mut world = super::world(seed, ROLES.map(|role| (role, store())).into());
    world.run_until(READY_MS);

    for _ in 0..STEPS {
        ask_around(&mut world);
        step(&mut world);
        world.run_until(world.now + SETTLE_MS);
        check_readiness(&mut world);
    }
    world
}

/// Starts answers that run through the next step, at the team's endpoints and at the laptops' own.
fn ask_around(world: &mut World) {
    for _ in 0..3 {
        let entry = if world.random.one_in(2) {
            Id::Coordinator(world.random.between(1, COORDINATORS + 1))
        } else {
            Id::Node(world.random.between(2, 4) as usize)
        };
        let model = &models()[world.random.between(0, 2) as usize].name;
        let class = Class::ALL[world.random.between(0, 3) as usize];
        world.ask(entry, request(model, class, world.now, 16, 40), None);
    }
    world.run_until(world.now + 1_500);
}

fn step(world: &mut World) {
    let laptop = world.random.between(2, 4) as usize;
    let node = world.random.between(0, ROLES.len() as u64) as usize;
    match world.random.between(0, 8) {
        0..=2 => {
            let share = [Share::Never, Share::Never, Share::Mains, Share::Always]
                [world.random.between(0, 4) as usize];
            world.act(Action::Share(laptop, share));
        }
        3 => {
            let unplugged = !world.nodes[laptop].mac.person.unplugged;
            world.act(Action::Person(laptop, Person { unplugged, ..Person::default() }));
        }
        4 if !world.nodes[node].gone => world.act(Action::Leave(node)),
        _ => stop_and_prune(world, node),
    }
}

/// Only a model that is not loaded is pruned.
fn stop_and_prune(world: &mut World, node: usize) {
    let (model, id) = (models()[world.random.between(0, 2) as usize].name.clone(), Some(node_id(node)));
    let now_s = world.now_s();
    world.act(Action::Commit(Command::StopModel { model: model.clone(), node: id, now_s }));
    world.run_until(world.now + SETTLE_MS);

    world.act(Action::Prune(node, model.clone()));
    let now_s = world.now_s();
    world.act(Action::Commit(Command::ResumeModel { model, node: id, now_s }));
}

/// If the team's endpoint says that it is ready, it has to answer a request for some model.
fn check_readiness(world: &mut World) {
    let coordinator = &world.coordinators[0];
    if readiness(&coordinator.state, &coordinator.inventory(world.now), None) != Readiness::Loaded {
        return;
    }

    let asked_at = world.now;
    let probes = models().map(|model| world.ask(Id::Coordinator(1), completion(&model.name, asked_at), None));
    let is_answered = |world: &World| {
        probes.iter().flatten().any(|number| world.clients[number].end == Some(End::Finished))
    };
    while !is_answered(world) && world.now < asked_at + ANSWER_MS {
        world.run_until(world.now + 1_000);
    }

    if !is_answered(world) {
        world.broken.push(format!("{asked_at}: the endpoint is ready, and answers no request"));
    }
}
