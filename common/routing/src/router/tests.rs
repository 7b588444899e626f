use pomona_common::ShedLevel;
use pomona_common::request::context_fit::ContextFit;

use super::*;
use crate::{Drawback, PrefixHit, ReportAge};

fn idle(id: u128) -> Candidate {
    Candidate::idle(id)
}

/// A prefix that only one conversation uses.
fn own(tokens: u32) -> PrefixHit {
    PrefixHit { tokens, own: tokens }
}

fn order_of(class: Class, candidates: &[Candidate]) -> Vec<u128> {
    let request = Request { class, ..Request::new("org/a".parse().unwrap()) };
    let routes = route(candidates, &request).into_iter();
    routes.map(|route| route.node.bits()).collect()
}

fn order(candidates: &[Candidate]) -> Vec<u128> {
    order_of(Class::Interactive, candidates)
}

#[test]
fn parts_of_a_list_spread_evenly_despite_stale_reports() {
    let reported_full = Candidate { queued: 16, full: true, ..idle(1) };
    let mut nodes = [reported_full, idle(2)];
    for _ in 0..16 {
        let seen = |node: Candidate| node.for_encoding(Class::Batch, 0);
        let first = order_of(Class::Batch, &nodes.clone().map(seen))[0];
        nodes[first as usize - 1].in_flight += 1;
        assert!(nodes[0].in_flight.abs_diff(nodes[1].in_flight) <= 1);
    }
    let busy_with_chats = idle(1).for_encoding(Class::Batch, 4);
    assert_eq!(order_of(Class::Batch, &[busy_with_chats, idle(2)]), [2, 1]);
}

#[test]
fn only_batch_migrates_to_other_laptops() {
    let personal = Candidate { is_personal: true, ..idle(1) };
    for class in Class::ALL {
        assert!(idle(1).is_better(class));
        assert_eq!(personal.is_better(class), class == Class::Batch, "{class}");
    }
    let unfit: [fn(&mut Candidate); 3] = [
        |c| c.full = true,
        |c| c.drawbacks = Drawback::Shedding.into(),
        |c| c.drawbacks = Drawback::Draining.into(),
    ];
    for change in unfit {
        let mut one = idle(1);
        change(&mut one);
        assert!(Class::ALL.iter().all(|class| !one.is_better(*class)), "{one:?}");
    }
}

#[test]
fn only_batch_queues_for_its_cached_prefix() {
    let at = |id, warm, full, in_flight| Candidate { warm: own(warm), full, in_flight, ..idle(id) };
    let of = |class, warm: [u32; 2], in_flight| {
        order_of(class, &[at(1, warm[0], false, 3), at(2, warm[1], true, in_flight)])
    };
    let batch = Class::Batch;
    assert_eq!(of(batch, [0, 1024], 4), [2, 1]);
    assert_eq!(of(batch, [0, 1023], 4), [1, 2], "little");
    let little_more = of(batch, [512, 1500], 4);
    assert_eq!(little_more, [1, 2], "little more than a free one has");
    assert_eq!(of(batch, [512, 9000], 7), [2, 1]);
    assert_eq!(of(batch, [512, 9000], 8), [1, 2], "too much busier");
    let waiting = |in_flight| {
        let behind_rack = Candidate { rank: 1, is_personal: true, ..at(2, 9000, true, in_flight) };
        order_of(batch, &[at(1, 0, true, 20), behind_rack])
    };
    assert_eq!(waiting(7), [2, 1]);
    assert_eq!(waiting(8), [1, 2], "as many wait there as it has slots");
    for class in [Class::Interactive, Class::Background] {
        assert_eq!(of(class, [0, 9000], 4), [1, 2]);
    }
    // If all are full, it waits where its prefix is, or else in the order of machine kinds.
    let laptop = |warm| Candidate { rank: 1, is_personal: true, ..at(1, warm, true, 4) };
    assert_eq!(order_of(batch, &[laptop(9000), at(2, 0, true, 4)]), [1, 2]);
    assert_eq!(order_of(batch, &[laptop(1000), at(2, 0, true, 4)]), [2, 1]);
    assert_eq!(order_of(batch, &[laptop(9000), at(2, 1024, true, 4)]), [1, 2]);
    assert_eq!(order_of(batch, &[laptop(9000), at(2, 8000, true, 4)]), [2, 1]);
    // A resting node has no slot soon.
    let known = own(7);
    let warmth = |class, shed_level, full, slots| {
        Candidate::warmth(Some(&known), class, shed_level, full, slots).tokens
    };
    let of_one = [
        warmth(batch, ShedLevel::Normal, true, 1),
        warmth(batch, ShedLevel::Hold, false, 4),
        warmth(Class::Interactive, ShedLevel::Pause, false, 4),
        warmth(Class::Interactive, ShedLevel::Hold, false, 4),
        warmth(batch, ShedLevel::Normal, true, 4),
        warmth(batch, ShedLevel::Normal, false, 1),
    ];
    assert_eq!(of_one, [0, 0, 0, 7, 7, 7]);
}

