//! A laptop that runs short of memory: models that no person uses there are unloaded.

use std::collections::BTreeMap;

use pomona_common::{Class, ShedLevel};
use pomona_decide::{Command, ModelPolicy, Replicas};

use super::{all_finished, seeds, settled};
use crate::cluster::{model, node_id};
use crate::trouble::{request, world};
use crate::wire::Id;
use crate::world::actions::Action;
use crate::world::client::ClientRequest;

const LAPTOP: usize = 1;

#[test]
fn sustained_memory_pressure_unloads_non_interactive_models_for_an_hour() {
    for seed in 0..(seeds() / 20).max(1) {
        let mut world = world(seed);
        for i in 0..2 {
            let policy = ModelPolicy { replicas: Replicas::Everywhere, ..ModelPolicy::default() };
            let model = model(i);
            world.at(1_000, Action::Commit(Command::SetPolicy { model, policy }));
        }
        let ask = |i, class| -> ClientRequest { request(model(i), class, 20) };
        for i in 0..60 {
            // Its person uses one of them, and other people's batch work both.
            world.at(15_000 + i * 10_000, Action::Ask(Id::Node(LAPTOP), ask(0, Class::Interactive)));
            let of_batch = ask(i as usize % 2, Class::Batch);
            world.at(15_500 + i * 10_000, Action::Ask(Id::Coordinator(1), of_batch));
        }
        world.at(60_000, Action::OverridePressure(LAPTOP, Some(90.0)));
        world.at(450_000, Action::OverridePressure(LAPTOP, None));
        let holds = |world: &crate::world::World| [0, 1].map(|i| world.nodes[LAPTOP].engine.has(&model(i)));
        world.run_until(59_000);
        assert_eq!(holds(&world), [true, true], "seed {seed}");
        // A leader watches for five minutes what people use before it takes anything away.
        world.run_until(290_000);
        assert_eq!(holds(&world), [true, true], "seed {seed}");
        world.run_until(440_000);
        assert_eq!(holds(&world), [true, false], "seed {seed}");
        let agreed = world.agreed();
        assert_eq!(agreed.shedding(node_id(LAPTOP)).shed_level, ShedLevel::Unload, "seed {seed}");
        world.run_until(900_000);
        settled(&world, seed);
        all_finished(&world, seed);
        assert_eq!(holds(&world), [true, false], "seed {seed}: it would be short again");
        assert_eq!(world.agreed().shedding(node_id(LAPTOP)).shed_level, ShedLevel::Normal, "seed {seed}");
        let unloads = world.shed_levels.iter().filter(|(.., to)| *to == ShedLevel::Unload);
        let of_nodes: BTreeMap<_, usize> = unloads.fold(BTreeMap::new(), |mut all, (_, node, ..)| {
            *all.entry(*node).or_default() += 1;
            all
        });
        assert_eq!(of_nodes, [(node_id(LAPTOP), 1)].into(), "seed {seed}");
        world.run_until(4_200_000);
        assert_eq!(holds(&world), [false, true], "seed {seed}: an hour later");
        assert!(world.nodes[LAPTOP].is_dormant(&model(0)), "seed {seed}: its person has not used it since");
    }
}
