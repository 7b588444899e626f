//! The reasons why a model is not loaded.

use super::*;

#[test]
fn a_refusal_names_the_restriction_that_excludes_all_planned_nodes() {
    let cases: &[Case<&str>] = &[
        ("unrestricted", |_| {}, ""),
        ("not planned", |scene| scene.state.plan.nodes.clear(), ""),
        (
            "pools",
            |scene| {
                scene.state.plan.nodes.remove(&LAPTOP);
                scene.request.pools = Pools::only([MachineRole::Laptop]);
            },
            "no machine in the pools of this request or API key has it (laptop)",
        ),
        (
            "private",
            |scene| {
                scene.nodes.retain(|node| node.id == RENTED);
                scene.make_private();
            },
            "it is private, and the machines that have it are rented",
        ),
        (
            "fallback list",
            |scene| {
                scene.nodes.retain(|node| node.id == RENTED);
                let set = Fallbacks {
                    version: 1,
                    interactive: "local, rack".parse().unwrap(),
                    ..Fallbacks::default()
                };
                scene.state.fallbacks.add(&Revision { set, by: String::new(), at_s: 1 });
            },
            "no target of interactive requests has it (local, rack; see `pomona fallback show`)",
        ),
    ];
    check(Scene::new, Scene::restriction, cases);
}

#[test]
fn a_refusal_prefers_the_planners_reason() {
    let unplaced = BTreeMap::from([(model(), "no room".to_owned())]);
    let placed = BTreeMap::new();
    for (reasons, is_any_connected, expected) in [
        (&unplaced, false, "no room"),
        (&placed, false, "no node is connected"),
        (&placed, true, "a node is loading it"),
    ] {
        assert_eq!(detail(not_loaded(&model(), reasons, is_any_connected)), expected);
    }
}

#[test]
fn images_are_refused_only_if_every_permitted_node_is_blind() {
    let named = |scene: &Scene| {
        let refusal = scene.cluster().refusal_of_images(&scene.request)?;
        let detail = refusal.update_for_images().unwrap();
        let names = ["rack", "spare", "rented"].into_iter();
        Some(names.filter(|name| detail.contains(name)).count())
    };
    let cases: &[Case<Option<usize>>] = &[
        ("one sees", |_| {}, None),
        ("it is loading", |scene| scene.node(LAPTOP).report = None, None),
        ("it is updating", |scene| scene.node(LAPTOP).is_outdated = true, None),
        ("it is gone", |scene| scene.nodes.retain(|node| node.id != LAPTOP), Some(3)),
        ("it is in another pool", |scene| scene.request.pools = Pools::only([MachineRole::Rack]), Some(2)),
        ("no node is connected", |scene| scene.nodes.clear(), None),
    ];
    check(Scene::seeing_only_on_laptop, named, cases);
}
