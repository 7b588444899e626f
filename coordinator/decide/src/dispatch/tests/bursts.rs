//! Many requests between two reports, and lines that leave a slow node.

use pomona_common::ClassReason;
use pomona_common::machine::speed::ModelSpeed;

use super::*;

/// The requests on `RACK`, `SPARE`, `RENTED` and `LAPTOP`.
type Shares = [u32; 4];

impl Scene {
    fn plain() -> Self {
        let mut scene = Self::new();
        scene.request.class_reason = ClassReason::Default;
        scene
    }

    fn batch() -> Self {
        let mut scene = Self::new();
        scene.request.class = Class::Batch;
        scene
    }

    /// A line on `RACK`, beside a rented Mac that is seven times as fast.
    fn line_beside_faster_mac() -> Self {
        let mut scene = Self::batch();
        (scene.request.hints.is_job_line, scene.request.max_tokens) = (true, 200);
        scene.send(RACK, 1);
        for (id, ns) in [(RACK, 7_000_000), (SPARE, 7_000_000), (RENTED, 1_000_000), (LAPTOP, 1)] {
            scene.node(id).speed =
                Some(ModelSpeed { prefill_ns_per_token: Some(ns), ..ModelSpeed::default() });
        }
        scene
    }

    fn burst(&mut self, requests: u32) -> Shares {
        for _ in 0..requests {
            let first = self.tries()[0];
            self.send(first, 1);
        }
        [RACK, SPARE, RENTED, LAPTOP].map(|id| self.node(id).in_flight.total())
    }

    fn leave_out_rented(&mut self) {
        let mut set = Fallbacks { version: 1, ..Fallbacks::default() };
        set.set(Class::Batch, "rack, laptop".parse().unwrap());
        self.state.fallbacks.add(&Revision { set, by: String::new(), at_s: 1 });
    }

    fn limit_to_own_macs(&mut self) {
        self.request.pools = Pools::only([MachineRole::Rack, MachineRole::Laptop]);
    }
}

#[test]
fn a_burst_of_batch_spreads_evenly_over_rack_and_rented_macs() {
    assert_eq!(Scene::batch().burst(3), [1, 1, 1, 0]);
    assert_eq!(Scene::batch().burst(150), [50, 50, 50, 0]);
}

#[test]
fn a_burst_of_plain_requests_fills_the_rack_first_and_then_shares_the_queue() {
    assert_eq!(Scene::plain().burst(32), [16, 16, 0, 0]);
    assert_eq!(Scene::plain().burst(48), [16, 16, 16, 0]);
    assert_eq!(Scene::plain().burst(60), [20, 20, 20, 0]);
}

#[test]
fn a_laptop_gets_plain_requests_only_when_the_racks_steps_are_full() {
    for (running, expected) in [(31, false), (32, true)] {
        let mut scene = Scene::plain();
        for id in [RACK, SPARE, RENTED] {
            scene.engine(id).classes.entry(Class::Interactive).or_default().running = running;
        }
        assert_eq!(scene.tries()[0] == LAPTOP, expected, "{running}");
    }
}

#[test]
fn a_lists_surplus_answers_send_no_other_request_off_the_rack() {
    for (surplus_answers, is_reported, leaves) in [(28, true, false), (28, false, false), (0, true, true)] {
        let mut scene = Scene::plain();
        scene.limit_to_own_macs();
        for id in [RACK, SPARE] {
            scene.send(id, 32 - surplus_answers);
            scene.request.hints.place = pomona_common::AnswerPlace::Surplus;
            scene.send(id, surplus_answers);
            scene.request.hints.place = pomona_common::AnswerPlace::First;
            if is_reported {
                scene.node(id).in_flight.note_report();
                scene.node(id).surplus_answers = surplus_answers;
                scene.engine(id).classes.entry(Class::Interactive).or_default().running = 32;
            }
        }
        assert_eq!(scene.tries()[0] == LAPTOP, leaves, "{surplus_answers}, {is_reported}");
    }
}

#[test]
fn a_burst_reaches_no_mac_that_it_may_not_use() {
    let restrictions: [fn(&mut Scene); 4] =
        [Scene::make_private, Scene::leave_out_rented, Scene::limit_to_own_macs, |scene| scene.drain(RENTED)];

    for (index, restrict) in restrictions.into_iter().enumerate() {
        let mut scene = Scene::batch();
        restrict(&mut scene);
        assert_eq!(scene.burst(100), [50, 50, 0, 0], "restriction {index}");
    }
}

#[test]
fn a_burst_counts_the_reported_requests_of_other_senders() {
    let mut scene = Scene::plain();
    scene.send(RACK, 4);
    scene.node(RACK).in_flight.note_report();
    scene.engine(RACK).classes.entry(Class::Interactive).or_default().running = 10;

    assert_eq!(scene.burst(30), [10, 16, 8, 0]);
}

