//! Tests of Macs that refuse other people's requests, and of Macs that load two models alternately.

use pomona_common::{Class, MachineRole, ModelRecord};

use crate::cluster::node_id;
use crate::models::Agent;
use crate::small_team::{self, LOAD_MS, READY_MS, classes, completion, models, owners, request};
use crate::wire::Id;
use crate::world::World;
use crate::world::client::End;

const TEAM: Id = Id::Coordinator(1);

fn assert_holds(default_seeds: u64, run: fn(u64) -> World) {
    for seed in 0..super::seeds_or(default_seeds) {
        let world = run(seed);
        assert!(world.broken.is_empty(), "seed {seed}: {:#?}\n{}", world.broken, world.trace);
    }
}

#[test]
fn owners_are_spared_and_the_team_keeps_its_models() {
    assert_holds(40, owners::run);
}

#[test]
fn batch_work_delays_an_editor_by_at_most_the_load_of_its_model() {
    assert_holds(10, classes::run);
}

fn minis(count: usize, stored: &[ModelRecord]) -> World {
    let mut world = small_team::world(1, vec![(MachineRole::Rack, stored.to_vec()); count]);
    world.run_until(READY_MS);
    world
}

/// Asks for completions during an agent's long answer. Returns their longest wait, and the number of the batch request.
fn complete_beside_agent(world: &mut World, has_batch: bool) -> (u64, Option<u64>) {
    let [a, b] = models().map(|record| record.name);
    let agent = world.ask(Id::Node(0), request(&a, Class::Interactive, 1, 16, 3_000), None).unwrap();
    world.run_until(world.now + 30_000);
    let batch = has_batch.then(|| world.ask(TEAM, request(&b, Class::Batch, 2, 16, 4), None).unwrap());

    let mut longest_ms = 0;
    for _ in 0..10 {
        world.run_until(world.now + 5_000);
        let number = world.ask(Id::Node(0), completion(&a, world.now), None).unwrap();
        world.run_until(world.now + 5_000);
        let editor = &world.clients[&number];
        longest_ms = longest_ms.max(editor.first.unwrap_or(world.now) - editor.asked);
    }
    assert_eq!(world.clients[&agent].end, None, "the agent's answer outlasts the completions");
    (longest_ms, batch)
}

#[test]
fn a_batch_request_for_the_other_model_waits_until_the_editors_model_is_unused() {
    let (alone_ms, _) = complete_beside_agent(&mut minis(1, &models()), false);
    let mut world = minis(1, &models());
    let (beside_ms, batch) = complete_beside_agent(&mut world, true);
    println!("an editor's longest wait: {alone_ms} ms alone, {beside_ms} ms beside the batch request");
    assert!(2 * beside_ms <= 3 * alone_ms);

    world.run_until(world.now + 600_000);
    let people = world.clients.values().filter(|client| client.class == Class::Interactive);
    let unused_at = people.map(|client| client.last).max().unwrap() + 120_000;
    let batch = &world.clients[&batch.unwrap()];
    assert_eq!(batch.end, Some(End::Finished));
    assert!(
        (unused_at..unused_at + LOAD_MS + 5_000).contains(&batch.first.unwrap()),
        "{batch:?} {unused_at}"
    );
    assert_eq!(world.broken, [""; 0]);
}

#[test]
fn a_model_that_is_closed_for_an_equal_class_still_answers_editors() {
    let [a, b] = models().map(|record| record.name);
    let mut world = minis(1, &models());
    world.ask(Id::Node(0), request(&a, Class::Interactive, 1, 16, 1_500), None);
    world.run_until(world.now + 30_000);
    let rival = world.ask(TEAM, request(&b, Class::Interactive, 2, 16, 4), None).unwrap();

    world.run_until(world.now + 10_000);
    let editor = world.ask(Id::Node(0), completion(&a, 3), None).unwrap();
    world.run_until(world.now + 3_000);
    assert_eq!((world.clients[&editor].end, world.clients[&rival].end), (Some(End::Finished), None));

    world.run_until(world.now + 300_000);
    assert_eq!(world.clients[&rival].end, Some(End::Finished));
}

#[test]
fn a_parked_request_moves_to_the_node_that_becomes_idle() {
    let [a, b] = models();
    let c = ModelRecord { name: "agent-c".parse().unwrap(), ..Agent::Large.record() };
    let stores = [vec![a.clone(), b.clone()], vec![c.clone(), b.clone()]];
    let mut world = small_team::world(1, stores.map(|stored| (MachineRole::Rack, stored)).into());
    world.run_until(READY_MS);
    let agents = [&a, &c]
        .map(|model| world.ask(TEAM, request(&model.name, Class::Interactive, 1, 16, 9_000), None).unwrap());
    world.run_until(world.now + 60_000);

    let waiting = world.ask(TEAM, request(&b.name, Class::Interactive, 2, 16, 4), None).unwrap();
    world.run_until(world.now + 10_000);
    let idle = usize::from(world.agreed().is_planned_on(&b.name, node_id(0)));
    assert_eq!(world.clients[&waiting].end, None);
    world.give_up(agents[idle]);

    world.run_until(world.now + LOAD_MS + 12_000);
    assert_eq!(world.clients[&waiting].made_by, Some(node_id(idle)), "{}", world.trace);
    assert_eq!(world.clients[&agents[1 - idle]].end, None);
}
