//! A laptop that is slowed down: what its person asks goes where it comes sooner, and nothing else does.

use pomona_common::{Class, NodeId};
use pomona_decide::{ModelPolicy, Replicas};

use crate::cluster::{model, node_id, place};
use crate::mac::{DATA, Mac, Person, kinds};
use crate::trouble::{broken, world};
use crate::wire::Id;
use crate::world::World;
use crate::world::actions::Action;
use crate::world::client::{ClientRequest, End};

const LAPTOP: usize = 1;
/// Between two questions, in milliseconds: a MacBook Air stays cool.
const PAUSE: u64 = 40_000;
const LONG_PROMPT: u32 = 6_000;
const SHORT_PROMPT: u32 = 400;

/// A cluster with a MacBook Air on which builds run at times, and minis with the same model.
fn air(seed: u64) -> World {
    let mut world = world(seed);
    world.nodes[LAPTOP].mac = Mac::new(kinds(DATA).unwrap()["air-m4"].clone());
    let policy = ModelPolicy {
        replicas: Replicas::Count(3),
        pins: [node_id(LAPTOP)].into(),
        ..ModelPolicy::default()
    };
    world.at(1_000, Action::Commit(place(model(0), policy)));
    world
}

/// Sends six long prompts without a build, then these; returns each answer's node.
fn asked(world: &mut World, of: &[(u32, bool)]) -> Vec<Option<NodeId>> {
    let first = [(LONG_PROMPT, false); 6];
    for (i, (tokens, builds)) in (0..).zip(first.iter().chain(of)) {
        let at = 20_000 + PAUSE * u64::from(i);
        let person = Person { builds: *builds, ..Person::default() };
        // Let the probe notice.
        world.at(at - 15_000, Action::Person(LAPTOP, person));
        let prompt = (0..*tokens).map(|token| token + i * LONG_PROMPT).collect();
        let request = ClientRequest::new(model(0), Class::Interactive, prompt, 4);
        world.at(at, Action::Ask(Id::Node(LAPTOP), request));
    }
    world.run_until(20_000 + PAUSE * (6 + of.len() as u64));
    let ends = world.clients.values().map(|client| client.end);
    assert!(ends.clone().all(|end| end == Some(End::Finished)), "{:?}", ends.collect::<Vec<_>>());
    world.clients.values().map(|client| client.made_by).collect()
}

#[test]
fn only_prompts_delayed_by_a_build_offload_to_the_rack() {
    for seed in 0..10 {
        let mut world = air(seed);
        let of = [
            // What a build costs is not known yet: its first steps say so, and it leaves before its first token.
            (LONG_PROMPT, true),
            (LONG_PROMPT, true),
            (SHORT_PROMPT, true),
            (LONG_PROMPT, false),
            (LONG_PROMPT, true),
        ];
        let by = asked(&mut world, &of);
        let stays: Vec<bool> = by.iter().map(|node| *node == Some(node_id(LAPTOP))).collect();
        let wanted = [false, false, true, true, false];
        assert_eq!(stays[..6], [true; 6], "seed {seed}");
        assert_eq!(stays[6..], wanted, "seed {seed}");
        assert_eq!(broken(&world), Vec::<String>::new(), "seed {seed}");
    }
}

#[test]
fn prompts_stay_local_without_a_faster_node() {
    for (seed, slow) in [(0, true), (1, false)] {
        let mut world = air(seed);
        for node in world.nodes.iter_mut().filter(|node| node.id != node_id(LAPTOP)) {
            // A mini that is slower still, or none that is in reach.
            if slow {
                node.mac.kind.prefill_tok_s.value = 100.0;
            }
        }
        if !slow {
            for coordinator in 1..=3 {
                let (here, there) = (Id::Node(LAPTOP), Id::Coordinator(coordinator));
                world.at(200_000, Action::Cut(here, there, true));
                world.at(200_000, Action::Cut(there, here, true));
            }
        }
        let by = asked(
            &mut world,
            &[(LONG_PROMPT, true), (LONG_PROMPT, true), (LONG_PROMPT, true), (LONG_PROMPT, true)],
        );
        let elsewhere = by.iter().filter(|node| **node != Some(node_id(LAPTOP))).count();
        // Two tries show that the others are slower.
        assert_eq!(elsewhere, if slow { 2 } else { 0 }, "{by:?}");
        assert_eq!(world.broken, Vec::<String>::new());
    }
}
