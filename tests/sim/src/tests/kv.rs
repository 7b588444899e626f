//! Agents' turns in a small cluster: where they run, and where their KV comes from.

use pomona_common::{Class, MachineRole};

use crate::cluster::node_id;
use crate::day::conversation::Conversation;
use crate::day::fleet::{self, Machine, PEOPLE};
use crate::day::mixed;
use crate::models::Agent;
use crate::policy::{Policy, Rules, Tuning};
use crate::wire::Id;
use crate::world::World;
use crate::world::actions::Action;
use crate::world::client::{Client, ClientRequest, End};

const MODEL: Agent = Agent::Large;
const COORDINATOR: Id = Id::Coordinator(1);

/// A cluster of the mixed fleet's Macs with these chips, in this order of ids; the first `laptops` are laptops.
fn cluster(rules: Rules, laptops: usize, chips: &[&str]) -> World {
    let all = mixed::machines(0, MODEL).unwrap();
    let find = |(index, chip): (usize, &&str)| {
        let (people, rack) = all.split_at(PEOPLE);
        let mut group = if index < laptops { people } else { rack }.iter();
        group.find(|one| one.mac.kind.chip == format!("Apple {chip}")).unwrap().clone()
    };
    let machines: Vec<Machine> = chips.iter().enumerate().map(find).collect();
    let mut world = fleet::world(0, &machines, Policy::Pomona, Tuning::BEST, MODEL);
    mixed::set_rules(&mut world, rules);
    world.run_until(30_000);
    world
}

/// Runs until an answer has finished, and for two more reports.
fn finish(world: &mut World, number: u64) -> Client {
    while world.clients[&number].end.is_none() {
        world.run_until(world.now + 1_000);
    }
    world.run_until(world.now + 2_000);
    let client = world.clients.remove(&number).unwrap();
    assert_eq!((client.end, &world.broken), (Some(End::Finished), &Vec::new()));
    client
}

fn answer(world: &mut World, entry: Id, request: ClientRequest) -> Client {
    let number = world.ask(entry, request, None).unwrap();
    finish(world, number)
}

fn completion(id: u32, prompt: usize, tokens: u32) -> ClientRequest {
    ClientRequest::new(MODEL.record().name, Class::Interactive, vec![id; prompt], tokens)
}

/// Runs a first turn and an idle minute. Returns the index of its node, and the next turn.
fn first_turn(world: &mut World) -> (usize, ClientRequest) {
    let mut conversation = Conversation::new(1);
    let first = answer(world, COORDINATOR, conversation.request(MODEL.record().name));
    world.run_until(world.now + 70_000);
    conversation.call_tool();
    let holder = world.nodes.iter().position(|node| Some(node.id) == first.made_by);
    (holder.unwrap(), conversation.request(MODEL.record().name))
}

#[test]
fn short_answers_go_to_the_faster_node_instead_of_the_lower_id() {
    for (rules, expected) in [(Rules::ByLoad, 0..=0), (Rules::Defaults, 9..=10)] {
        let mut world = cluster(rules, 0, &["M4", "M4 Max"]);
        let makers = (0..10).map(|id| answer(&mut world, COORDINATOR, completion(id, 40, 20)).made_by);
        let on_faster = makers.filter(|node| *node == Some(node_id(1))).count();
        assert!(expected.contains(&on_faster), "{rules}: {on_faster}");
    }
}

#[test]
fn a_standby_copy_serves_the_turn_after_a_node_is_lost() {
    for (rules, is_cached) in [(Rules::ByLoad, false), (Rules::Defaults, true)] {
        let mut world = cluster(rules, 0, &["M4 Max"; 3]);
        let (holder, next) = first_turn(&mut world);
        world.act(Action::Kill(Id::Node(holder)));
        world.run_until(world.now + 10_000);
        let cached = answer(&mut world, COORDINATOR, next).cached;
        assert_eq!(cached > 12_000, is_cached, "{rules}: {cached}");
    }
}

#[test]
fn a_restarted_node_reads_its_disk() {
    let mut world = cluster(Rules::Defaults, 0, &["M4 Max"]);
    let (_, next) = first_turn(&mut world);
    world.act(Action::Kill(Id::Node(0)));
    world.act(Action::Start(Id::Node(0)));
    world.run_until(world.now + 20_000);
    answer(&mut world, COORDINATOR, next);
    let restored = world.nodes[0].engine.restored;
    assert!(restored.from_disk > 12_000, "{restored:?}");
}

#[test]
fn idle_replicas_share_a_cold_prompt_and_leave_nothing() {
    let seconds = |rules| {
        let mut world = cluster(rules, 0, &["M4 Pro"; 3]);
        // Stages need a measured speed.
        answer(&mut world, COORDINATOR, completion(1, 900, 4));
        let client = answer(&mut world, COORDINATOR, completion(2, 16_000, 4));
        assert!(world.nodes.iter().all(|node| node.engine.is_empty()));
        assert_eq!(client.cached, 0);
        (client.last - client.asked) as f64 / 1000.0
    };
    let (alone, together) = (seconds(Rules::ByLoad), seconds(Rules::Defaults));
    assert!((2.0..3.0).contains(&(alone / together)), "{alone} s, {together} s");
}

#[test]
fn a_hot_laptop_hands_over_its_third_answer_with_its_kv() {
    let mut world = cluster(Rules::Defaults, 1, &["M4 Max", "M4 Max"]);
    assert_eq!(world.nodes[0].mac.kind.role, MachineRole::Laptop);
    // Its sensors say that it is cool until all three have begun.
    world.act(Action::OverrideWatts(0, Some(10.0)));
    let ask = |id| world.ask(Id::Node(0), completion(id, 5_000, 2_000), None).unwrap();
    let numbers = [1, 2, 3].map(ask);
    while numbers.iter().any(|number| world.clients[number].first.is_none()) {
        world.run_until(world.now + 1_000);
    }
    world.act(Action::OverrideWatts(0, None));
    let makers = numbers.map(|number| finish(&mut world, number).made_by);
    let moved = makers.iter().filter(|node| **node == Some(node_id(1))).count();
    let restored = world.nodes[1].engine.restored;
    assert!(moved == 1 && restored.from_peers > 4_000, "{makers:?}, {restored:?}");
}
