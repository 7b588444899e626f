//! Where a request goes: a decision over a snapshot of the nodes that hold its model.

use std::cmp::Reverse;

use pomona_common::request::context_fit::ContextFit;
use pomona_common::{Class, NodeId, ShedLevel};

use crate::affinity::PrefixHit;
use crate::report_age::ReportAge;

/// A node that has the model loaded.
#[derive(Debug, Clone, PartialEq)]
pub struct Candidate {
    pub node: NodeId,
    pub report_age: ReportAge,
    /// Sequences waiting and running there, by the last report.
    pub queued: u32,
    /// Sequences this router has sent there and not seen end.
    pub in_flight: u32,
    /// Draining nodes get new work only where no other node can take it.
    pub draining: bool,
    /// Likewise for nodes that shed work of this class.
    pub is_shedding: bool,
    /// Index of its kind of machine in the class's fallback list.
    pub rank: usize,
    /// Whether a person sits at it.
    pub is_personal: bool,
    /// Slots for this class.
    pub slots: u32,
    /// Whether all of them are taken, or the memory that the prompt needs.
    pub full: bool,
    /// Cached prefix of the prompt, as far as known (see [`Affinity`](crate::Affinity)).
    pub warm: PrefixHit,
    /// Prefill time per prompt token, if known (see [`Prefills`](crate::Prefills)).
    pub prefill_ms: Option<f64>,
    /// Fit of the request in its usable context.
    pub context: ContextFit,
}

/// Interactive and background requests avoid nodes whose prefill takes this many times as long as on the fastest free
/// node of the same kind. One chip tier apart is about a factor of two.
const SLOW_PREFILL_FACTOR: f64 = 1.4;

/// Number of requests by which a node with a cached prefix may exceed the least loaded node of its kind. They slow a
/// request less than a new prefill would; with more, one node would serve all requests with a common system prompt. For
/// batch, a node that has the conversation may exceed it by its number of slots.
const WARM_SLACK: u32 = 2;
/// Cached tokens of its own conversation for which a batch request waits for a slot. A mini prefills that many of an 8B
/// model in 4 s; of four answers of 30 s, one ends every 8 s. In the simulated day (`sim day`, 70 %) this yields 5 %
/// more answers.
const WORTH_WAITING: u32 = 1024;
/// Longest queue in which a batch request waits for its cached prefix, at nodes of the first kind while no node is
/// idle; elsewhere the limit is the number of slots. It overtakes others in that queue (`node/sched/src/sequence.rs`),
/// and free slots elsewhere are left to them. A mini answers that many in about four minutes. Half of it costs 3 % of
/// the answers in the simulated day.
const DEEP_QUEUE: u32 = 24;

impl Candidate {
    /// Whether another target may hand over a request that it could serve itself: this node has to start at once. Only
    /// batch goes to other people's machines: what slows down one person would slow down the next.
    pub fn is_better(&self, class: Class) -> bool {
        let begins_at_once = !self.is_shedding && !self.draining && !self.full;
        begins_at_once && !self.context.is_poor() && (class == Class::Batch || !self.is_personal)
    }

    /// The cached prefix that counts for routing: none if the node sheds this class or pauses batch, or if it is full
    /// and has fewer than two slots, so that none comes free soon.
    #[must_use]
    pub fn warmth(
        known: Option<&PrefixHit>,
        class: Class,
        shed_level: ShedLevel,
        full: bool,
        slots: u32,
    ) -> PrefixHit {
        let rests = full && slots < 2;
        let counts = !shed_level.sheds(class) && shed_level < ShedLevel::Pause && !rests;
        known.filter(|_| counts).copied().unwrap_or_default()
    }

    /// The candidate for an encoding, without the reported sequences of its model. Many parts of a list end between
    /// two reports, so the node that was busier at the last one would idle until the next. `of_class` counts the
    /// reported sequences of all models.
    #[must_use]
    pub fn for_encoding(self, class: Class, of_class: u32) -> Self {
        let of_other_models = of_class.saturating_sub(self.queued);
        let full = match class {
            Class::Batch => of_other_models.max(self.in_flight) >= self.slots,
            // `in_flight` includes batch, which takes none of their slots.
            Class::Interactive | Class::Background => self.full,
        };
        Self {
            queued: 0,
            full,
            ..self
        }
    }

    fn load(&self) -> u32 {
        self.in_flight.max(self.queued)
    }

