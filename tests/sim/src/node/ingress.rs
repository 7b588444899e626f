//! Targets of a node's own endpoint.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pomona_common::protocol::illness::Illness;
use pomona_common::{Fallback, ModelName, NodeId, Request, Seek, ShedLevel};
use pomona_node_decide::ingress::under_illness;
use pomona_node_decide::{Attempt, IngressTarget, LocalModel, Reachable, attempts};

use super::offload::Offload;
use crate::answers::Targets;

/// Grant timeout in milliseconds: enough for a coordinator to ask three nodes. The local engine grants at once.
const GRANT_TIMEOUT_MS: u64 = 16_000;

/// Grant timeout for [`Seek::Better`].
const MIGRATION_GRANT_TIMEOUT_MS: u64 = 300;

/// Input for its routing.
pub(super) struct View<'a> {
    pub(super) id: NodeId,
    pub(super) now: Duration,
    pub(super) offload: Option<&'a Offload>,
    pub(super) shed_level: ShedLevel,
    pub(super) illness: Option<Illness>,
    pub(super) loaded: BTreeSet<ModelName>,
    pub(super) expected: BTreeSet<ModelName>,
    pub(super) reachable: Vec<u64>,
    /// Whether the new request would be late here.
    pub(super) is_late: bool,
    /// Whether the offload rules send the new request elsewhere first.
    pub(super) is_busy: bool,
    /// Answers granted here that will be late.
    pub(super) late: BTreeSet<u64>,
    /// Running answers that should move.
    pub(super) leavers: BTreeSet<u64>,
    /// Longest times elsewhere, for the answers that have one.
    pub(super) bounds: BTreeMap<u64, Duration>,
}

impl View<'_> {
    fn places(&self, request: &Request, avoid: &[IngressTarget]) -> Vec<Attempt> {
        let list = Fallback::of(request.class);
        let cached = || self.offload.map_or(0, |offload| offload.tokens_at(request, self.id, self.now));
        let ill = self.illness.and_then(|illness| under_illness(illness, &list, cached()));

        let here = match &request.model {
            model if self.loaded.contains(model) && self.is_busy => LocalModel::Busy,
            model if self.loaded.contains(model) && self.is_late => LocalModel::Late,
            model if self.loaded.contains(model) => LocalModel::Loaded,
            model if self.expected.contains(model) => LocalModel::Expected,
            _ => LocalModel::Absent,
        };
        let here = ill.filter(|_| self.loaded.contains(&request.model)).unwrap_or(here);
        let reachable: Vec<Reachable> =
            self.reachable.iter().map(|number| Reachable { number: *number, rtt_us: 0 }).collect();
        attempts(request.class, here, self.shed_level, &list, &reachable, avoid)
    }
}

impl Targets<IngressTarget> for View<'_> {
    fn order(&self, request: &Request, avoid: &[IngressTarget]) -> Vec<(IngressTarget, Seek)> {
        let asks = self.places(request, avoid).into_iter();
        asks.map(|ask| (ask.target, ask.seek)).collect()
    }

    fn shed_level(&self, place: IngressTarget) -> ShedLevel {
        match place {
            IngressTarget::Here => self.shed_level,
            // It moves its answers itself.
            IngressTarget::Coordinator(_) => ShedLevel::Normal,
        }
    }

    fn comes_late(&self, number: u64) -> bool {
        self.late.contains(&number)
    }

    fn offloads(&self, place: IngressTarget, number: u64) -> bool {
        place == IngressTarget::Here && self.leavers.contains(&number)
    }

    fn silence(&self, place: IngressTarget) -> Option<(NodeId, Duration)> {
        let illness = self.illness.filter(|_| place == IngressTarget::Here)?;
        Some((self.id, illness.kill_in()?))
    }

    fn prepare(&self, request: &Request, place: IngressTarget, avoid: &[IngressTarget]) -> Request {
        let mut sent = request.clone();
        sent.hints.was_tried_at_ingress =
            place != IngressTarget::Here && avoid.contains(&IngressTarget::Here);
        let Some(offload) = self.offload else {
            return sent;
        };
        let target = (place == IngressTarget::Here).then_some(self.id);
        let source = offload.kv_source(request, target, self.now);
        sent.hints.kv_source = source;
        if let Some(within) = self.bounds.get(&(request.id.bits() as u64)) {
            sent.hints.finish_within_ms = Some(within.as_millis() as u32);
            sent.hints.kv_source_tokens = source.map(|node| offload.tokens_at(request, node, self.now));
        }
        sent
    }

    fn better(&self, request: &Request, than: IngressTarget) -> Option<IngressTarget> {
        let others = self.places(request, &[than]);
        others.into_iter().map(|ask| ask.target).find(|place| *place != than)
    }

    fn grant(&self, seek: Seek) -> u64 {
        match seek {
            Seek::Any => GRANT_TIMEOUT_MS,
            Seek::Better | Seek::At(_) => MIGRATION_GRANT_TIMEOUT_MS,
        }
    }
}
