//! Clusters under random faults, and what must hold nevertheless.

use pomona_common::limits::MODEL_IN_USE;
use pomona_common::{Class, EngineKnobs, MachineRole, ModelDigests, ModelName, ModelRecord};
use pomona_decide::offload::usual_comfort;
use pomona_decide::{Availability, Command, Keep, ModelPolicy, Presence, Replicas, plan};

use crate::cluster::{self, BEGAN_S, model, node_id};
use crate::engine::Wedged;
use crate::mac::{DATA, Mac, Person, kinds};
use crate::node::Node;
use crate::quotas;
use crate::wire::Id;
use crate::world::actions::Action;
use crate::world::client::{ClientRequest, End};
use crate::world::{World, addresses};

pub const COORDINATORS: u64 = 3;
pub const NODES: usize = 5;
const GIB: u64 = 1 << 30;
/// Coordinator 1 and node 0 never sleep, stall or die.
const RELIABLE_PAIR: (Id, Id) = (Id::Coordinator(1), Id::Node(0));

/// A node with so little memory that one model fits there and two do not.
const SMALL_NODE: usize = 4;
const SMALL_GIB: f64 = 7.5;
/// The rented Mac has a chip of the next tier.
const RENTED_SPEED: f64 = 2.0;
/// Requests of a script that sends them all at once: more than a node has slots for any class.
const BURST_REQUESTS: u32 = 40;
/// How long the trouble lasts, when everything is well again, and when the run ends, in milliseconds.
const FAULTS_END_MS: u64 = 200_000;
const HEAL_AT_MS: u64 = 270_000;
const RUN_END_MS: u64 = 310_000;

pub fn record(i: usize) -> ModelRecord {
    ModelRecord {
        name: model(i),
        digests: ModelDigests::default(),
        weight_bytes: 2 * GIB,
        dequantized_bytes: 2 * GIB,
        kv_bytes_per_token: 1,
        context: 32_768,
        created_s: 0,
    }
}

/// The role that a node plays, by its number.
fn role(node: usize) -> MachineRole {
    [MachineRole::Rack, MachineRole::Laptop, MachineRole::Rack, MachineRole::Rented][node % 4]
}

/// All nodes join and store both models.
fn founding() -> Vec<Command> {
    let roles: Vec<MachineRole> = (0..NODES).map(role).collect();
    let mut commands = cluster::founding(&roles, &[record(0), record(1)]);
    let policy = ModelPolicy { keep: Keep::Always, ..with_replicas(2) };
    commands.push(cluster::place(model(0), policy));
    commands.extend((0..NODES).map(|node| quotas::make_key(node_id(node))));
    commands
}

/// The reliable node has to keep a replica, and its energy readings may rank it last.
fn with_replicas(count: u32) -> ModelPolicy {
    ModelPolicy { replicas: Replicas::Count(count), pins: [node_id(0)].into(), ..ModelPolicy::default() }
}

pub fn request(model: ModelName, class: Class, tokens: u32) -> ClientRequest {
    ClientRequest::new(model, class, vec![tokens, 7, 7, 7], tokens)
}

pub fn ask(coordinator: u64, model: ModelName, class: Class, tokens: u32) -> Action {
    Action::Ask(Id::Coordinator(coordinator), request(model, class, tokens))
}

pub fn world(seed: u64) -> World {
    let known = addresses(COORDINATORS);
    let stored = vec![record(0), record(1)];
    let kinds = kinds(DATA).expect("the data file is as described");
    let nodes = (0..NODES).map(|node| {
        let kind = match role(node) {
            MachineRole::Laptop => "mbp16-m4-max",
            MachineRole::Rack | MachineRole::Rented => "mini-m4-pro",
        };
        let mut mac = Mac::new(kinds[kind].clone());
        if role(node) == MachineRole::Rented {
            mac.kind = mac.kind.times_as_fast(RENTED_SPEED);
        }
        if node == SMALL_NODE {
            mac.kind.memory_gib.value = SMALL_GIB;
            mac.person.bytes = -2.5e9;
        }
        let comfort = usual_comfort(role(node), &mac.kind.chip);
        let mut node = Node::new(node_id(node), mac, EngineKnobs::default(), stored.clone(), &known);
        node.comfort = comfort.map(|watts| f64::from(watts.get()));
        node
    });
    World::new(seed, COORDINATORS, nodes.collect(), &founding())
}