    /// Reasons to ask it last.
    fn unfit(&self) -> [bool; 4] {
        [
            self.draining,
            self.is_shedding,
            self.report_age.is_late(),
            self.context.is_poor(),
        ]
    }

    /// Part of the sort key that precedes load.
    fn misfit(&self, full: bool) -> impl Ord + use<> {
        (self.unfit(), (full, self.rank))
    }

    /// Cached prefix tokens; 0 if it is much busier than others of its kind.
    fn warm_for(&self, class: Class, candidates: &[Self]) -> u32 {
        // Few of possibly hundreds of nodes have any.
        if self.warm.tokens == 0 {
            return 0;
        }
        let slack = if self.is_worth_waiting(class) {
            self.slots.max(WARM_SLACK)
        } else {
            WARM_SLACK
        };
        let is_alike = |other: &&Self| {
            other.unfit() == self.unfit() && other.rank == self.rank && other.context.refusal().is_none()
        };
        let is_near = |other: &Self| self.load() <= other.load().saturating_add(slack);
        let is_near_all = candidates.iter().filter(is_alike).all(is_near);
        if is_near_all { self.warm.tokens } else { 0 }
    }

    fn is_worth_waiting(&self, class: Class) -> bool {
        class == Class::Batch && self.warm.own >= WORTH_WAITING
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    pub node: NodeId,
    pub reason: &'static str,
}

/// Orders the candidates that can hold a request's prompt, best first. In order of precedence: not draining, not
/// shedding this class, a recent report, room for an answer of usual length, a free slot, the class's order of machine
/// kinds, the longest cached prefix (unless the node is much busier than others of its kind), no much slower prefill
/// (except for batch), the lowest load, room for the longest answer, the id.
///
/// For batch, a full node counts as free if a slot comes free soon and it has much more of the conversation than the
/// nodes with free slots (if there are none: than those of the first kind). If a node refuses, the next one is asked.
pub fn route(candidates: &[Candidate], class: Class) -> Vec<Route> {
    let warm = |c: &Candidate| c.warm_for(class, candidates);
    // A tight context is no drawback where every node has one.
    let is_healthy = |c: &&Candidate| c.unfit()[..3] == [false; 3] && c.context.refusal().is_none();
    let all_tight = candidates.iter().filter(is_healthy).all(|c| c.context.is_poor());
    let fit = || {
        candidates
            .iter()
            .filter(is_healthy)
            .filter(|c| all_tight || !c.context.is_poor())
    };
    let of_free = fit().filter(|c| !c.full).map(warm).max();
    // Without free nodes, those that would be asked first.
    let first = fit().map(|c| c.rank).min();
    let of_first = fit().filter(|c| Some(c.rank) == first).map(warm).max();
    let elsewhere = of_free.or(of_first).unwrap_or(0);
    let is_any_idle = fit().any(|c| !c.full && c.load() == 0);
    let is_full = |c: &Candidate| {
        // Queued requests do not move to nodes that become free later.
        let is_deep = Some(c.rank) == first && !is_any_idle;
        let queue = if is_deep { c.slots.max(DEEP_QUEUE) } else { c.slots };
        let is_soon = c.load() < c.slots.saturating_add(queue);
        let saves = warm(c) >= elsewhere.saturating_add(WORTH_WAITING);
        c.full && !(c.is_worth_waiting(class) && is_soon && saves)
    };
    let fastest = |rank| {
        let free = fit().filter(|c| !c.full && c.rank == rank);
        free.filter_map(|c| c.prefill_ms).min_by(f64::total_cmp)
    };
    let is_slow = |c: &Candidate| {
        let times = c
            .prefill_ms
            .zip(fastest(c.rank))
            .map(|(takes, least)| takes / least);
        class != Class::Batch && times.is_some_and(|times| times >= SLOW_PREFILL_FACTOR)
    };
    let mut order: Vec<&Candidate> = candidates
        .iter()
        .filter(|c| c.context.refusal().is_none())
        .collect();
    let key = |c: &Candidate| {
        (
            c.misfit(is_full(c)),
            Reverse(warm(c)),
            is_slow(c),
            c.load(),
            c.context,
            c.node,
        )
    };
    order.sort_by_cached_key(|c| key(c));
    let alone = order.len() == 1;
    order
        .into_iter()
        .map(|candidate| Route {
            node: candidate.node,
            reason: match (alone, candidate.report_age.is_late()) {
                (true, _) => "the only replica",
                _ if candidate.is_shedding => "others refused, and this one sheds work",
                _ if candidate.draining => "others refused, and this one is drained",
                (false, true) => "its last report is stale",
                (false, false) if warm(candidate) > 0 => "it has the prefix cached",
                (false, false) => "least loaded replica",
            },
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn idle(id: u128) -> Candidate {
        Candidate {
            node: NodeId::from_bits(id),
            report_age: ReportAge::NOW,
            queued: 0,
            in_flight: 0,
            draining: false,
            is_shedding: false,
            rank: 0,
            is_personal: false,
            slots: 4,
            full: false,
            warm: PrefixHit::default(),
            prefill_ms: None,
            context: ContextFit::Whole,
        }
    }

    /// A prefix that only one conversation uses.
    fn own(tokens: u32) -> PrefixHit {
        PrefixHit { tokens, own: tokens }
    }

    fn order_of(class: Class, candidates: &[Candidate]) -> Vec<u128> {
        let routes = route(candidates, class).into_iter();
        routes.map(|route| route.node.bits()).collect()
    }

    fn order(candidates: &[Candidate]) -> Vec<u128> {
        order_of(Class::Interactive, candidates)
    }

    #[test]
    fn parts_of_a_list_spread_evenly_despite_stale_reports() {
        let reported_full = Candidate {
            queued: 16,
            full: true,
            ..idle(1)
        };
        let mut nodes = [reported_full, idle(2)];
        for _ in 0..16 {
            let seen = |node: Candidate| {
                let of_class = node.queued;
                node.for_encoding(Class::Batch, of_class)
            };
            let first = order_of(Class::Batch, &nodes.clone().map(seen))[0];
            nodes[first as usize - 1].in_flight += 1;
            assert!(nodes[0].in_flight.abs_diff(nodes[1].in_flight) <= 1);
        }
        let busy_with_chats = idle(1).for_encoding(Class::Batch, 4);
        assert_eq!(order_of(Class::Batch, &[busy_with_chats, idle(2)]), [2, 1]);
    }

    #[test]
    fn interactive_requests_avoid_slow_prefill() {
        let takes = |id, ms: Option<f64>, in_flight| Candidate {
            prefill_ms: ms,
            in_flight,
            ..idle(id)
        };
        let of = |class, all: &[Candidate]| order_of(class, all);
        let all = [takes(1, Some(0.75), 0), takes(2, Some(0.5), 3), takes(3, None, 4)];
        for class in [Class::Interactive, Class::Background] {
            assert_eq!(of(class, &all), [2, 3, 1], "{class}: who is not known is tried");
        }
        assert_eq!(of(Class::Batch, &all), [1, 2, 3]);
        let little = [takes(1, Some(0.69), 0), takes(2, Some(0.5), 3)];
        assert_eq!(order(&little), [1, 2]);
        // Full nodes are no yardstick.
        let full = Candidate {
            full: true,
            ..takes(2, Some(0.5), 3)
        };
        let rest = [takes(1, Some(0.75), 1), takes(3, None, 0), full];
        assert_eq!(order(&rest), [3, 1, 2]);
        // Nor are larger chips of another kind of machine.
        let rented = Candidate {
            rank: 1,
            ..takes(9, Some(0.2), 0)
        };
        assert_eq!(order(&[all.as_slice(), &[rented]].concat()), [2, 3, 1, 9]);
    }

    #[test]
    fn only_batch_migrates_to_other_laptops() {
        let personal = Candidate {
            is_personal: true,
            ..idle(1)
        };
        for class in Class::ALL {
            assert!(idle(1).is_better(class));
            assert_eq!(personal.is_better(class), class == Class::Batch, "{class}");
        }
        let unfit: [fn(&mut Candidate); 3] =
            [|c| c.full = true, |c| c.is_shedding = true, |c| c.draining = true];
        for change in unfit {
            let mut one = idle(1);
            change(&mut one);
            assert!(Class::ALL.iter().all(|class| !one.is_better(*class)), "{one:?}");
        }
    }

    #[test]
    fn only_batch_queues_for_its_cached_prefix() {
        let at = |id, warm, full, in_flight| Candidate {
            warm: own(warm),
            full,
            in_flight,
            ..idle(id)
        };
        let of = |class, warm: [u32; 2], in_flight| {
            order_of(
                class,
                &[at(1, warm[0], false, 3), at(2, warm[1], true, in_flight)],
            )
        };
        let batch = Class::Batch;
        assert_eq!(of(batch, [0, 1024], 4), [2, 1]);
        assert_eq!(of(batch, [0, 1023], 4), [1, 2], "little");
        let little_more = of(batch, [512, 1500], 4);
        assert_eq!(little_more, [1, 2], "little more than a free one has");
        assert_eq!(of(batch, [512, 9000], 7), [2, 1]);
        assert_eq!(of(batch, [512, 9000], 8), [1, 2], "too much busier");
        let waiting = |in_flight| {
            let behind_rack = Candidate {
                rank: 1,
                ..at(2, 9000, true, in_flight)
            };
            order_of(batch, &[at(1, 0, true, 20), behind_rack])
        };
        assert_eq!(waiting(7), [2, 1]);
        assert_eq!(waiting(8), [1, 2], "as many wait there as it has slots");
        for class in [Class::Interactive, Class::Background] {
            assert_eq!(of(class, [0, 9000], 4), [1, 2]);
        }
        // If all are full, it waits where its prefix is, or else in the order of machine kinds.
        let laptop = |warm| Candidate {
            rank: 1,
            ..at(1, warm, true, 4)
        };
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
            let mini = |id, (in_flight, warm)| Candidate {
                warm,
                in_flight,
                full: in_flight >= 4,
                ..idle(id)
            };
            let laptop = Candidate {
                rank: 1,
                in_flight: laptop,
                ..idle(3)
            };
            let nodes = [mini(1, minis[0]), mini(2, minis[1]), laptop];
            order_of(Class::Batch, &nodes)
        };
        let (its, none) = (own(9000), PrefixHit::default());
        assert_eq!(of([(25, its), (22, none)], 2), [1, 3, 2]);
        assert_eq!(of([(28, its), (27, none)], 2), [3, 1, 2], "too many wait there");
        assert_eq!(
            of([(25, its), (20, none)], 2),
            [3, 2, 1],
            "much busier than the other one"
        );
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
            report_age: ReportAge {
                age_ms,
                ..ReportAge::NOW
            },
            queued,
            in_flight,
            draining: id == 5,
            is_shedding: id == 6,
            rank: if id == 7 || id == 8 { 1 } else { 0 },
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
            warm: own(if matches!(node.node.bits(), 2 | 5..=9) {
                900
            } else {
                0
            }),
            ..node
        });
        assert_eq!(order(&warm), [4, 3, 1, 7, 9, 8, 2, 6, 5]);
    }

