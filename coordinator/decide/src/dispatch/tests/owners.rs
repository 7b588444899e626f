//! Nodes whose owners decline other people's requests.

use super::*;

fn only_on_declining_laptop() -> Scene {
    let mut scene = Scene::new();
    scene.nodes.retain(|node| node.id == LAPTOP);
    scene.state.plan.nodes.retain(|id, _| *id == LAPTOP);
    scene.node(LAPTOP).audience = Audience::Owner(LAPTOP);
    scene
}

#[test]
fn a_declining_node_is_asked_only_for_its_owner() {
    let mut scene = only_on_declining_laptop();
    for (origin, is_asked) in [(None, false), (Some(RACK), false), (Some(LAPTOP), true)] {
        scene.request.hints.origin = origin;
        let (cluster, request) = (scene.cluster(), &scene.request);

        assert_eq!(scene.tries().contains(&LAPTOP), is_asked, "{origin:?}");
        assert_eq!(cluster.is_expected_for(request), is_asked, "{origin:?}");
        assert_eq!(cluster.is_withheld(request), !is_asked, "{origin:?}");
        assert_eq!(cluster.refusal_of_owner(request).is_none(), is_asked, "{origin:?}");
    }
}

#[test]
fn a_model_is_not_withheld_while_an_absent_node_is_planned_to_have_it() {
    let mut scene = only_on_declining_laptop();
    scene.state.plan.nodes.entry(RACK).or_default().models.insert(model(), String::new());
    assert!(!scene.cluster().is_withheld(&scene.request));
}
