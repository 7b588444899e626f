//! State that a session has sent to its node already, so that only changes follow.

mod keys;
mod settings;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use pomona_api::Backend;
use pomona_common::protocol::control::CoordinatorMessage;
use pomona_common::protocol::coordinator_facts::{CoordinatorFacts, PrivateModels, RemovedCoordinators};
use pomona_common::{LengthRefusals, ModelName, ModelRecord, NodeId, Shedding, Watts};
use pomona_decide::{ClusterState, Keep, Lease};

use crate::coordinators::peers::{Peers, is_removed};
use crate::endpoint::backend::CoordinatorBackend;
use crate::nodes::readiness::is_team_ready;
use crate::nodes::rented::{is_of_team, may_dial, may_know};
use crate::nodes::sessions::Sessions;
use crate::nodes::unpublished::{known_marks, not_public_on};
use crate::settings::agreed_names;

/// Versions and values that the node has.
#[derive(Default)]
pub(crate) struct SentState {
    epoch: u64,
    /// The epoch of this coordinator's backup, if it was restored and no later one had begun when the session began.
    restored_epoch: Option<u64>,
    generation: Option<u64>,
    /// Log index at the last look at the node's report.
    checked_index: u64,
    kept: Option<BTreeSet<ModelName>>,
    coordinators: Vec<(u64, SocketAddr)>,
    catalogue: Option<Vec<ModelRecord>>,
    keys_required: Option<bool>,
    members: Vec<NodeId>,
    /// Sent in every session: the node may remember a lease that was removed.
    lease: Option<Option<Lease>>,
    settings: settings::SentSettings,
    length_refusals: LengthRefusals,
    /// Sent in every session, like the lease.
    shedding: Option<Shedding>,
    is_draining: Option<bool>,
    comfort: Option<Option<Watts>>,
    contexts: BTreeMap<ModelName, u32>,
    facts: CoordinatorFacts,
    keys: keys::SentKeys,
}

impl SentState {
    pub(crate) fn new(restored_epoch: Option<u64>) -> Self {
        Self { restored_epoch, ..Self::default() }
    }

    /// Messages with what has changed since the last call.
    pub(crate) fn updates(
        &mut self,
        state: &Arc<ClusterState>,
        node: NodeId,
        own_number: u64,
    ) -> Vec<CoordinatorMessage> {
        let applied = state.position(state.recent.index());
        let mut updates = Vec::new();
        // A removed coordinator gets no updates: others know better.
        if !state.has_removed_coordinator(own_number) {
            updates.extend(self.begin_epoch(state));
            let coordinators = state.coordinator_addresses();
            if coordinators != self.coordinators {
                self.coordinators.clone_from(&coordinators);
                updates.push(CoordinatorMessage::Coordinators(coordinators));
            }
            let listed = || state.catalogue.values().filter(|model| may_know(state, node, &model.name));
            let known = self.catalogue.as_ref();
            if known.is_none_or(|known| !known.iter().eq(listed())) {
                let models: Vec<ModelRecord> = listed().cloned().collect();
                self.catalogue = Some(models.clone());
                updates.push(CoordinatorMessage::Catalogue { applied, models });
            }
            let lease = state.leases.of_nodes.get(&node).copied();
            if self.lease != Some(lease) {
                self.lease = Some(lease);
                let ends_s = lease.map(|lease| lease.ends_s);
                updates.push(CoordinatorMessage::Lease { applied, ends_s });
                if lease.is_some_and(|lease| lease.evicting) {
                    updates.push(CoordinatorMessage::Evict);
                }
            }
            updates.extend(self.settings.updates(state, node));
            let shedding = state.shedding(node);
            if self.shedding != Some(shedding) {
                self.shedding = Some(shedding);
                updates.push(CoordinatorMessage::Shedding { applied, shedding });
            }
            let is_draining = state.availability(node, pomona_clocks::wall_s()).is_draining();
            if self.is_draining.replace(is_draining) != Some(is_draining) {
                updates.push(CoordinatorMessage::Draining { applied, is_draining });
            }
            updates.extend(self.kept(state, node, applied));
            let position = self.position_of_withdrawals(state);
            updates.extend(self.keys.updates(state, node, position));
        }
        let peers = || state.nodes.keys().filter(|peer| may_dial(state, **peer, node));
        if !self.members.iter().eq(peers()) {
            self.members = peers().copied().collect();
            updates.push(CoordinatorMessage::Members(self.members.clone()));
        }
        if let Some(target) = state.plan.nodes.get(&node)
            && self.generation != Some(target.generation)
        {
            self.generation = Some(target.generation);
            let mut target = target.clone();
            target.generation = state.position(target.generation);
            updates.push(CoordinatorMessage::Target(target));
        }
        updates
    }