fn one_of<T: Copy, const N: usize>(world: &mut World, all: [T; N]) -> T {
    all[world.random.between(0, N as u64) as usize]
}

/// Schedules minutes of random faults.
pub fn trouble(world: &mut World) {
    schedule_faults(world);
    schedule_approvals(world);
    schedule_spills(world);
    schedule_key_usage(world);
    schedule_requests(world);
    schedule_burst(world);
}

fn schedule_faults(world: &mut World) {
    let machine_ids = world.machine_ids();
    let mut at = 8_000;
    while at < FAULTS_END_MS {
        at += world.random.between(200, 3_000);
        let choice = world.random.between(0, machine_ids.len() as u64) as usize;
        let id = machine_ids[choice];
        let safe = id == RELIABLE_PAIR.0 || id == RELIABLE_PAIR.1;
        match world.random.between(0, 17) {
            0 | 1 if !safe => {
                let span = world.random.between(500, 60_000);
                world.at(at, Action::Sleep(id));
                world.at(at + span, Action::Wake(id));
            }
            2 if !safe => {
                let span = world.random.between(300, 6_000);
                world.at(at, Action::Stall(id, true));
                world.at(at + span, Action::Stall(id, false));
            }
            3 if !safe => {
                let span = world.random.between(500, 10_000);
                world.at(at, Action::Kill(id));
                world.at(at + span, Action::Start(id));
            }
            4 | 5 => {
                // One way, so that each end believes something else.
                let other = machine_ids[world.random.between(0, machine_ids.len() as u64) as usize];
                let span = world.random.between(300, 8_000);
                if (id, other) != RELIABLE_PAIR && (other, id) != RELIABLE_PAIR {
                    world.at(at, Action::Cut(id, other, true));
                    world.at(at + span, Action::Cut(id, other, false));
                }
            }
            6 => change_availability(world, at),
            8 => override_power(world, at),
            9 => override_pressure(world, at),
            10 => use_laptop(world, at),
            11 => {
                let node = world.random.between(1, NODES as u64) as usize;
                world.at(at, Action::Crash(node));
            }
            12 => {
                let other = machine_ids[world.random.between(0, machine_ids.len() as u64) as usize];
                let span = world.random.between(2_000, 40_000);
                for (from, to) in [(id, other), (other, id)] {
                    world.at(at, Action::Loses(from, to, true));
                    world.at(at + span, Action::Loses(from, to, false));
                }
            }
            13 => {
                let seconds = one_of(world, [-90_000, -3_600, -5, 7, 3_600, 90_000]);
                world.at(at, Action::Steps(id, seconds));
            }
            14 | 15 => wedge_engine(world, at),
            16 => override_memory(world, at),
            _ => change_replicas(world, at),
        }
    }
}

fn change_availability(world: &mut World, at: u64) {
    let node = world.random.between(1, NODES as u64) as usize;
    let until_s = BEGAN_S + at / 1000 + 5;
    let availability = match world.random.between(0, 3) {
        0 => Availability::Open,
        1 => Availability::Cordoned,
        _ => Availability::Draining { until_s },
    };
    let node = node_id(node);
    world.at(at, Action::Commit(Command::SetAvailability { node, availability }));
}

fn override_power(world: &mut World, at: u64) {
    let node = world.random.between(1, NODES as u64) as usize;
    let span = world.random.between(2_000, 30_000);
    let reading = one_of(world, [f32::NAN, 10_000.0, -5.0, 60.0]);
    world.at(at, Action::OverrideWatts(node, Some(reading)));
    world.at(at + span, Action::OverrideWatts(node, None));
}

fn override_pressure(world: &mut World, at: u64) {
    let node = world.random.between(1, NODES as u64) as usize;
    let span = one_of(world, [(1_000, 20_000), (30_000, 90_000)]);
    let span = world.random.between(span.0, span.1);
    let reading = one_of(world, [95.0, 95.0, f32::NAN, 1_000.0, -3.0]);
    world.at(at, Action::OverridePressure(node, Some(reading)));
    world.at(at + span, Action::OverridePressure(node, None));
}

fn use_laptop(world: &mut World, at: u64) {
    let node = 1;
    let span = world.random.between(5_000, 60_000);
    let person =
        Person { builds: world.random.one_in(2), unplugged: world.random.one_in(2), ..Person::default() };
    if world.random.one_in(2) {
        // Some run empty meanwhile.
        let percent = one_of(world, [0.05, 0.3, 8.0, 40.0]);
        world.at(at, Action::Battery(node, percent));
    }
    world.at(at, Action::Person(node, person));
    world.at(at + span, Action::Person(node, Person::default()));
}

