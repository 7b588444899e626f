//! The stops that a request ends.

use super::*;

/// Only `RENTED` is to keep the model.
fn stopped_at_home() -> Scene {
    let mut scene = Scene::new();
    for id in [LAPTOP, RACK, SPARE] {
        scene.stop(id);
    }
    scene
}

fn in_the_way(scene: &Scene) -> Vec<NodeId> {
    scene.cluster().stops_in_the_way(&scene.request)
}

fn awaits_holder(scene: &Scene) -> bool {
    scene.cluster().awaits_holder(&scene.request)
}

fn disconnect_rented(scene: &mut Scene) {
    scene.nodes.retain(|node| node.id != RENTED);
}

#[test]
fn a_request_that_no_other_node_can_take_ends_the_stops_of_nodes_that_it_may_use() {
    const HOME: &[NodeId] = &[LAPTOP, RACK, SPARE];
    let cases: &[Case<&[NodeId]>] = &[
        ("served", |_| {}, &[]),
        ("full", |scene| scene.fill_slots(RENTED), &[]),
        ("loading", |scene| scene.engine(RENTED).models.clear(), &[]),
        ("absent", disconnect_rented, HOME),
        ("private", Scene::make_private, HOME),
        ("too small", |scene| scene.node(RENTED).context = Some(0), HOME),
        ("excluded", |scene| scene.request.hints.excluded = vec![LAPTOP, RENTED], &[RACK, SPARE]),
        (
            "has a target",
            |scene| {
                scene.make_private();
                scene.request.seek = Seek::Better;
            },
            &[],
        ),
    ];
    check(stopped_at_home, in_the_way, cases);
}

#[test]
fn only_an_absent_node_that_could_answer_is_awaited() {
    let cases: &[Case<bool>] = &[
        ("connected", |_| {}, false),
        ("absent", disconnect_rented, true),
        ("no report yet", |scene| scene.node(RENTED).report = None, true),
        ("stopped", |scene| scene.node(RACK).report = None, false),
        (
            "private",
            |scene| {
                scene.make_private();
                disconnect_rented(scene);
            },
            false,
        ),
    ];
    check(stopped_at_home, awaits_holder, cases);
}
