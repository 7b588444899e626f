//! Rented and unequal Macs under bursts and jobs.

use pomona_common::MachineRole::{Laptop, Rack, Rented};
use pomona_common::{Class, EngineKnobs, MachineRole};

use super::all_finished;
use crate::cluster::{founding, model, node_id};
use crate::mac::{DATA, Mac, kinds};
use crate::node::Node;
use crate::small_team::request;
use crate::trouble::record;
use crate::wire::Id;
use crate::world::actions::Action;
use crate::world::client::ClientRequest;
use crate::world::{World, addresses};

const START_MS: u64 = 20_000;
const END_MS: u64 = 400_000;
const SEEDS: std::ops::Range<u64> = 0..3;

/// Sends all requests at once to Macs with these roles, which are so many times as fast as a mini.
fn burst(seed: u64, macs: &[(MachineRole, f64)], class: Class, requests: u64) -> World {
    let mini = &kinds(DATA).unwrap()["mini-m4-pro"];
    let nodes = macs.iter().enumerate().map(|(number, (_, speed))| {
        let mac = Mac::new(mini.times_as_fast(*speed));
        Node::new(node_id(number), mac, EngineKnobs::default(), vec![record(0)], &addresses(1))
    });
    let roles: Vec<MachineRole> = macs.iter().map(|(role, _)| *role).collect();
    let mut world = World::new(seed, 1, nodes.collect(), &founding(&roles, &[record(0)]));

    for number in 0..requests {
        let [prompt, answer] = [(); 2].map(|()| world.random.between(40, 360) as u32);
        let request = request(&model(0), class, number * 1000, prompt, answer);
        let request = ClientRequest { is_job_line: class == Class::Batch, ..request };
        world.at(START_MS, Action::Ask(Id::Coordinator(1), request));
    }
    world.run_until(END_MS);

    assert_eq!(world.broken, Vec::<String>::new(), "seed {seed}");
    all_finished(&world, seed);
    world
}

fn seconds(world: &World) -> f64 {
    (world.clients.values().map(|client| client.last).max().unwrap() - START_MS) as f64 / 1000.0
}

fn answers_of(world: &World, node: usize) -> usize {
    world.clients.values().filter(|client| client.made_by == Some(node_id(node))).count()
}

#[test]
fn rented_macs_take_a_burst_as_rack_macs_do_and_a_laptop_gets_none_of_it() {
    let rented = [(Rack, 1.0), (Rented, 1.0), (Rented, 1.0), (Rented, 1.0), (Laptop, 1.0)];
    for seed in SEEDS {
        for (class, requests) in [(Class::Interactive, 64), (Class::Batch, 100)] {
            let world = burst(seed, &rented, class, requests);

            let share = requests as usize / 4;
            let shares = [0, 1, 2, 3, 4].map(|node| answers_of(&world, node));
            assert_eq!(shares, [share, share, share, share, 0], "seed {seed}, {class}");
        }
    }
}

#[test]
fn a_slow_mac_does_not_hold_up_a_short_job() {
    for seed in SEEDS {
        let alone = seconds(&burst(seed, &[(Rack, 4.0)], Class::Batch, 96));
        let beside = seconds(&burst(seed, &[(Rack, 4.0), (Rented, 0.5)], Class::Batch, 96));

        assert!(beside <= 1.1 * alone, "seed {seed}: {beside} s against {alone} s");
    }
}

#[test]
fn no_line_leaves_a_similar_mac() {
    for seed in SEEDS {
        let world = burst(seed, &[(Rack, 1.3), (Rented, 1.0)], Class::Batch, 96);

        assert_eq!([0, 1].map(|node| answers_of(&world, node)), [48, 48], "seed {seed}");
    }
}