fn wedge_engine(world: &mut World, at: u64) {
    // A search asks three nodes, and a wedged one looks idle. So at most two rack or rented Macs are wedged.
    let node = world.random.between(1, SMALL_NODE as u64) as usize;
    // Some resume before the watchdog acts.
    let span = world.random.between(1_000, 70_000);
    let how = one_of(world, [Wedged::Mute, Wedged::Reporting]);
    world.at(at, Action::Wedge(node, Some(how)));
    world.at(at + span, Action::Wedge(node, None));
}

fn override_memory(world: &mut World, at: u64) {
    let node = world.random.between(1, NODES as u64) as usize;
    let span = world.random.between(2_000, 30_000);
    let reading = one_of(world, [(0.0, 0.0), (1e6, 1e6), (1.0, 2.0), (1e6, 0.0)]);
    world.at(at, Action::OverrideMemory(node, Some(reading)));
    world.at(at + span, Action::OverrideMemory(node, None));
}

fn change_replicas(world: &mut World, at: u64) {
    let policy = with_replicas(world.random.between(1, 4) as u32);
    let model = model(0);
    world.at(at, Action::Commit(Command::SetPolicy { model, policy }));
}

fn schedule_approvals(world: &mut World) {
    let mut at = 6_000;
    while at < FAULTS_END_MS {
        at += world.random.between(500, 20_000);
        let approval = (world.random.between(1, 60), world.random.between(0, 20_000));
        let action = match world.random.between(0, 4) {
            0 => Action::SetPrivate(world.random.one_in(2)),
            1 => Action::Approve(None),
            _ => Action::Approve(Some(approval)),
        };
        world.at(at, action);
    }
}

fn schedule_spills(world: &mut World) {
    let mut at = 6_000;
    while at < FAULTS_END_MS {
        at += world.random.between(500, 6_000);
        let number = world.random.between(1, COORDINATORS + 1);
        world.at(at, Action::Spill(number));
    }
}

fn schedule_key_usage(world: &mut World) {
    let mut at = 6_000;
    while at < FAULTS_END_MS {
        at += world.random.between(200, 4_000);
        let node = world.random.between(0, NODES as u64) as usize;
        let tokens = world.random.between(1, 5_000);
        // Rented machines know no keys.
        if role(node) != MachineRole::Rented {
            world.at(at, Action::Take(node, tokens));
        }
    }
}

fn schedule_requests(world: &mut World) {
    let mut at = 6_000;
    while at < FAULTS_END_MS {
        at += world.random.between(100, 1_500);
        let mut entry = Id::Coordinator(world.random.between(1, COORDINATORS + 1));
        let model = model(world.random.between(0, 2) as usize);
        let class = Class::ALL[world.random.between(0, 3) as usize];
        let tokens = world.random.between(1, 250) as u32;
        if world.random.one_in(3) {
            entry = Id::Node(world.random.between(0, NODES as u64) as usize);
        }
        world.at(at, Action::Ask(entry, request(model, class, tokens)));
    }
}

/// Batch requests are lines of a job here, so that faults also meet lines that move to the faster Mac.
fn schedule_burst(world: &mut World) {
    let at = world.random.between(6_000, FAULTS_END_MS);
    let coordinator = Id::Coordinator(world.random.between(1, COORDINATORS + 1));
    let class = one_of(world, [Class::Interactive, Class::Batch]);

    for tokens in 1..=BURST_REQUESTS {
        let request =
            ClientRequest { is_job_line: class == Class::Batch, ..request(model(1), class, tokens) };
        world.at(at, Action::Ask(coordinator, request));
    }
}

/// Schedules the end of all faults.
pub fn heal(world: &mut World, at: u64) {
    let machine_ids = world.machine_ids();
    for id in &machine_ids {
        world.at(at, Action::Steps(*id, 0));
        world.at(at, Action::Wake(*id));
        world.at(at, Action::Stall(*id, false));
        world.at(at, Action::Start(*id));
        if let Id::Node(node) = id {
            world.at(at, Action::OverrideWatts(*node, None));
            world.at(at, Action::OverridePressure(*node, None));
            world.at(at, Action::OverrideMemory(*node, None));
            world.at(at, Action::Wedge(*node, None));
        }
        for other in &machine_ids {
            world.at(at, Action::Cut(*id, *other, false));
            world.at(at, Action::Loses(*id, *other, false));
        }
    }
    for node in 0..NODES {
        let (node, availability) = (node_id(node), Availability::Open);
        world.at(at, Action::Commit(Command::SetAvailability { node, availability }));
    }
}