    #[test]
    fn prefix_affinity_holds_unless_the_node_is_much_busier() {
        let at = |id, warm, in_flight| Candidate {
            warm: own(warm),
            in_flight,
            ..idle(id)
        };
        assert_eq!(order(&[at(1, 0, 0), at(2, 64, 0), at(3, 512, 2)]), [3, 2, 1]);
        assert_eq!(order(&[at(1, 0, 0), at(2, 64, 0), at(3, 512, 3)]), [2, 1, 3]);
        // Load is compared with nodes that would be asked as soon, not with draining ones.
        let drained = Candidate {
            draining: true,
            ..at(1, 0, 0)
        };
        assert_eq!(order(&[drained, at(2, 0, 5), at(3, 512, 7)]), [3, 2, 1]);
    }

    #[test]
    fn small_contexts_are_skipped_and_output_headroom_is_preferred() {
        let at = |id, context, in_flight| Candidate {
            context,
            in_flight,
            ..idle(id)
        };
        let exceeded = ContextFit::Exceeded {
            tokens: 9,
            context: 8,
        };
        let (whole, partial, tight) = (ContextFit::Whole, ContextFit::Partial, ContextFit::Tight);
        assert_eq!(order(&[at(1, exceeded, 0), at(2, tight, 3)]), [2]);
        assert_eq!(order(&[at(1, partial, 0), at(2, whole, 0)]), [2, 1]);
        assert_eq!(order(&[at(1, partial, 0), at(2, whole, 1)]), [1, 2]);
        let outgrown = Candidate {
            warm: own(9000),
            ..at(1, tight, 0)
        };
        assert!(!outgrown.is_better(Class::Batch));
        assert_eq!(order(&[outgrown.clone(), at(2, partial, 3)]), [2, 1]);
        assert_eq!(order(&[at(0, tight, 0), outgrown]), [1, 0]);
    }
}
