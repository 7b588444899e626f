//! Chooses the rack machine that gets the standby copy of a turn.

use pomona_common::machine::conditions::Supply;
use pomona_common::request::context_fit::ContextFit;
use pomona_common::{MachineRole, NodeId, Request};
use pomona_routing::Purpose;
use pomona_routing::standby::{NoCopy, Turn, has_private_key, refuses_copy};

use super::cluster::{Cluster, NodeSnapshot};
use crate::fallback::RequestScope;
use crate::state::ClusterState;

impl ClusterState {
    /// Why a turn gets no copy, whichever nodes are connected.
    pub fn refuses_copy(&self, turn: &Turn) -> Option<NoCopy> {
        let Some(holder) = self.nodes.get(&turn.holder) else {
            return Some(NoCopy::HolderAbsent);
        };
        if let Some(refusal) = refuses_copy(&turn.request, holder.role, turn.is_asked) {
            return Some(refusal);
        }
        if has_private_key(&turn.request, self.keys.keys.iter().map(|(id, key)| (*id, key))) {
            return Some(NoCopy::PrivateKey);
        }
        // As for any transfer: a rented machine must not choose what the team's caches hold.
        if turn.ingress.is_some_and(|node| self.keys_for(node).is_none()) {
            return Some(NoCopy::NotVouched);
        }
        let mut others = self.nodes.iter().filter(|(id, _)| **id != turn.holder);
        (!others.any(|(_, record)| record.role == MachineRole::Rack)).then_some(NoCopy::NoTarget)
    }
}

impl Cluster<'_> {
    /// The nodes that may get a turn's copy, in the order in which any coordinator looks for it.
    ///
    /// # Errors
    /// The turn is not copied now.
    pub fn standby_targets(&self, turn: &Turn) -> Result<Vec<NodeId>, NoCopy> {
        if let Some(refusal) = self.state.refuses_copy(turn) {
            return Err(refusal);
        }
        let find = |id: NodeId| self.nodes.iter().find(|node| node.id == id);
        let holder = find(turn.holder);
        if is_on_battery(holder.ok_or(NoCopy::HolderAbsent)?) {
            return Err(NoCopy::OnBattery);
        }
        let mut targets = self.rendezvous_order(&turn.request);
        targets.retain(|id| {
            *id != turn.holder && find(*id).is_some_and(|node| self.takes_copy(node, &turn.request))
        });
        if targets.is_empty() { Err(NoCopy::NoTarget) } else { Ok(targets) }
    }

    /// Whether a rack machine could continue the conversation, whatever its load.
    fn takes_copy(&self, node: &NodeSnapshot, turn: &Request) -> bool {
        let state = self.state;
        // Only an engine with a KV cache reports a context, and only for a loaded model.
        let has_room = node.context.is_some() && ContextFit::of(turn, node.context).refusal().is_none();
        has_room
            && !node.is_outdated
            && self.drawbacks(node, &turn.model).allow(Purpose::StandbyCopy)
            && !is_on_battery(node)
            && state.rank_for(RequestScope::of(turn), node.id, node.audience).is_some()
    }
}

fn is_on_battery(node: &NodeSnapshot) -> bool {
    let report = node.report.as_ref();
    report.is_some_and(|report| report.machine.conditions.supply.value() == Some(Supply::Battery))
}