/// Violations after all faults are over.
pub fn broken(world: &World) -> Vec<String> {
    let agreed = world.agreed();
    let mut broken = world.broken.clone();
    broken.extend(world.miscounts(&agreed));
    let mut check = |holds: bool, text: String| {
        if !holds {
            broken.push(text);
        }
    };
    let (now, now_s) = (world.now, world.now_s());
    for coordinator in &world.coordinators {
        let number = coordinator.number;
        check(
            coordinator.state == agreed,
            format!("coordinator {number} knows something else than was agreed on"),
        );
        let answers = coordinator.answers();
        check(answers == 0, format!("coordinator {number} still has {answers} answers"));
        for id in agreed.nodes.keys() {
            let presence = coordinator.presence(*id, now);
            let text = format!("{} is {presence:?} at coordinator {number}", id.short());
            check(presence == Presence::Here, text);
        }
        let again = plan(&agreed, &coordinator.inventory(now), now_s).step;
        check(again.is_none(), format!("the plan does not come to rest: {again:?}"));
    }
    for node in world.nodes.iter().filter(|node| !node.gone) {
        let name = node.id.short();
        let planned = agreed.plan.nodes.get(&node.id).map(|target| target.models.keys());
        let wanted = planned.map(|models| models.filter(|model| !node.is_dormant(model)));
        let loaded = node.engine.models().map(|record| &record.name);
        check(
            wanted.is_some_and(|wanted| loaded.eq(wanted)),
            format!("{name} does not hold what is planned"),
        );
        let idle = node.engine.is_empty() && node.orphans() == 0 && node.answers.is_empty();
        check(idle, format!("{name} works on what nobody waits for"));
    }
    for node in world.nodes.iter().filter(|node| node.went_back) {
        check(false, format!("{} went back to an older target", node.id.short()));
    }
    let is_forbidden = |model: &ModelName| {
        let mut kills = world.nodes.iter().filter_map(|node| node.kills.get(model));
        kills.any(|kills| *kills >= 2)
    };
    let did_refuge_shed = |at: u64| {
        let mut steps = world.shed_levels.iter().rev();
        let latest = steps.find(|(when, node, ..)| *when <= at && *node == node_id(0));
        latest.is_some_and(|(.., level)| level.sheds(Class::Batch))
    };
    for (number, client) in &world.clients {
        let holds = match client.end {
            Some(End::Finished | End::WithEntry | End::GivenUp) => true,
            // A started batch answer is never lost, unless engines with its model were killed twice: then no node may
            // be left that is allowed to have the model.
            Some(End::Failed { .. }) if client.class == Class::Batch && client.got > 0 => {
                is_forbidden(&client.model)
            }
            // The undisturbed machine has gates too, which may close it to new batch work.
            Some(End::Failed { moves: 0 })
                if client.class == Class::Batch && did_refuge_shed(client.last) =>
            {
                true
            }
            // An answer moves three times; one that is still unlucky ends with an error.
            Some(End::Failed { moves: 3 }) => true,
            Some(End::Failed { .. }) => client.entry != Id::Coordinator(1) || !world.has_refuge,
            Some(End::TooLarge) | None => false,
        };
        let end = client.end;
        check(holds, format!("answer {number}, asked at {}: {end:?}", client.entry));
    }
    broken
}

/// One run: trouble, and a time in which it heals.
pub fn run(seed: u64) -> World {
    let mut world = world(seed);
    trouble(&mut world);
    heal(&mut world, HEAL_AT_MS);
    world.run_until(RUN_END_MS);
    // A target for a less urgent request waits until the model in its place is unused.
    if world.nodes.iter().any(Node::is_switching) {
        world.run_until(RUN_END_MS + MODEL_IN_USE.as_millis() as u64);
    }
    // The last commits are still on their way.
    (1..=COORDINATORS).for_each(|number| world.apply(number));
    world
}

/// Milliseconds of one run.
pub const LENGTH: u64 = RUN_END_MS;
