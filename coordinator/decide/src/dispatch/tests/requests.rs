//! Kinds of requests, and the request that a node gets.

use super::*;

#[test]
fn warm_ups_failovers_and_new_answers_are_no_handovers() {
    const WARM_UP: Task = Task::WarmUp { max_tokens: 9 };
    for (seek, task, resume, expected) in [
        (Seek::Better, Task::Generate, vec![7], true),
        (Seek::At(RACK), Task::Generate, vec![7], true),
        (Seek::Better, WARM_UP, vec![7], false),
        (Seek::At(RACK), WARM_UP, vec![7], false),
        (Seek::Any, Task::Generate, vec![7], false),
        (Seek::Better, Task::Generate, vec![], false),
    ] {
        let request = Request { seek, task, resume, ..Request::new(model()) };
        assert_eq!(is_handover(&request), expected, "{request:?}");
    }
}

#[test]
fn only_versions_that_are_not_replaced_have_to_be_stored() {
    let mut state = ClusterState::default();
    let request = Request::new(model());
    assert!(!state.needs_stored_version(&request), "never updated");
    state.versions.insert(model(), Default::default());
    assert!(state.needs_stored_version(&request));
    let history = state.versions.get_mut(&model()).unwrap();
    history.replaced.push(request.digests.clone());
    assert!(!state.needs_stored_version(&request), "replaced");
}

#[test]
fn the_first_live_and_permitted_source_of_kv_is_named() {
    let cases: &[Case<Option<NodeId>>] = &[
        ("idle", |_| {}, Some(RENTED)),
        ("silent", |scene| scene.node(RENTED).report_age.age_ms = 60_000, Some(SPARE)),
        ("excluded", |scene| scene.request.hints.excluded = vec![RENTED], Some(SPARE)),
        ("private", Scene::make_private, Some(SPARE)),
        ("forwarded by a laptop", |scene| scene.ingress = Some(LAPTOP), Some(RENTED)),
        ("forwarded by a rented node", |scene| scene.ingress = Some(RENTED), None),
        ("reads no cache", |scene| scene.request.task = Task::Score, None),
    ];
    check(Scene::new, |scene| scene.sent().hints.kv_source, cases);
}

#[test]
fn a_node_gets_no_seek_and_pools_only_with_a_source_of_kv() {
    let mut scene = Scene::seeking_better();
    scene.request.pools = Pools::only([MachineRole::Rack]);
    scene.request.hints.kv_source = Some(SPARE);
    let mut with_source = Request { seek: Seek::Any, ..scene.request.clone() };
    with_source.hints.can_go_elsewhere = true;
    assert_eq!(scene.sent(), with_source);

    scene.nodes.retain(|node| node.id != SPARE);
    let mut without_source = plain_request();
    without_source.hints.can_go_elsewhere = true;
    assert_eq!(scene.sent(), without_source);
}
