//! Finds the models that a node is to fetch, and the holders that may send them: planned models, last copies, requested
//! ones and updates.

use std::sync::Arc;

use pomona_common::machine::conditions::Supply;
use pomona_common::{MachineRole, ModelName, ModelRecord, NodeId};
use pomona_decide::ClusterState;
use pomona_decide::copy_sources::{CopyCause, CopyEnd, CopyWait, WantedCopy};

use crate::nodes::connected::Connected;
use crate::nodes::inventory::inventory;
use crate::nodes::operators::is_operator;
use crate::nodes::order_book::Requester;
use crate::nodes::sessions::Sessions;
use pomona_decide::may_know;

/// A connected node that may have to fetch models.
#[derive(Clone, Copy)]
pub(super) struct Receiver<'a> {
    pub(super) state: &'a ClusterState,
    pub(super) sessions: &'a Sessions,
    pub(super) node: NodeId,
    pub(super) connected: &'a Connected,
}

/// A model, or its next version, that a node lacks.
pub(super) struct MissingModel {
    pub(super) record: ModelRecord,
    cause: CopyCause,
    /// The nodes that have a next version.
    update_sources: Option<Vec<NodeId>>,
}

type Holders = Vec<(NodeId, Arc<Connected>)>;

impl Receiver<'_> {
    pub(super) fn missing_models(self) -> Vec<MissingModel> {
        let Self { state, sessions, node, .. } = self;
        let snapshot = self.connected.snapshot();
        let last_copies = sessions.last_copy_orders.of(node, state, || inventory(sessions));
        let updates = sessions.version_orders.of(node, state, || inventory(sessions));
        let requested = sessions.requested_copies(node, Requester::Owner);
        let pulled = sessions.requested_copies(node, Requester::Operator);

        let own_pull = |name: &ModelName| {
            requested.contains(name).then(|| CopyCause::OwnPull { by_operator: is_operator(state, node) })
        };
        let cause = |name: &ModelName| match own_pull(name) {
            _ if last_copies.contains(name) => CopyCause::LastCopy,
            Some(own_pull) => own_pull,
            None if pulled.contains(name) || state.placement.policy(name).pins.contains(&node) => {
                CopyCause::Pin
            }
            None => CopyCause::Automatic,
        };

        let planned = state.plan.nodes.get(&node).into_iter().flat_map(|target| target.models.keys());
        let models = planned
            // The next plan drops a deleted model, but a copy that has begun is not interrupted.
            .filter(|name| !snapshot.removed.contains(*name) || state.placement.policy(name).copies_to(node))
            .chain(&last_copies)
            .chain(&requested)
            .chain(&pulled)
            .filter(|name| snapshot.stored_as(name).is_none())
            .filter_map(|name| state.catalogue.get(name))
            .map(|record| MissingModel {
                record: record.clone(),
                cause: cause(&record.name),
                update_sources: None,
            });

        let versions = updates.into_iter().map(|copy| {
            let of_update = copy.proposed_by.map_or(CopyCause::Automatic, |by| CopyCause::Update { by });
            let cause = own_pull(&listed_name(&copy.record)).unwrap_or(of_update);
            MissingModel { record: copy.record, cause, update_sources: Some(copy.sources) }
        });

        // The plan and the orders follow a private mark only in their next round.
        models.chain(versions).filter(|missing| may_know(state, node, &missing.record.name)).collect()
    }

    /// The holders that are to send a model.
    pub(super) fn holders(self, missing: &MissingModel) -> Result<Holders, CopyWait> {
        let nodes = self.sessions.all();
        let has_it = |id: &NodeId, other: &Connected| match &missing.update_sources {
            Some(sources) => sources.contains(id),
            None => other.snapshot().keeps(&missing.record),
        };
        let mut holders = Holders::from_iter(nodes.clone());
        holders.retain(|(id, other)| has_it(id, other) && *id != self.node && other.gives_through());

        let others = || {
            let present = nodes.iter().filter(|(id, other)| **id != self.node && other.is_alive());
            let wanted = present.filter_map(|(id, connected)| {
                let other = Receiver { node: *id, connected, ..self };
                let same =
                    other.missing_models().into_iter().find(|own| own.record.name == missing.record.name)?;
                Some(other.wanted(&same, &holders))
            });
            wanted.collect()
        };
        let ends: Vec<_> = holders.iter().map(|(id, holder)| copy_end(self.state, *id, holder)).collect();
        let sources = self.wanted(missing, &holders).sources(&ends, others)?;

        holders.retain(|(id, _)| sources.contains(id));
        Ok(holders)
    }

    fn wanted(self, missing: &MissingModel, holders: &Holders) -> WantedCopy {
        let (snapshot, name) = (self.connected.snapshot(), &missing.record.name);
        let listed = listed_name(&missing.record);
        let is_running =
            snapshot.progress.iter().any(|progress| progress.is_copy && progress.model == listed);
        let is_on_hub =
            holders.iter().any(|(_, holder)| holder.snapshot().store.hub_models.contains(&listed));

        WantedCopy {
            receiver: copy_end(self.state, self.node, self.connected),
            cause: missing.cause,
            has_begun: is_running || snapshot.facts.interrupted_copies.contains(name),
            has_failed: snapshot.has_failed(name),
            is_from_hub: is_on_hub && snapshot.facts.uses_hub,
        }
    }
}

fn copy_end(state: &ClusterState, id: NodeId, connected: &Connected) -> CopyEnd {
    let is_laptop = state.nodes.get(&id).is_some_and(|record| record.role == MachineRole::Laptop);
    // A laptop that has just connected may be on battery.
    let report = connected.snapshot().report.clone().filter(|report| report.sequence > 0);
    let is_on_battery =
        report.is_none_or(|report| report.machine.conditions.supply.value() == Some(Supply::Battery));

    CopyEnd { id, is_laptop, spares_battery: is_laptop && is_on_battery, is_far: connected.session.is_far() }
}

/// The catalogue's name of a model, or of its next version.
pub(super) fn listed_name(record: &ModelRecord) -> ModelName {
    record.name.next_version_of().unwrap_or_else(|| record.name.clone())
}
