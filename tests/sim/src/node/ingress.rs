//! Targets of a node's own endpoint.

use std::collections::BTreeSet;

use pomona_common::{Fallback, ModelName, Request, Seek, ShedLevel};
use pomona_node_decide::{Attempt, IngressTarget, LocalModel, Reachable, attempts};

use crate::answers::Targets;

/// Grant timeout in milliseconds: enough for a coordinator to ask three nodes. The local engine grants at once.
const GRANT_TIMEOUT_MS: u64 = 16_000;

/// Grant timeout for [`Seek::Better`].
const MIGRATION_GRANT_TIMEOUT_MS: u64 = 300;

/// Input for its routing.
pub(super) struct View {
    pub(super) shed_level: ShedLevel,
    pub(super) loaded: BTreeSet<ModelName>,
    pub(super) expected: BTreeSet<ModelName>,
    pub(super) reachable: Vec<u64>,
    /// Whether the new request would be late here.
    pub(super) is_late: bool,
    /// Answers granted here that will be late.
    pub(super) late: BTreeSet<u64>,
}

impl View {
    fn places(&self, request: &Request, avoid: &[IngressTarget]) -> Vec<Attempt> {
        let here = match &request.model {
            model if self.loaded.contains(model) && self.is_late => LocalModel::Late,
            model if self.loaded.contains(model) => LocalModel::Loaded,
            model if self.expected.contains(model) => LocalModel::Expected,
            _ => LocalModel::Absent,
        };
        let reachable: Vec<Reachable> = self
            .reachable
            .iter()
            .map(|number| Reachable {
                number: *number,
                rtt_us: 0,
            })
            .collect();
        let list = Fallback::of(request.class);
        attempts(request.class, (here, self.shed_level), &list, &reachable, avoid)
    }
}

impl Targets<IngressTarget> for View {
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

    fn better(&self, request: &Request, than: IngressTarget) -> Option<IngressTarget> {
        let others = self.places(request, &[than]);
        others
            .into_iter()
            .map(|ask| ask.target)
            .find(|place| *place != than)
    }

    fn grant(&self, seek: Seek) -> u64 {
        match seek {
            Seek::Any => GRANT_TIMEOUT_MS,
            Seek::Better | Seek::At(_) => MIGRATION_GRANT_TIMEOUT_MS,
        }
    }
}