#[test]
fn long_prompts_of_a_burst_go_where_their_memory_is() {
    let mut scene = Scene::plain();
    scene.request.prompt = (0..1000).collect();
    for id in [RACK, SPARE, RENTED] {
        scene.node(id).context = Some(1500);
        scene.engine(id).knobs.kv_budget_bytes = 1500;
    }

    assert_eq!(scene.burst(3), [1, 1, 1, 0]);
}

#[test]
fn an_editor_keeps_its_slots_on_the_rack_beside_a_burst() {
    let mut scene = Scene::plain();
    scene.send(RACK, 46);
    scene.send(SPARE, 46);
    scene.request.class_reason = ClassReason::Header;

    assert_eq!(scene.burst(9), [50, 50, 1, 0]);
}

#[test]
fn only_a_line_moves_to_a_faster_mac_and_only_to_one_that_may_take_it() {
    let cases: &[Case<Option<NodeId>>] = &[
        ("allowed", |_| {}, Some(RENTED)),
        ("no job's line", |scene| scene.request.hints.is_job_line = false, None),
        ("private", Scene::make_private, None),
        ("not in the list", Scene::leave_out_rented, None),
        ("not in the key's pools", Scene::limit_to_own_macs, None),
        ("declined", |scene| scene.node(RENTED).audience = Audience::Owner(RENTED), None),
        ("too small for it", |scene| scene.request.hints.excluded = vec![RENTED], None),
        ("filled since its report", |scene| scene.send(RENTED, 32), None),
    ];
    let decide = |scene: &Scene| scene.cluster().faster_node(&scene.request, RACK, &scene.hits);
    check(Scene::line_beside_faster_mac, decide, cases);
}

#[test]
fn lines_avoid_a_mac_with_people_until_the_others_are_full() {
    for has_common_prefix in [false, true] {
        let mut scene = Scene::batch();
        scene.node(RACK).has_had_people = true;
        if has_common_prefix {
            scene.hits = [RACK, SPARE, RENTED].map(|id| (id, PrefixHit { tokens: 64, own: 0 })).into();
        }

        assert_eq!(scene.burst(26), [0, 13, 13, 0]);
        assert_eq!(scene.burst(70), [32, 32, 32, 0], "a long job fills the Mac");
    }
}

#[test]
fn a_new_agent_does_not_join_one_whose_mac_has_got_fewer_lines() {
    let mut scene = Scene::batch();
    scene.node(RACK).has_had_people = true;
    scene.burst(80);

    scene.request = Scene::plain().request;
    assert_eq!(scene.tries()[0], SPARE);
}

#[test]
fn people_change_no_placement_if_they_are_everywhere_or_batch_has_a_full_share() {
    let mut everywhere = Scene::batch();
    [RACK, SPARE, RENTED].into_iter().for_each(|id| everywhere.node(id).has_had_people = true);
    assert_eq!(everywhere.burst(30), [10, 10, 10, 0]);

    let mut full_share = Scene::batch();
    full_share.node(RACK).has_had_people = true;
    full_share.engine(RACK).knobs.batch.step_share = 100;
    assert_eq!(full_share.burst(30), [10, 10, 10, 0]);
}

#[test]
fn agents_spread_to_rented_macs_only_where_those_directly_follow_the_rack() {
    fn set_list(scene: &mut Scene, list: &str) {
        let mut set = Fallbacks { version: 1, ..Fallbacks::default() };
        set.set(Class::Interactive, list.parse().unwrap());
        scene.state.fallbacks.add(&Revision { set, by: String::new(), at_s: 1 });
    }

    let cases: &[Case<Shares>] = &[
        ("by default", |_| {}, [2, 2, 2, 0]),
        ("as the last choice", |scene| set_list(scene, "local, rack, laptop, rented"), [3, 3, 0, 0]),
        ("not in the list", |scene| set_list(scene, "local, rack, laptop"), [3, 3, 0, 0]),
        ("a private model", Scene::make_private, [3, 3, 0, 0]),
        ("a key's pools", Scene::limit_to_own_macs, [3, 3, 0, 0]),
        ("editors", |scene| scene.request.class_reason = ClassReason::Header, [3, 3, 0, 0]),
    ];
    for (name, change, expected) in cases {
        let mut scene = Scene::plain();
        scene.request.max_tokens = 200;
        for node in &mut scene.nodes {
            node.speed = Some(ModelSpeed { decode_ns_per_token: Some(50_000_000), ..ModelSpeed::default() });
        }

        change(&mut scene);
        assert_eq!(scene.burst(6), *expected, "{name}");
    }
}
