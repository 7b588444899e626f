//! The nodes that are asked, and their order.

use super::*;

#[test]
fn the_three_best_permitted_nodes_are_tried() {
    const OTHERS: &[NodeId] = &[SPARE, RENTED, LAPTOP];
    let cases: &[Case<&[NodeId]>] = &[
        ("idle", |_| {}, &[RACK, SPARE, RENTED]),
        ("busier", |scene| scene.send(RACK, 1), &[SPARE, RACK, RENTED]),
        ("cached", |scene| scene.cache_prefix(SPARE), &[SPARE, RACK, RENTED]),
        ("private", Scene::make_private, &[RACK, SPARE, LAPTOP]),
        ("forwarded", |scene| scene.ingress = Some(RACK), &[RACK, SPARE, RENTED]),
        ("all failed but one", |scene| scene.avoid = vec![RACK, SPARE, RENTED], &[LAPTOP, RACK, SPARE]),
        ("excluded", |scene| scene.request.hints.excluded = vec![RACK, SPARE], &[RENTED, LAPTOP]),
        ("outdated", |scene| scene.node(RACK).is_outdated = true, OTHERS),
        ("not loaded", |scene| scene.engine(RACK).models.clear(), OTHERS),
        ("too small", |scene| scene.node(RACK).context = Some(1), OTHERS),
        ("full", |scene| scene.fill_slots(RACK), OTHERS),
        ("drained", |scene| scene.drain(RACK), OTHERS),
        ("stopped", |scene| scene.stop(RACK), OTHERS),
        ("shedding", |scene| scene.shed(RACK, Class::Background), OTHERS),
    ];
    check(Scene::new, Scene::tries, cases);
}

#[test]
fn planned_nodes_are_tried_only_if_no_loaded_one_is_expected_to_grant() {
    const PLANNED: &[NodeId] = &[SPARE, RENTED, LAPTOP];
    let cases: &[Case<&[NodeId]>] = &[
        ("idle", |_| {}, &[RACK]),
        ("full", |scene| scene.fill_slots(RACK), &[RACK]),
        ("stopped", |scene| scene.stop(RACK), &[RACK]),
        ("sheds background", |scene| scene.shed(RACK, Class::Background), &[RACK]),
        ("sheds batch", |scene| scene.shed(RACK, Class::Batch), PLANNED),
        ("failed", |scene| scene.avoid = vec![RACK], PLANNED),
        ("too small", |scene| scene.node(RACK).context = Some(1), PLANNED),
        ("outdated", |scene| scene.node(RACK).is_outdated = true, PLANNED),
        ("excluded", |scene| scene.request.hints.excluded = vec![RACK], PLANNED),
        ("restarts", |scene| scene.node(RACK).report = None, &[RACK, SPARE, RENTED]),
        (
            "failed, and the only one planned",
            |scene| {
                scene.avoid = vec![RACK];
                scene.state.plan.nodes.retain(|id, _| *id == RACK);
            },
            &[RACK],
        ),
    ];
    check(Scene::loaded_only_on_rack, Scene::tries, cases);
}

#[test]
fn a_better_target_starts_at_once_and_is_another_node() {
    const OTHERS: &[NodeId] = &[SPARE, RENTED];
    let cases: &[Case<&[NodeId]>] = &[
        ("idle", |_| {}, &[RACK, SPARE, RENTED]),
        ("the ingress", |scene| scene.ingress = Some(RACK), OTHERS),
        ("the current target", |scene| scene.avoid = vec![RACK], OTHERS),
        ("only planned", |scene| scene.nodes.iter_mut().for_each(|node| node.report = None), &[]),
        ("full", |scene| scene.fill_slots(RACK), OTHERS),
        ("full since its report", |scene| scene.send(RACK, 100), OTHERS),
        (
            "batch too, and no laptop takes the surplus",
            |scene| {
                scene.request.class = Class::Batch;
                scene.send(RACK, 100);
            },
            OTHERS,
        ),
        ("batch may go to a laptop", |scene| scene.shed(RACK, Class::Batch), &[SPARE, RENTED, LAPTOP]),
        (
            "warmed, and its report counts the warm-up",
            |scene| {
                scene.request.seek = Seek::At(SPARE);
                scene.fill_slots(SPARE);
            },
            &[SPARE],
        ),
    ];
    check(Scene::seeking_better, Scene::tries, cases);
}

#[test]
fn a_handover_needs_memory_behind_the_waiting_requests() {
    let mut scene = Scene::seeking_better();
    scene.node(RACK).context = Some(100);
    let engine = scene.engine(RACK);
    // Room for one prompt of one token.
    engine.kv_used = engine.knobs.kv_budget_bytes - 1;
    assert_eq!(scene.tries(), [RACK, SPARE, RENTED]);
    let classes = &mut scene.engine(RACK).classes;
    classes.entry(Class::Interactive).or_default().waiting = 1;
    assert_eq!(scene.tries(), [SPARE, RENTED]);
}

#[test]
fn a_warm_up_goes_only_where_its_answer_fits() {
    let mut scene = Scene::seeking_better();
    scene.node(RACK).context = Some(100);
    scene.request.task = Task::WarmUp { max_tokens: 99 };
    assert_eq!(scene.tries(), [RACK, SPARE, RENTED]);
    scene.request.task = Task::WarmUp { max_tokens: 100 };
    assert_eq!(scene.tries(), [SPARE, RENTED]);
}

#[test]
fn only_a_request_without_target_or_candidate_waits_for_a_replica() {
    let cases: &[Case<bool>] = &[
        ("loaded", |_| {}, false),
        ("not loaded", |scene| scene.node(RACK).report = None, true),
        (
            "has a target",
            |scene| {
                scene.node(RACK).report = None;
                scene.request.seek = Seek::Better;
            },
            false,
        ),
    ];
    check(Scene::loaded_only_on_rack, Scene::waits, cases);
}