    /// A node would take a restored list in its own epoch for revocations, so a restored list gets
    /// position 0, which only a node without any list accepts.
    fn position_of_withdrawals(&self, state: &ClusterState) -> u64 {
        let is_restored = self.restored_epoch == Some(state.epoch);
        state.position(if is_restored { 0 } else { state.recent.index() })
    }

    /// The list keeps its position while it has the same names, or every commit would have the facts sent again.
    fn private_models(&self, state: &ClusterState) -> PrivateModels {
        let sent = self.facts.private_models.as_ref().filter(|sent| sent.names == state.clouds.private);
        let position = sent.map_or_else(|| self.position_of_withdrawals(state), |sent| sent.position);
        PrivateModels { position, names: state.clouds.private.clone() }
    }

    fn kept(&mut self, state: &ClusterState, node: NodeId, applied: u64) -> Option<CoordinatorMessage> {
        let policies = state.placement.policies.iter();
        let kept = policies.filter(|(model, policy)| policy.keeps_on(node) && may_know(state, node, model));
        let models: BTreeSet<ModelName> = kept.map(|(model, _)| model.clone()).collect();
        let is_new = self.kept.replace(models.clone()) != self.kept;
        is_new.then_some(CoordinatorMessage::Kept { applied, models })
    }

    /// Has the target sent again to a node that has left it, which it reports as generation 0. That waits for a commit,
    /// which shows that plans can be made again.
    pub(crate) fn recall_to_plan(&mut self, state: &ClusterState, reached_generation: u64) {
        let index = state.recent.index();
        if std::mem::replace(&mut self.checked_index, index) != index && reached_generation == 0 {
            self.generation = None;
        }
    }

    /// Has the keys sent again once the state has reached the position below which the node ignores them.
    pub(crate) fn repeat_ignored_keys(&mut self, state: &ClusterState, of_node: u64) {
        self.keys.repeat_ignored(state.position(state.recent.index()), of_node);
    }

    /// Announces a new epoch, and has everything sent again: the node may have ignored it.
    fn begin_epoch(&mut self, state: &ClusterState) -> Option<CoordinatorMessage> {
        if self.epoch == state.epoch {
            return None;
        }
        let epoch = state.epoch;
        *self = Self { epoch, ..Self::new(self.restored_epoch) };
        Some(CoordinatorMessage::Epoch { epoch, sets: agreed_names(state).collect() })
    }

    /// Whether this coordinator requires API keys, for a rented node that has not been sent that.
    pub(crate) fn keys_required(
        &mut self,
        state: &ClusterState,
        node: NodeId,
        is_required: bool,
    ) -> Option<CoordinatorMessage> {
        let is_new = state.is_rented(node) && self.keys_required.replace(is_required) != Some(is_required);
        is_new.then_some(CoordinatorMessage::KeysRequired(is_required))
    }

    /// Watts limit of a machine with this chip, if it has changed since the last call.
    pub(crate) fn comfort(
        &mut self,
        state: &ClusterState,
        node: NodeId,
        chip: &str,
    ) -> Option<CoordinatorMessage> {
        let watts = state.comfort(node, chip);
        let has_changed = self.comfort != Some(watts);
        self.comfort = Some(watts);
        let applied = state.position(state.recent.index());
        has_changed.then_some(CoordinatorMessage::Comfort { applied, watts })
    }

    /// Largest usable contexts, if they have changed since the last call. The catalogue bounds the message's size.
    pub(crate) fn contexts(
        &mut self,
        state: &ClusterState,
        node: NodeId,
        sessions: &Sessions,
    ) -> Option<CoordinatorMessage> {
        let offer = sessions.offer();
        let listed = || {
            offer
                .contexts
                .iter()
                .filter(|(model, _)| state.catalogue.contains_key(*model) && may_know(state, node, model))
        };
        if listed().eq(&self.contexts) {
            return None;
        }
        self.contexts = listed().map(|(model, context)| (model.clone(), *context)).collect();
        Some(CoordinatorMessage::Contexts(self.contexts.clone()))
    }

