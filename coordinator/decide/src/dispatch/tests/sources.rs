//! Finding a conversation without knowing where it is.

use std::time::Duration;

use pomona_routing::{Affinity, Holders, PrefixHashes};

use super::*;

const RACKS: [NodeId; 4] = [LAPTOP, RACK, SPARE, RENTED];

fn four_racks(conversation: u64) -> Scene {
    let mut scene = Scene::new();
    scene.request.cache_salt = conversation;
    scene.request.prompt = (0..2000).collect();
    for record in scene.state.nodes.values_mut() {
        record.role = MachineRole::Rack;
    }
    scene
}

fn order(scene: &Scene) -> Vec<NodeId> {
    scene.cluster().rendezvous_order(&scene.request)
}

/// The node that a restarted coordinator asks, and the source that it names.
fn asked(scene: &Scene) -> [Option<NodeId>; 2] {
    let (request, target) = (&scene.request, scene.tries()[0]);
    let replicas = order(scene);
    let holders = Holders { replicas: &replicas, is_live: &|_| true };
    let hashes = PrefixHashes::of(request);
    let nodes = Affinity::default().kv_sources_among((request, &hashes), target, holders, Duration::ZERO);
    let sources = nodes.into_iter().map(|node| KvSource { node, report_age: ReportAge::NOW });
    let sent = scene.search().request_for(&scene.state, target, sources);
    [Some(target), sent.hints.kv_source]
}

#[test]
fn only_permitted_rack_nodes_are_in_the_order_and_older_ones_last() {
    let cases: &[Case<&[NodeId]>] = &[
        ("idle", |_| {}, &[RACK, SPARE]),
        ("busy", |scene| scene.fill_slots(RACK), &[RACK, SPARE]),
        ("outdated", |scene| scene.node(RACK).is_outdated = true, &[SPARE]),
        ("other pools", |scene| scene.request.pools = Pools::only([MachineRole::Laptop]), &[]),
    ];
    check(Scene::new, order, cases);
}

#[test]
fn a_conversation_is_found_whichever_node_holds_it_and_whichever_is_asked() {
    for (conversation, holder, idle) in (0..64).map(|i| (i as u64 / 16, RACKS[i / 4 % 4], RACKS[i % 4])) {
        let mut scene = four_racks(conversation);
        let standby = order(&scene).into_iter().find(|node| *node != holder);
        for node in &mut scene.nodes {
            if node.id != idle {
                node.in_flight.begin(RequestKind::of(&scene.request));
            }
        }
        let found = asked(&scene);
        assert_eq!(found[0], Some(idle));
        let has_kv = |node: &Option<NodeId>| [Some(holder), standby].contains(node);
        assert!(found.iter().any(has_kv), "{found:?}: at {holder} and {standby:?}");
        scene.nodes.retain(|node| node.id != holder);
        let found = asked(&scene);
        assert!(found.contains(&standby), "{found:?}: only at {standby:?}");
    }
}

#[test]
fn equal_nodes_are_asked_in_the_order_and_the_first_two_need_no_copy() {
    for conversation in 0..8 {
        let scene = four_racks(conversation);
        let order = order(&scene);
        assert_eq!(scene.tries(), order[..3]);
        assert_eq!(asked(&scene), [Some(order[0]), Some(order[1])]);
    }
}

#[test]
fn a_rack_node_without_room_for_the_context_is_last_in_the_order() {
    let mut scene = Scene::new();
    scene.request.prompt = (0..30_000).collect();
    let usual = order(&scene);
    scene.node(usual[0]).context = Some(20_000);
    assert_eq!(order(&scene), [usual[1], usual[0]]);
}
