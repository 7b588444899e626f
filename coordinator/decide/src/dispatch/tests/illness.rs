//! Nodes whose engines are unwell or slow.

use pomona_common::machine::speed::ModelSpeed;
use pomona_common::protocol::illness::{Illness, Symptom};
use pomona_routing::Handover;

use super::*;

const SILENT: Symptom = Symptom::Silent { kill_in_s: 36 };
const SLOW: Symptom = Symptom::Slow { percent: 10 };

impl Scene {
    fn ail(&mut self, id: NodeId, symptom: Symptom) {
        self.node(id).illness = Some(Illness { symptom, wants_trial: false });
    }

    fn ask_for_trial(&mut self, id: NodeId, symptom: Symptom) {
        self.node(id).illness = Some(Illness { symptom, wants_trial: true });
    }

    fn continue_conversation(&mut self, id: NodeId, tokens: u32) {
        self.request.prompt = (0..tokens).collect();
        self.hits.insert(id, PrefixHit { tokens, own: tokens });
    }

    /// An answer of 500 tokens leaves `RACK`. Every node prefills 200 tokens a second.
    fn leaving_silent_rack() -> Self {
        let mut scene = Self::new();
        let speed = ModelSpeed {
            prefill_ns_per_token: Some(5_000_000),
            context_unit: u32::MAX,
            ..ModelSpeed::default()
        };
        scene.nodes.iter_mut().for_each(|node| node.speed = Some(speed));
        scene.ail(RACK, SILENT);

        scene.request.prompt = (0..500).collect();
        scene.request = Handover::rescue(&scene.request, RACK, std::time::Duration::from_secs(36));
        scene
    }
}

#[test]
fn an_unwell_node_is_asked_last_and_a_slow_one_last_of_its_kind() {
    let cases: &[Case<&[NodeId]>] = &[
        ("well", |_| {}, &[RACK, SPARE, RENTED]),
        ("failing", |scene| scene.ail(RACK, Symptom::Failing), &[SPARE, RENTED, LAPTOP]),
        ("silent", |scene| scene.ail(RACK, SILENT), &[SPARE, RENTED, LAPTOP]),
        ("slow", |scene| scene.ail(RACK, SLOW), &[SPARE, RACK, RENTED]),
        (
            "slow, with the conversation",
            |scene| {
                scene.ail(RACK, SLOW);
                scene.continue_conversation(RACK, 3000);
            },
            &[SPARE, RACK, RENTED],
        ),
        (
            "silent, with the conversation",
            |scene| {
                scene.ail(SPARE, SILENT);
                scene.continue_conversation(SPARE, 3000);
            },
            &[SPARE, RACK, RENTED],
        ),
        (
            "the only replica",
            |scene| {
                *scene = Scene::loaded_only_on_rack();
                scene.ail(RACK, Symptom::Failing);
            },
            &[RACK],
        ),
    ];
    check(Scene::new, Scene::tries, cases);
}

#[test]
fn a_trial_is_one_new_request_that_the_nodes_kind_would_get_anyway() {
    fn with_trial() -> Scene {
        let mut scene = Scene::new();
        scene.ask_for_trial(SPARE, Symptom::Failing);
        scene
    }

    fn tried_at(scene: &mut Scene, node: NodeId) {
        scene.ingress = Some(node);
        scene.request.hints.was_tried_at_ingress = true;
    }

    let cases: &[Case<NodeId>] = &[
        ("failing", |_| {}, SPARE),
        ("slow", |scene| scene.ask_for_trial(SPARE, SLOW), SPARE),
        ("a trial runs", |scene| scene.send(SPARE, 1), RACK),
        ("the request has failed before", |scene| scene.avoid = vec![LAPTOP], RACK),
        ("the node has tried it", |scene| tried_at(scene, SPARE), RACK),
        ("another node has tried it", |scene| tried_at(scene, LAPTOP), SPARE),
        ("the node has forwarded it untried", |scene| scene.ingress = Some(SPARE), SPARE),
        ("an answer has begun", |scene| scene.request.resume = vec![1], RACK),
        (
            "slow, and a long prompt",
            |scene| {
                scene.ask_for_trial(SPARE, SLOW);
                scene.continue_conversation(RACK, 13_000);
            },
            RACK,
        ),
        (
            "a rented Mac",
            |scene| {
                scene.node(SPARE).illness = None;
                scene.ask_for_trial(RENTED, Symptom::Failing);
            },
            RACK,
        ),
    ];
    check(with_trial, |scene| scene.tries()[0], cases);
}

#[test]
fn an_answer_leaves_a_silent_engine_for_any_well_node_that_is_quicker_than_the_kill() {
    let cases: &[Case<&[NodeId]>] = &[
        ("a short prompt", |_| {}, &[SPARE, RENTED, LAPTOP]),
        ("another unwell node", |scene| scene.ask_for_trial(SPARE, Symptom::Failing), &[RENTED, LAPTOP]),
        ("a prefill of 65 s", |scene| scene.continue_conversation(RACK, 13_000), &[]),
        ("a copy of its cache", |scene| scene.continue_conversation(SPARE, 13_000), &[SPARE]),
    ];
    check(Scene::leaving_silent_rack, Scene::tries, cases);
}

#[test]
fn a_node_passes_a_request_on_only_once_and_not_at_its_last_attempt() {
    let cases: &[Case<bool>] = &[
        ("new", |_| {}, true),
        ("another node has failed it", |scene| scene.avoid = vec![SPARE], true),
        ("this node has failed it", |scene| scene.avoid = vec![RACK], false),
        ("three have", |scene| scene.avoid = vec![SPARE, RENTED, LAPTOP], false),
    ];
    check(Scene::new, |scene| scene.sent().hints.can_go_elsewhere, cases);
}

#[test]
fn a_mac_without_room_to_wake_is_asked_last_and_takes_no_running_answer() {
    let mut scene = Scene::new();
    scene.nodes.retain(|node| [LAPTOP, RACK].contains(&node.id));
    scene.fill_slots(RACK);
    assert_eq!(scene.tries(), [LAPTOP, RACK]);

    scene.node(LAPTOP).lacks_room_to_wake = true;
    assert_eq!(scene.tries(), [RACK, LAPTOP]);
    (scene.request.class, scene.request.seek) = (Class::Batch, Seek::Better);
    assert!(!scene.tries().contains(&LAPTOP));
}
