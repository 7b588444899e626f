//! Finishing times: the order of nodes, and the bound of a request that seeks a better target.

use pomona_common::machine::speed::ModelSpeed;

use super::*;

impl Scene {
    /// 500 tokens of an answer take 5 s on `SPARE`, 20 s on `RACK` and 2 s on `RENTED`.
    fn mixed_chips() -> Self {
        let mut scene = Self::new();
        scene.request.max_tokens = 32_000;
        for (id, decode_ms) in [(RACK, 40), (SPARE, 10), (RENTED, 4)] {
            scene.node(id).speed = Some(ModelSpeed {
                prefill_ns_per_token: Some(decode_ms * 100_000),
                context_unit: u32::MAX,
                decode_ns_per_token: Some(decode_ms * 1_000_000),
                staging: None,
            });
        }
        scene
    }

    fn bounded_to_ten_seconds() -> Self {
        let mut scene = Self::mixed_chips();
        scene.request.seek = Seek::Better;
        scene.request.hints.finish_within_ms = Some(10_000);
        scene
    }

    /// A turn of 30,000 tokens, whose prefill takes 30 s on `SPARE` and 12 s on `RENTED`. The laptop has 29,000.
    fn leave_laptop(&mut self, kv_bytes_per_token: u64) {
        self.request.prompt = (0..30_000).collect();
        self.request.hints.kv_source = Some(LAPTOP);
        self.request.hints.kv_source_tokens = Some(29_000);
        self.state.catalogue.get_mut(&model()).unwrap().kv_bytes_per_token = kv_bytes_per_token;
    }
}

#[test]
fn the_earliest_finish_wins_among_machines_of_one_kind() {
    let cases: &[Case<&[NodeId]>] = &[
        ("idle", |_| {}, &[SPARE, RACK, RENTED]),
        ("a little busy", |scene| scene.send(SPARE, 1), &[SPARE, RACK, RENTED]),
        ("busy", |scene| scene.send(SPARE, 5), &[RACK, SPARE, RENTED]),
        (
            "busy with requests of others",
            |scene| scene.engine(SPARE).classes.entry(Class::Background).or_default().running = 5,
            &[RACK, SPARE, RENTED],
        ),
        (
            "busy with batch, which yields",
            |scene| {
                let batch = RequestKind { class: Class::Batch, is_editors: false, is_surplus: false };
                (0..5).for_each(|_| scene.node(SPARE).in_flight.begin(batch));
                scene.engine(SPARE).classes.entry(Class::Batch).or_default().running = 5;
            },
            &[SPARE, RACK, RENTED],
        ),
    ];
    check(Scene::mixed_chips, Scene::tries, cases);
}

#[test]
fn a_better_target_finishes_within_the_bound() {
    let cases: &[Case<&[NodeId]>] = &[
        ("bounded", |_| {}, &[SPARE, RENTED]),
        ("unbounded", |scene| scene.request.hints.finish_within_ms = None, &[SPARE, RACK, RENTED]),
        ("busy", |scene| scene.send(SPARE, 2), &[RENTED]),
        ("reports no speed", |scene| scene.node(SPARE).speed = None, &[RENTED]),
        (
            "has yet to measure it",
            |scene| scene.node(RACK).speed = Some(ModelSpeed::default()),
            &[RACK, SPARE, RENTED],
        ),
        ("has to leave", |scene| scene.request.seek = Seek::Any, &[SPARE, RACK, RENTED]),
        ("warmed up", |scene| scene.request.seek = Seek::At(RACK), &[RACK]),
    ];
    check(Scene::bounded_to_ten_seconds, Scene::tries, cases);
}

#[test]
fn the_bound_counts_the_way_of_the_context() {
    let cases: &[Case<&[NodeId]>] = &[
        ("2 s on Wi-Fi", |scene| scene.leave_laptop(2000), &[SPARE, RENTED]),
        ("6 s on Wi-Fi", |scene| scene.leave_laptop(6000), &[RENTED]),
        (
            "and then an uplink",
            |scene| {
                scene.leave_laptop(2000);
                scene.node(RENTED).report_age.line = pomona_common::Line::Wan;
            },
            &[SPARE],
        ),
        ("a minute on Wi-Fi", |scene| scene.leave_laptop(64_000), &[]),
        (
            "no known source",
            |scene| {
                scene.leave_laptop(2000);
                scene.request.hints.kv_source_tokens = None;
            },
            &[],
        ),
        (
            "cached there",
            |scene| {
                scene.leave_laptop(64_000);
                let (tokens, own) = (29_000, 29_000);
                scene.hits.insert(SPARE, PrefixHit { tokens, own });
            },
            &[SPARE],
        ),
        (
            "the answer goes on during a warm-up",
            |scene| {
                scene.leave_laptop(64_000);
                scene.request.task = Task::WarmUp { max_tokens: 32_000 };
            },
            &[SPARE, RENTED],
        ),
    ];
    check(Scene::bounded_to_ten_seconds, Scene::tries, cases);
}

#[test]
fn answers_that_have_ended_since_the_report_are_no_rivals() {
    let first = |just_ended, in_flight| {
        let mut scene = Scene::mixed_chips();
        let classes = &mut scene.engine(SPARE).classes;
        classes.entry(Class::Background).or_default().running = 5;
        scene.node(SPARE).just_ended = just_ended;
        scene.send(SPARE, in_flight);
        scene.tries()[0]
    };
    assert_eq!([first(0, 0), first(5, 0), first(5, 5)], [RACK, SPARE, RACK]);
}
