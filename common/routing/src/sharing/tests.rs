use std::sync::Arc;

use pomona_common::machine::speed::ModelSpeed;
use pomona_common::{EncoderInput, Encoding, Task};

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
