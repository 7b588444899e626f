use pomona_common::machine::speed::ModelSpeed;
use pomona_common::{Class, Request};
use proptest::prelude::*;

use crate::{Candidate, PrefixHit, route};

/// Milliseconds for a prompt token and for a token of an answer, at any context.
fn chip(id: u128, prefill_ms: u64, decode_ms: u64) -> Candidate {
    let speed = ModelSpeed {
        prefill_ns_per_token: Some(prefill_ms * 1_000_000),
        context_unit: u32::MAX,
        decode_ns_per_token: Some(decode_ms * 1_000_000),
        staging: None,
    };
    Candidate { speed: Some(speed), ..Candidate::idle(id) }
}

fn learning(id: u128) -> Candidate {
    Candidate { speed: Some(ModelSpeed::default()), ..Candidate::idle(id) }
}

fn running(rivals: u32, node: Candidate) -> Candidate {
    Candidate { rivals, in_flight: rivals, ..node }
}

fn holding(tokens: u32, own: u32, node: Candidate) -> Candidate {
    Candidate { warm: PrefixHit { tokens, own }, ..node }
}

fn request(conversation: u64, tokens: u32, max_tokens: u32) -> Request {
    Request {
        cache_salt: conversation,
        prompt: (0..tokens).collect(),
        max_tokens,
        ..Request::new("org/a".parse().unwrap())
    }
}

/// How many of 100 conversations go to node 1.
fn share(nodes: &[Candidate], tokens: u32, max_tokens: u32) -> usize {
    let first = |conversation| route(nodes, &request(conversation, tokens, max_tokens))[0].node;
    (0..100).filter(|conversation| first(*conversation).bits() == 1).count()
}

#[track_caller]
fn assert_shared(share: usize) {
    assert!((30..=70).contains(&share), "{share} of 100");
}

#[test]
fn the_faster_idle_node_wins_in_both_orders_of_ids() {
    assert_eq!(share(&[chip(1, 1, 10), chip(2, 1, 80)], 20, 50), 100);
    assert_eq!(share(&[chip(1, 1, 80), chip(2, 1, 10)], 20, 50), 0);
}

#[test]
fn the_request_decides_whether_prefill_or_decoding_counts() {
    let nodes = [chip(1, 1, 40), chip(2, 4, 20)];
    assert_eq!(share(&nodes, 13_000, 32_000), 100);
    assert_eq!(share(&nodes, 100, 32_000), 0);
}

#[test]
fn times_within_a_quarter_are_equal() {
    assert_shared(share(&[chip(1, 0, 49), chip(2, 0, 40)], 20, 50));
    assert_eq!(share(&[chip(1, 0, 51), chip(2, 0, 40)], 20, 50), 0);
}

#[test]
fn a_fast_node_takes_requests_until_it_is_no_sooner() {
    let share = |rivals| share(&[running(rivals, chip(1, 0, 10)), chip(2, 0, 35)], 20, 50);
    assert_eq!([0, 1, 2, 3].map(share), [100, 100, 0, 0]);
}

#[test]
fn batch_ignores_speeds_and_other_kinds_are_no_yardstick() {
    let batch = Request { class: Class::Batch, ..request(0, 20, 50) };
    assert_eq!(route(&[chip(1, 9, 80), chip(2, 1, 10)], &batch)[0].node.bits(), 1);
    let rented = Candidate { rank: 1, ..chip(2, 1, 10) };
    assert_eq!(share(&[chip(1, 9, 80), rented], 20, 50), 100);
}

#[test]
fn a_conversation_leaves_its_cache_only_to_save_a_quarter_and_two_seconds() {
    let stays = |tokens, max_tokens| {
        let nodes = [holding(tokens, tokens, chip(1, 2, 40)), chip(2, 1, 10)];
        share(&nodes, tokens, max_tokens)
    };
    // 20 s at home; elsewhere 5 s and the prefill.
    assert_eq!([9000, 11_000, 100_000].map(|tokens| stays(tokens, 500)), [0, 100, 100]);
    // 30 ms saved for each token, less 128 ms of prefill.
    assert_eq!([64, 80].map(|max_tokens| stays(128, max_tokens)), [100, 0]);
}

#[test]
fn a_long_conversation_stays_on_a_busy_node_but_a_system_prompt_does_not_pile_up() {
    let stays = |own| {
        let home = running(3, holding(100_000, own, chip(1, 8, 50)));
        share(&[home, chip(2, 8, 50)], 100_100, 500)
    };
    assert_eq!([87_000, 0].map(stays), [100, 0]);
}

#[test]
fn a_prefix_is_kept_while_no_prefill_is_measured() {
    let decoding = |id, decode_ms| {
        let mut node = chip(id, 0, decode_ms);
        node.speed.as_mut().unwrap().prefill_ns_per_token = None;
        node
    };
    let nodes = [holding(9000, 9000, decoding(1, 80)), decoding(2, 10)];
    assert_eq!(share(&nodes, 9100, 500), 100);
}

#[test]
fn a_node_that_reports_no_speed_gets_a_share_whatever_its_id() {
    let silent = Candidate::idle;
    for nodes in [
        vec![silent(1), chip(2, 1, 10)],
        vec![chip(1, 1, 10), silent(2)],
        vec![silent(1), silent(2)],
        vec![silent(1), chip(2, 1, 10), chip(3, 8, 80)],
        // Nor does a system prompt decide for good.
        vec![holding(512, 0, silent(1)), chip(2, 1, 10)],
        vec![silent(1), holding(512, 0, chip(2, 1, 10))],
    ] {
        assert_shared(share(&nodes, 600, 50));
    }
    let with_agents = |own| share(&[holding(13_000, own, silent(1)), chip(2, 1, 10)], 14_000, 50);
    assert_shared(with_agents(0));
    assert_eq!(with_agents(2000), 100, "it keeps its conversations");
}

#[test]
fn an_unmeasured_node_is_tried_with_a_cheap_request() {
    let beside = |own| [learning(1), holding(512, own, chip(2, 1, 80))];
    assert_eq!(share(&beside(0), 600, 50), 100);
    assert_eq!(share(&beside(512), 600, 50), 0, "a conversation");
    assert_eq!(share(&beside(0), 600, 1), 0, "nothing to measure");
    assert_eq!(share(&[running(1, learning(1)), chip(2, 1, 80)], 600, 50), 0);
    // A long prompt follows its rendezvous order, where its KV may be.
    assert_shared(share(&[learning(1), chip(2, 1, 80)], 2000, 50));
}

proptest! {
    #[test]
    fn every_node_is_listed_once_whatever_the_order_of_the_snapshot(
        figures in prop::collection::vec((0..3_u8, 0..9_u64, 0..99_u64, 0..4_u32, 0..3_u32), 1..6),
        tokens in 1..3000_u32,
    ) {
        let mut nodes = Vec::new();
        for (id, (kind, prefill_ms, decode_ms, rivals, thirds)) in (0..).zip(figures) {
            let node = match kind {
                0 => Candidate::idle(id),
                1 => learning(id),
                _ => chip(id, prefill_ms, decode_ms),
            };
            let cached = tokens / 3 * thirds;
            nodes.push(running(rivals, holding(cached, cached / 2, node)));
        }
        let request = request(0, tokens, 200);
        let routes = route(&nodes, &request);
        prop_assert_eq!(routes.len(), nodes.len());
        nodes.reverse();
        prop_assert_eq!(route(&nodes, &request), routes);
    }
}
