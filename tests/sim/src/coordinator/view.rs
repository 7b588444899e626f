//! Targets of a coordinator's answers.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use pomona_common::machine::capacity::ContextFit;
use pomona_common::{NodeId, Request, Seek, ShedLevel};
use pomona_routing::{Candidate, PrefixHashes, PrefixHit, route};

use super::{Connected, Coordinator, report_age};
use crate::answers::Targets;
use crate::policy::Seen;

/// Grant timeout of a node, in milliseconds.
const GRANT_TIMEOUT_MS: u64 = 5_000;
/// Input for routing answers.
pub(super) struct View<'a> {
    pub(super) coordinator: &'a Coordinator,
    pub(super) in_flight: RefCell<Vec<NodeId>>,
    pub(super) now: u64,
    pub(super) now_s: u64,
}

impl View<'_> {
    /// Prefix hits at the nodes.
    fn warm(&self, request: &Request) -> BTreeMap<NodeId, PrefixHit> {
        let now = Duration::from_millis(self.now);
        self.coordinator.affinity.warm(&PrefixHashes::of(request), now)
    }

    /// As `coordinator/src/dispatch.rs` has them.
    fn candidates(&self, request: &Request) -> Vec<Candidate> {
        let Coordinator {
            machine,
            state,
            prefills,
            ..
        } = self.coordinator;
        let awake = machine.awake(self.now);
        let list = state.fallback(request.class);
        let warm = self.warm(request);
        let of_node = |(id, connected): (&NodeId, &Connected)| {
            let (at, report) = connected.report.as_ref()?;
            let engine = report.engine.as_ref()?;
            let loaded = engine.models.get(&request.model)?;
            let of_class = engine.classes.get(&request.class);
            let of_class = of_class.map_or(0, |class| class.running + class.waiting);
            let shed_level = state.shedding(*id).shed_level;
            let slots = engine.knobs.class(request.class).max_slots;
            Some(Candidate {
                node: *id,
                report_age: report_age(awake - at),
                queued: loaded.running + loaded.waiting,
                in_flight: self.in_flight.borrow().iter().filter(|at| *at == id).count() as u32,
                draining: state.availability(*id, self.now_s).is_draining()
                    || state.gates.relocates(*id, &request.model, self.now_s),
                is_shedding: shed_level.sheds(request.class),
                rank: state.rank(&list, (&request.model, &request.pools), *id)?,
                is_personal: state.is_personal(*id),
                slots,
                full: of_class >= slots,
                warm: Candidate::warmth(warm.get(id), request.class, shed_level, of_class >= slots, slots),
                prefill_ms: prefills.ms_per_token(&request.model, *id, Duration::from_millis(self.now)),
                // Simulated nodes report no capacity: their engines refuse by themselves.
                context: ContextFit::of(request, None),
            })
        };
        self.coordinator.sessions.iter().filter_map(of_node).collect()
    }
}

impl View<'_> {
    /// Input for other routers: nodes with the model, their prefix hits and their users' activity.
    fn seen(&self, request: &Request) -> Vec<Seen> {
        let warm = self.warm(request);
        let of_node = |(id, connected): (&NodeId, &Connected)| {
            let (_, report) = connected.report.as_ref()?;
            let has = report.engine.as_ref()?.models.contains_key(&request.model);
            let activity = report.machine.conditions.activity;
            has.then(|| Seen {
                node: *id,
                calls: activity.capture.value() == Some(true),
                builds: activity.indexing.value() == Some(true),
                warm: warm.get(id).map_or(0, |warm| warm.tokens),
            })
        };
        self.coordinator.sessions.iter().filter_map(of_node).collect()
    }
}

impl Targets<NodeId> for View<'_> {
    fn order(&self, request: &Request, avoid: &[NodeId]) -> Vec<(NodeId, Seek)> {
        if let Some(router) = &self.coordinator.router {
            let order = router.order(request, &self.seen(request)).into_iter();
            return order.map(|node| (node, Seek::Any)).collect();
        }
        let mut candidates = self.candidates(request);
        if request.seek == Seek::Better {
            candidates.retain(|one| one.is_better(request.class));
        }
        let (others, fresh): (Vec<_>, Vec<_>) = candidates
            .into_iter()
            .partition(|candidate| avoid.contains(&candidate.node));
        let class = request.class;
        let order = route(&fresh, class).into_iter().chain(route(&others, class));
        // The machines are chosen here.
        order.map(|route| (route.node, Seek::Any)).collect()
    }

    fn shed_level(&self, place: NodeId) -> ShedLevel {
        self.coordinator.state.shedding(place).shed_level
    }

    fn better(&self, request: &Request, than: NodeId) -> Option<NodeId> {
        let mut others = self.candidates(request);
        others.retain(|one| one.node != than && one.is_better(request.class));
        route(&others, request.class).first().map(|route| route.node)
    }

    fn chosen(&self, place: NodeId) {
        self.in_flight.borrow_mut().push(place);
    }

    fn grant(&self, _seek: Seek) -> u64 {
        GRANT_TIMEOUT_MS
    }
}
