use std::sync::Arc;

use pomona_common::machine::speed::ModelSpeed;
use pomona_common::request::PromptImage;
use pomona_common::{ClassReason, EncoderInput, Encoding};

use super::*;
use crate::{PrefixHit, route};

const RACK: u128 = 3;
const RENTED: u128 = 2;
const LAPTOP: u128 = 1;

/// The ids run against the fallback list, so that no tie is broken in its favour by chance.
fn fleet() -> [Candidate; 3] {
    [
        Candidate::idle(RACK),
        Candidate { rank: 1, ..Candidate::idle(RENTED) },
        Candidate { rank: 2, is_personal: true, ..Candidate::idle(LAPTOP) },
    ]
}

fn request(class: Class) -> Request {
    Request { class, ..Request::new("m".parse().unwrap()) }
}

fn first(mut candidates: [Candidate; 3], request: &Request) -> u128 {
    hold_back_laptops(&mut candidates);
    route(&candidates, request)[0].node.bits()
}

fn fill(candidate: &mut Candidate, requests: u32) {
    (candidate.in_flight, candidate.rivals, candidate.full) = (requests, requests, true);
}

#[test]
fn only_bulk_work_goes_to_a_rented_mac_while_the_rack_has_slots() {
    let embedding = |class, inputs| {
        let inputs = vec![EncoderInput { tokens: 1, first_segment: 1 }; inputs];
        Request { task: Task::Encode(Arc::new(Encoding { inputs })), ..request(class) }
    };
    let mut nodes = fleet();
    assert_eq!(first(nodes.clone(), &request(Class::Batch)), RACK, "a tie");

    nodes[0].in_flight = 1;
    for (request, expected) in [
        (request(Class::Batch), RENTED),
        (embedding(Class::Background, 2), RENTED),
        (embedding(Class::Background, 1), RACK),
        (request(Class::Background), RACK),
        (request(Class::Interactive), RACK),
    ] {
        assert_eq!(first(nodes.clone(), &request), expected, "{} {:?}", request.class, request.task);
    }
}

#[test]
fn full_macs_share_the_queue_of_every_class() {
    let mut nodes = fleet();
    for (node, requests) in nodes.iter_mut().zip([6, 5, 4]) {
        fill(node, requests);
    }

    for class in Class::ALL {
        assert_eq!(first(nodes.clone(), &request(class)), RENTED, "{class}");
    }
}

#[test]
fn a_laptop_gets_work_only_after_the_others_have_reported_that_they_are_full() {
    for class in Class::ALL {
        let mut nodes = fleet();
        nodes[..2].iter_mut().for_each(|node| fill(node, 4));
        assert_eq!(first(nodes.clone(), &request(class)), LAPTOP, "{class}");

        nodes[1].has_just_filled = true;
        assert_ne!(first(nodes.clone(), &request(class)), LAPTOP, "{class}");

        (nodes[0].rank, nodes[2].rank) = (2, 0);
        assert_eq!(first(nodes, &request(class)), LAPTOP, "{class}: the list names laptops first");
    }
}

#[test]
fn a_conversation_waits_behind_a_burst_only_where_that_is_quicker() {
    let speed = ModelSpeed {
        prefill_ns_per_token: Some(5_000_000),
        context_unit: u32::MAX,
        decode_ns_per_token: Some(50_000_000),
        staging: None,
    };
    let first_with = |tokens: u32| {
        let mut nodes = fleet().map(|node| Candidate { speed: Some(speed), ..node });
        fill(&mut nodes[0], 4);
        nodes[0].has_just_filled = true;
        nodes[0].warm = PrefixHit { tokens, own: tokens };
        let turn = Request { prompt: (0..tokens).collect(), max_tokens: 100, ..request(Class::Interactive) };
        first(nodes, &turn)
    };

    assert_eq!([first_with(50_000), first_with(2000)], [RACK, RENTED]);
}

/// An agent's turn of 20 s, while another agent runs on the rack and an equal rented Mac idles.
struct Scene {
    nodes: [Candidate; 3],
    request: Request,
}