    /// The cluster's facts, if they have changed since the last call.
    pub(crate) fn facts(
        &mut self,
        state: &ClusterState,
        node: NodeId,
        backend: &CoordinatorBackend,
        peers: &Peers,
    ) -> Option<CoordinatorMessage> {
        let mut withheld = backend.sessions.offer().withheld.clone();
        withheld.retain(|model| state.catalogue.contains_key(model) && may_know(state, node, model));

        let sent = &self.facts.removed.numbers;
        let has_left = |number: &u64| sent.contains(number) || is_removed(&backend.replica, *number);
        let ranges = state.skipped_coordinators.clone();
        let numbers = state.removed_coordinators().filter(has_left).collect();

        let policies = state.placement.policies.iter();
        let timed = policies
            .filter(|(model, policy)| matches!(policy.keep, Keep::Ttl(_)) && may_know(state, node, model));

        let copies = backend.sessions.with_orders(node, |book| book.may_run());

        let facts = CoordinatorFacts {
            copies: copies.unwrap_or_default(),
            timed: Some(timed.map(|(model, _)| model.clone()).collect()),
            withheld,
            unpublished: known_marks(state, &backend.sessions, node),
            not_public: not_public_on(state, &backend.sessions, node),
            private_models: is_of_team(state, node).then(|| self.private_models(state)),
            lacks_models: !is_team_ready(state, &backend.sessions),
            // A restored machine's node has no record of keys that were all revoked before the backup.
            has_keys: !state.keys.keys.is_empty() || backend.access().has_known_key(),
            removed: RemovedCoordinators { epoch: state.epoch, numbers, ranges },
            quorum: peers.quorum(&backend.replica),
        };
        if facts == self.facts {
            return None;
        }
        self.facts = facts.clone();
        Some(CoordinatorMessage::Facts(Box::new(facts)))
    }

    /// Refusals of long inputs, if they have changed since the last call. They name the team's models and machines.
    pub(crate) fn length_refusals(
        &mut self,
        state: &ClusterState,
        node: NodeId,
        refusals: LengthRefusals,
    ) -> Option<CoordinatorMessage> {
        if !is_of_team(state, node) || refusals == self.length_refusals {
            return None;
        }
        self.length_refusals = refusals.clone();
        Some(CoordinatorMessage::LengthRefusals(refusals))
    }

    /// Has shedding, drain, the power budget and the need for keys sent again: another coordinator's messages
    /// may have replaced them.
    pub(crate) fn repeat_shedding(&mut self) {
        self.shedding = None;
        self.is_draining = None;
        self.comfort = None;
        self.keys_required = None;
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use pomona_common::policy::spending::IngressId;
    use pomona_common::{BatchOwner, BlobDigest, BlobRef, ClusterId, FileId};
    use pomona_decide::{BatchCommand, Command, NewFile, Proposal, Reply, apply_proposal};

    use super::*;

    #[test]
    fn batch_commits_send_nothing_to_nodes() {
        let (node, name) = (NodeId::from_bits(7), "mini".to_owned());
        let blob = BlobRef { digest: BlobDigest([1; 32]), bytes: 9 };
        let upload = BatchCommand::AddFile(NewFile {
            id: FileId::from_bits(1),
            owner: BatchOwner::Keyless(IngressId::Node(node)),
            name: name.clone(),
            blob,
            expires_after_s: None,
            now_s: 1,
        });
        let (mut state, mut sent) = (ClusterState::default(), SentState::default());
        let mut commit = |index: u64, command| {
            let proposal = Proposal { id: index.into(), seen: index - 1, command };
            assert_eq!(apply_proposal(&mut state, index, &proposal), Reply::Done);
            sent.updates(&Arc::new(state.clone()), node, 1).len()
        };
        commit(1, Command::Found(ClusterId::from_bits(1)));
        assert!(commit(2, Command::AdmitNode { id: node, name, now_s: 1 }) > 0);
        assert_eq!(commit(3, upload.into()), 0);
    }

    #[test]
    fn a_new_epoch_sends_everything_again_above_earlier_positions() {
        let node = NodeId::from_bits(7);
        let mut state = ClusterState::default();
        state.nodes.entry(node).or_default();
        state.plan.nodes.entry(node).or_default();
        let mut sent = SentState::default();
        let before = sent.updates(&Arc::new(state.clone()), node, 1);
        state.epoch = 1;
        let first = state.position(0);
        let state = Arc::new(state);
        let after = sent.updates(&state, node, 1);
        assert_matches!(&after[0], CoordinatorMessage::Epoch { epoch: 1, sets } if sets.is_empty());
        assert_eq!(after.len(), before.len() + 1);
        for message in after {
            match message {
                CoordinatorMessage::Keys { applied, .. }
                | CoordinatorMessage::Lease { applied, .. }
                | CoordinatorMessage::Draining { applied, .. } => assert_eq!(applied, first),
                CoordinatorMessage::Target(target) => assert_eq!(target.generation, first),
                _ => {}
            }
        }
        assert!(sent.updates(&state, node, 1).is_empty());
    }
}
