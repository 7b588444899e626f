//! A laptop frees an unused model, and the plan does not notice.

use pomona_common::Class;
use pomona_decide::{Command, ModelPolicy};

use super::all_finished;
use crate::cluster::{model, node_id};
use crate::trouble::{request, world};
use crate::wire::Id;
use crate::world::actions::Action;

const LAPTOP: usize = 1;
const MINUTE_MS: u64 = 60_000;

#[test]
fn an_unused_model_is_dormant_unless_it_is_pinned_and_the_plan_rests() {
    for is_pinned in [false, true] {
        let mut world = world(1);
        let pins = is_pinned.then(|| node_id(LAPTOP)).into_iter().collect();
        let policy = ModelPolicy { pins, ..ModelPolicy::default() };
        world.at(1_000, Action::Commit(Command::SetPolicy { model: model(0), policy }));
        world.run_until(29 * MINUTE_MS);
        let generation = world.nodes[LAPTOP].generation;
        assert!(world.nodes[LAPTOP].engine.has(&model(0)));

        world.run_until(31 * MINUTE_MS);
        let laptop = &world.nodes[LAPTOP];
        assert_eq!((laptop.engine.has(&model(0)), laptop.is_dormant(&model(0))), (is_pinned, !is_pinned));
        assert!(world.nodes[0].engine.has(&model(0)), "the rack keeps it");

        world.at(
            31 * MINUTE_MS + 1_000,
            Action::Ask(Id::Node(LAPTOP), request(model(0), Class::Interactive, 20)),
        );
        world.run_until(32 * MINUTE_MS);
        all_finished(&world, 1);
        assert!(world.nodes[LAPTOP].engine.has(&model(0)));
        assert_eq!(world.nodes[LAPTOP].generation, generation);
    }
}