/// While the minis are full and the laptops busy, free slots of laptops are left to others.
#[test]
fn batch_tolerates_a_longer_rack_queue_for_a_prefix_hit() {
    let of = |minis: [(u32, PrefixHit); 2], laptop: u32| {
        let mini = |id, (in_flight, warm)| Candidate { warm, in_flight, full: in_flight >= 4, ..idle(id) };
        let laptop = Candidate { rank: 1, is_personal: true, in_flight: laptop, ..idle(3) };
        let nodes = [mini(1, minis[0]), mini(2, minis[1]), laptop];
        order_of(Class::Batch, &nodes)
    };
    let (its, none) = (own(9000), PrefixHit::default());
    assert_eq!(of([(25, its), (22, none)], 2), [1, 3, 2]);
    assert_eq!(of([(28, its), (27, none)], 2), [3, 1, 2], "too many wait there");
    assert_eq!(of([(25, its), (20, none)], 2), [3, 2, 1], "much busier than the other one");
    assert_eq!(of([(5, its), (0, none)], 2), [2, 3, 1], "that is free");
    // If a laptop is idle, it waits only in a short queue.
    assert_eq!(of([(7, its), (5, none)], 0), [1, 3, 2]);
    assert_eq!(of([(8, its), (5, none)], 0), [3, 1, 2]);
    // A prefix that many prompts share is not worth waiting for, nor overloading a node.
    let template = PrefixHit { tokens: 9000, own: 0 };
    assert_eq!(of([(5, template), (5, none)], 2), [3, 1, 2]);
    assert_eq!(of([(2, template), (0, none)], 2), [1, 2, 3]);
    assert_eq!(of([(3, template), (0, none)], 2), [2, 1, 3]);
    assert_eq!(of([(3, its), (0, none)], 2), [1, 2, 3]);
}

#[test]
fn fresh_and_idle_nodes_come_first() {
    let node = |id, age_ms, queued, in_flight| Candidate {
        drawbacks: [
            ReportAge { age_ms, ..ReportAge::NOW }.is_late().then_some(Drawback::Late),
            (id == 5).then_some(Drawback::Draining),
            (id == 6).then_some(Drawback::Shedding),
        ]
        .into_iter()
        .flatten()
        .collect(),
        queued,
        in_flight,
        rank: if id == 7 || id == 8 { 1 } else { 0 },
        is_personal: id == 7 || id == 8,
        full: id == 8 || id == 9,
        ..idle(id)
    };
    let nodes = [
        node(1, 100, 5, 0),
        node(2, 9000, 0, 0),
        node(3, 100, 0, 2),
        node(4, 100, 1, 0),
        node(5, 0, 0, 0),
        node(6, 0, 0, 0),
        node(7, 0, 0, 0),
        node(8, 0, 0, 0),
        node(9, 0, 8, 0),
    ];
    assert_eq!(order(&nodes), [4, 3, 1, 7, 9, 8, 2, 6, 5]);
    // A cached prefix outweighs none of that.
    let warm = nodes.map(|node| Candidate {
        warm: own(if matches!(node.node.bits(), 2 | 5..=9) { 900 } else { 0 }),
        ..node
    });
    assert_eq!(order(&warm), [4, 3, 1, 7, 9, 8, 2, 6, 5]);
}

#[test]
fn prefix_affinity_holds_unless_the_node_is_much_busier() {
    let at = |id, warm, in_flight| Candidate { warm: own(warm), in_flight, ..idle(id) };
    assert_eq!(order(&[at(1, 0, 0), at(2, 64, 0), at(3, 512, 2)]), [3, 2, 1]);
    assert_eq!(order(&[at(1, 0, 0), at(2, 64, 0), at(3, 512, 3)]), [2, 1, 3]);
    // Load is compared with nodes that would be asked as soon, not with draining ones.
    let drained = Candidate { drawbacks: Drawback::Draining.into(), ..at(1, 0, 0) };
    assert_eq!(order(&[drained, at(2, 0, 5), at(3, 512, 7)]), [3, 2, 1]);
}

#[test]
fn small_contexts_are_skipped_and_output_headroom_is_preferred() {
    let at = |id, context, in_flight| Candidate { context, in_flight, ..idle(id) };
    let exceeded = ContextFit::Exceeded { tokens: 9, context: 8 };
    let (whole, partial, tight) = (ContextFit::Whole, ContextFit::Partial, ContextFit::Tight);
    assert_eq!(order(&[at(1, exceeded, 0), at(2, tight, 3)]), [2]);
    assert_eq!(order(&[at(1, partial, 0), at(2, whole, 0)]), [2, 1]);
    assert_eq!(order(&[at(1, partial, 0), at(2, whole, 1)]), [1, 2]);
    let outgrown = Candidate { warm: own(9000), ..at(1, tight, 0) };
    assert!(!outgrown.is_better(Class::Batch));
    assert_eq!(order(&[outgrown.clone(), at(2, partial, 3)]), [2, 1]);
    assert_eq!(order(&[at(0, tight, 0), outgrown]), [1, 0]);
}
