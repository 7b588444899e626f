//! A node as the router sees it.

use pomona_common::machine::speed::ModelSpeed;
use pomona_common::request::context_fit::ContextFit;
use pomona_common::{Class, Line, NodeId, ShedLevel};

use crate::affinity::PrefixHit;
use crate::fitness::Drawbacks;

/// Age of a node's last report.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReportAge {
    pub age_ms: u64,
    /// The kind of connection, which decides what is late.
    pub line: Line,
}

impl ReportAge {
    /// A report that has just arrived.
    pub const NOW: ReportAge = ReportAge { age_ms: 0, line: Line::Lan };

    /// Whether the node is suspected. It gets no new work while other nodes are available.
    pub fn is_late(self) -> bool {
        self.age_ms > self.line.late().as_millis() as u64
    }
}

/// A node's place among its kind for one request, in the order of preference.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// The request is to show whether the node has recovered, so the node comes first among its kind.
    OnTrial,
    Well,
    /// Last among its kind.
    Slow,
}

/// A node that has the model loaded.
#[derive(Debug, Clone, PartialEq)]
pub struct Candidate {
    pub node: NodeId,
    pub line: Line,
    /// The drawbacks for which it is asked last.
    pub drawbacks: Drawbacks,
    pub health: Health,
    /// Sequences waiting and running there: the reported ones, corrected by this router's own since then.
    pub queued: u32,
    /// Sequences this router has sent there and not seen end.
    pub in_flight: u32,
    /// Sequences of all models that would share its device with the request. Batch yields to other classes.
    pub rivals: u32,
    /// The factor by which people's answers slow batch work there.
    pub slowdown: u32,
    /// Index of its kind of machine in the class's fallback list.
    pub rank: usize,
    /// Whether the node is rented, and the list names rented Macs directly after the rack.
    pub follows_rack: bool,
    /// Whether a person sits at it.
    pub is_personal: bool,
    /// Slots for this class, without the overflow slots of unmarked requests.
    pub slots: u32,
    /// Whether all of them are taken, or the memory that the prompt needs.
    pub full: bool,
    /// Whether the node is full, though its last report leaves a slot free, if only an overflow slot.
    pub has_just_filled: bool,
    /// Cached prefix of the prompt, as far as known (see [`Affinity`](crate::Affinity)).
    pub warm: PrefixHit,
    /// `None` if it reports none for the model, as for an adopted server.
    pub speed: Option<ModelSpeed>,
    /// Fit of the request in its usable context.
    pub context: ContextFit,
}

/// Number of requests by which a node with a cached prefix may exceed the least loaded node of its kind. They slow a
/// request less than a new prefill would; with more, one node would serve all requests with a common system prompt. For
/// batch, a node that has the conversation may exceed it by its number of slots.
const WARM_SLACK: u32 = 2;
/// Cached tokens of its own conversation for which a batch request waits for a slot. A mini prefills that many of an 8B
/// model in 4 s; of four answers of 30 s, one ends every 8 s. In the simulated day (`sim day`, 70 %) this yields 5 %
/// more answers.
pub(crate) const WORTH_WAITING: u32 = 1024;

impl Candidate {
    /// Whether another target may hand over a request that it could serve itself: this node has to start at once. Only
    /// batch goes to other people's machines: what slows down one person would slow down the next.
    pub fn is_better(&self, class: Class) -> bool {
        self.begins_at_once() && (class == Class::Batch || !self.is_personal)
    }

    pub fn begins_at_once(&self) -> bool {
        self.drawbacks.is_empty() && !self.full && self.health == Health::Well && !self.context.is_poor()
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
    /// two reports, so the node that was busier at the last one would idle until the next. `of_other_models` counts
    /// the other reported sequences of its class.
    #[must_use]
    pub fn for_encoding(self, class: Class, of_other_models: u32) -> Self {
        let encoding = Self { queued: 0, rivals: self.rivals.min(self.in_flight), ..self };
        match class {
            Class::Batch => {
                let full = of_other_models.max(self.in_flight) >= self.slots;
                Self { full, has_just_filled: false, ..encoding }
            }
            // `in_flight` includes batch, which takes none of their slots.
            Class::Interactive | Class::Background => encoding,
        }
    }

    pub(crate) fn load(&self) -> u32 {
        self.in_flight.max(self.queued)
    }

    /// The load of a node without people on which a batch request would be as slow.
    pub(crate) fn weighted_load(&self) -> u32 {
        self.load().saturating_add(1).saturating_mul(self.slowdown).saturating_sub(1)
    }

    pub(crate) fn has_people(&self) -> bool {
        self.slowdown > 1
    }

    /// Whether batch work takes the free slots of nodes without people first. Even beside many lines, it is quicker there.
    pub(crate) fn is_last_for_batch(&self) -> bool {
        self.has_people() && !self.full && !self.is_worth_waiting(Class::Batch)
    }

    /// Reasons to ask it last.
    pub(crate) fn unfit(&self) -> (Drawbacks, bool) {
        (self.drawbacks, self.context.is_poor())
    }

    /// Whether nothing but its load or a tight context speaks against the node.
    pub(crate) fn is_healthy(&self) -> bool {
        self.drawbacks.is_empty() && self.context.refusal().is_none()
    }

    /// Part of the sort key that precedes load.
    pub(crate) fn misfit(&self, full: bool) -> impl Ord + use<> {
        (self.unfit(), (full, self.rank, self.health))
    }

    /// Cached prefix tokens; 0 if it is much busier than others of its kind.
    pub(crate) fn warm_for(&self, class: Class, candidates: &[Self]) -> u32 {
        // Few of possibly hundreds of nodes have any.
        if self.warm.tokens == 0 {
            return 0;
        }
        let slack = if self.is_worth_waiting(class) { self.slots.max(WARM_SLACK) } else { WARM_SLACK };
        let is_alike = |other: &&Self| {
            let is_same_kind = other.rank == self.rank && other.follows_rack == self.follows_rack;
            let is_passed_over =
                class == Class::Batch && other.is_last_for_batch() && !self.is_last_for_batch();
            (other.unfit(), other.health) == (self.unfit(), self.health)
                && is_same_kind
                && !is_passed_over
                && other.context.refusal().is_none()
        };
        let is_near = |other: &Self| match class {
            Class::Batch => {
                let slack = slack.saturating_mul(self.slowdown.min(other.slowdown));
                self.weighted_load() <= other.weighted_load().saturating_add(slack)
            }
            Class::Interactive | Class::Background => self.load() <= other.load().saturating_add(slack),
        };
        let is_near_all = candidates.iter().filter(is_alike).all(is_near);
        if is_near_all { self.warm.tokens } else { 0 }
    }

    pub(crate) fn is_worth_waiting(&self, class: Class) -> bool {
        class == Class::Batch && self.warm.own >= WORTH_WAITING
    }
}

#[cfg(test)]
impl Candidate {
    pub(crate) fn idle(id: u128) -> Self {
        Self {
            node: NodeId::from_bits(id),
            line: Line::Lan,
            drawbacks: Drawbacks::NONE,
            health: Health::Well,
            queued: 0,
            in_flight: 0,
            rivals: 0,
            slowdown: 1,
            rank: 0,
            follows_rack: false,
            is_personal: false,
            slots: 4,
            full: false,
            has_just_filled: false,
            warm: PrefixHit::default(),
            speed: None,
            context: ContextFit::Whole,
        }
    }
}