type Case = (&'static str, fn(&mut Scene));

fn check_agents(cases: &[Case], expected: u128) {
    for (name, change) in cases {
        let speed = ModelSpeed {
            prefill_ns_per_token: Some(5_000_000),
            context_unit: u32::MAX,
            decode_ns_per_token: Some(50_000_000),
            staging: None,
        };
        let mut nodes = fleet().map(|node| Candidate { speed: Some(speed), ..node });
        (nodes[0].rivals, nodes[0].in_flight, nodes[1].follows_rack) = (1, 1, true);
        let turn = Request { prompt: (0..2000).collect(), max_tokens: 200, ..request(Class::Interactive) };

        let mut scene = Scene { nodes, request: Request { class_reason: ClassReason::Default, ..turn } };
        change(&mut scene);
        assert_eq!(first(scene.nodes, &scene.request), expected, "{name}");
    }
}

#[test]
fn an_agent_goes_to_a_rented_mac_that_clearly_saves_time() {
    let cases: &[Case] = &[
        ("beside another agent", |_| {}),
        ("not measured yet", |scene| scene.nodes[1].speed = Some(ModelSpeed::default())),
        ("away from its cache in a crowd", |scene| {
            (scene.nodes[0].rivals, scene.nodes[0].warm) = (3, PrefixHit { tokens: 2000, own: 2000 });
        }),
        ("back to its cache, although the rack idles", |scene| {
            (scene.nodes[0].rivals, scene.nodes[1].warm) = (0, PrefixHit { tokens: 2000, own: 2000 });
        }),
    ];
    check_agents(cases, RENTED);
}

#[test]
fn ties_editors_and_costly_moves_stay_on_the_rack() {
    let cases: &[Case] = &[
        ("a tie, also beside a job's lines", |scene| {
            (scene.nodes[0].rivals, scene.nodes[0].in_flight) = (0, 20)
        }),
        ("a tie with a system prompt there", |scene| {
            (scene.nodes[0].rivals, scene.nodes[1].warm) = (0, PrefixHit { tokens: 256, own: 0 });
        }),
        ("no speeds", |scene| scene.nodes.iter_mut().for_each(|node| node.speed = None)),
        ("a second's saving", |scene| (scene.request.prompt, scene.request.max_tokens) = ([1].into(), 20)),
        ("a long conversation", |scene| {
            scene.request.prompt = (0..13_000).collect();
            (scene.nodes[0].rivals, scene.nodes[0].warm) = (3, PrefixHit { tokens: 13_000, own: 13_000 });
        }),
        ("40 MB of photos", |scene| {
            let file = vec![0; 40_000_000].into();
            scene.request.images = vec![PromptImage { start: 0, end: 8, width: 64, height: 64, file }];
        }),
        ("a system prompt that only a crowded rack has", |scene| {
            scene.request.prompt = (0..15_000).collect();
            (scene.nodes[0].rivals, scene.nodes[0].in_flight) = (3, 3);
            scene.nodes[0].warm = PrefixHit { tokens: 14_500, own: 0 };
        }),
        ("an answer that has begun", |scene| scene.request.resume = vec![7]),
        ("an editor", |scene| scene.request.class_reason = ClassReason::Header),
        ("background", |scene| scene.request.class = Class::Background),
        ("a search", |scene| {
            let inputs = vec![EncoderInput { tokens: 2000, first_segment: 2000 }];
            scene.request.task = Task::Encode(Arc::new(Encoding { inputs }));
        }),
        ("later in the list", |scene| scene.nodes[1].follows_rack = false),
    ];
    check_agents(cases, RACK);
}

#[test]
fn a_faster_rented_mac_takes_no_long_prompt_that_idle_rack_macs_prefill_together() {
    let speed = |prefill_ns| ModelSpeed {
        prefill_ns_per_token: Some(prefill_ns),
        context_unit: u32::MAX,
        ..ModelSpeed::default()
    };
    let is_rented_first = |rack_macs: u128, tokens: u32, rented_ns| {
        let mini = |id| Candidate { speed: Some(speed(5_000_000)), ..Candidate::idle(10 + id) };
        let rented = Candidate {
            rank: 1,
            follows_rack: true,
            speed: Some(speed(rented_ns)),
            ..Candidate::idle(RENTED)
        };
        let nodes: Vec<_> = (0..rack_macs).map(mini).chain([rented]).collect();

        let turn = Request { prompt: (0..tokens).collect(), ..request(Class::Interactive) };
        route(&nodes, &Request { class_reason: ClassReason::Default, ..turn })[0].node.bits() == RENTED
    };

    assert!(!is_rented_first(4, 13_000, 2_500_000));
    assert!(is_rented_first(1, 13_000, 2_500_000), "one Mac shares nothing");
    assert!(is_rented_first(4, 2000, 2_500_000), "the prompt is too short to share");
    assert!(is_rented_first(2, 13_000, 600_000), "an Ultra is quicker than two minis");
}
