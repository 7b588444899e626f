use pomona_common::request::context_fit::ContextFit;

use super::*;
use crate::Drawback;

const SLOTS: u32 = 32;

/// A mini with lines in all its slots, and an idle Mac that is seven times as fast.
struct Scene {
    slow: Candidate,
    fast: Candidate,
    line: Request,
}

fn speed(factor: f64) -> ModelSpeed {
    ModelSpeed {
        prefill_ns_per_token: Some((4.6e6 / factor) as u64),
        context_unit: u32::MAX,
        decode_ns_per_token: Some((52e6 / factor) as u64),
        staging: None,
    }
}

impl Scene {
    fn new() -> Self {
        let line = Request {
            class: Class::Batch,
            prompt: (0..200).collect(),
            resume: vec![7; 50],
            max_tokens: 250,
            ..Request::new("m".parse().unwrap())
        };
        Self {
            slow: Candidate { in_flight: SLOTS, slots: SLOTS, speed: Some(speed(1.0)), ..Candidate::idle(1) },
            fast: Candidate { slots: SLOTS, speed: Some(speed(7.0)), ..Candidate::idle(2) },
            line,
        }
    }

    fn moves(&self) -> bool {
        faster_node(&[self.slow.clone(), self.fast.clone()], self.slow.node, &self.line).is_some()
    }

    fn fast_speed(&mut self) -> &mut ModelSpeed {
        self.fast.speed.as_mut().unwrap()
    }
}

type Case = (&'static str, fn(&mut Scene));

fn check(cases: &[Case], moves: bool) {
    for (name, change) in cases {
        let mut scene = Scene::new();
        change(&mut scene);
        assert_eq!(scene.moves(), moves, "{name}");
    }
}

#[test]
fn a_line_moves_to_a_clearly_faster_mac_with_a_free_slot() {
    let cases: &[Case] = &[
        ("idle", |_| {}),
        ("one slot is free", |scene| scene.fast.in_flight = SLOTS - 1),
        ("the last line", |scene| scene.slow.in_flight = 1),
        ("twice as fast", |scene| scene.fast.speed = Some(speed(2.0))),
        ("only prefills are measured", |scene| scene.fast_speed().decode_ns_per_token = None),
        ("only answers are measured", |scene| scene.fast_speed().prefill_ns_per_token = None),
        ("it is queued", |scene| (scene.slow.in_flight, scene.line.resume) = (48, Vec::new())),
    ];
    check(cases, true);
}

#[test]
fn a_line_stays_between_similar_macs_on_laptops_and_where_moving_gains_nothing() {
    let cases: &[Case] = &[
        ("equal", |scene| scene.fast.speed = Some(speed(1.0))),
        ("similar", |scene| scene.fast.speed = Some(speed(1.5))),
        ("slower", |scene| scene.fast.speed = Some(speed(0.1))),
        ("equal but for drafts", |scene| {
            scene.fast.speed = Some(speed(1.0));
            scene.fast_speed().decode_ns_per_token = Some(25_000_000);
        }),
        ("not measured", |scene| scene.fast.speed = Some(ModelSpeed::default())),
        ("equal, and claims prefills without time", |scene| {
            scene.fast.speed = Some(ModelSpeed { prefill_ns_per_token: Some(0), ..speed(1.0) });
        }),
        ("an adopted server", |scene| scene.slow.speed = None),
        ("to a laptop", |scene| scene.fast.is_personal = true),
        ("from a laptop", |scene| scene.slow.is_personal = true),
        ("full", |scene| scene.fast.full = true),
        ("draining", |scene| scene.fast.drawbacks = Drawback::Draining.into()),
        ("shedding", |scene| scene.fast.drawbacks = Drawback::Shedding.into()),
        ("silent", |scene| scene.fast.drawbacks = Drawback::Late.into()),
        ("a smaller context", |scene| scene.fast.context = ContextFit::Partial),
        ("queued lines go first", |scene| scene.slow.in_flight = 48),
        ("nearly done, behind a long prompt", |scene| {
            (scene.line.prompt, scene.line.max_tokens) = ((0..20_000).collect(), 55);
        }),
    ];
    check(cases, false);
}

#[test]
fn a_mac_of_half_the_speed_keeps_a_part_of_its_lines() {
    let mut scene = Scene::new();
    scene.fast.speed = Some(speed(2.0));

    while scene.moves() && scene.slow.in_flight > 0 {
        scene.slow.in_flight -= 1;
        scene.fast.in_flight += 1;
    }

    assert!((10..=20).contains(&scene.slow.in_flight), "{}", scene.slow.in_flight);
}

/// Makes the two Macs equal, and has people work on the one with the lines.
fn add_people(scene: &mut Scene) {
    (scene.slow.slowdown, scene.fast.speed) = (6, Some(speed(1.0)));
}

#[test]
fn a_line_leaves_people_only_for_a_mac_without_them_on_which_it_ends_sooner() {
    let moving: &[Case] = &[
        ("idle", |_| {}),
        ("one slot is free", |scene| scene.fast.in_flight = SLOTS - 1),
        ("not measured", |scene| scene.fast.speed = Some(ModelSpeed::default())),
        ("from a laptop", |scene| scene.slow.is_personal = true),
    ];
    let staying: &[Case] = &[
        ("people on both", |scene| scene.fast.slowdown = 2),
        ("to a laptop", |scene| scene.fast.is_personal = true),
        ("a much slower Mac", |scene| scene.fast.speed = Some(speed(0.2))),
        ("full", |scene| scene.fast.full = true),
        ("nearly done, behind a long prompt", |scene| {
            (scene.line.prompt, scene.line.max_tokens) = ((0..20_000).collect(), 55);
        }),
    ];

    for (cases, moves) in [(moving, true), (staying, false)] {
        for (name, change) in cases {
            let mut scene = Scene::new();
            add_people(&mut scene);
            change(&mut scene);
            assert_eq!(scene.moves(), moves, "{name}");
        }
    }
}

#[test]
fn people_on_the_faster_mac_keep_lines_away_unless_both_have_some() {
    check(&[("on the faster one", |scene| scene.fast.slowdown = 6)], false);
    check(&[("on both", |scene| (scene.slow.slowdown, scene.fast.slowdown) = (6, 6))], true);
}
