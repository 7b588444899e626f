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
