//! State that a session has sent to its node already, so that only changes follow.

mod keys;

use std::sync::Arc;

use pomona_common::NodeId;
use pomona_common::protocol::control::CoordinatorMessage;
use pomona_common::protocol::coordinator_facts::{CoordinatorFacts, PrivateModels};
use pomona_common::protocol::instructions::Instructions;
use pomona_decide::{ClusterState, instructions};

#[derive(Default)]
pub(crate) struct SentState {
    epoch: u64,
    /// The epoch of this coordinator's backup, if it was restored and no later one had begun when the session began.
    restored_epoch: Option<u64>,
    /// Log index at the last look at the node's report.
    checked_index: u64,
    instructions: Option<Instructions>,
    facts: CoordinatorFacts,
    has_facts: bool,
    is_recalled: bool,
    is_evicted: bool,
    keys: keys::SentKeys,
}

impl SentState {
    pub(crate) fn new(restored_epoch: Option<u64>) -> Self {
        Self { restored_epoch, ..Self::default() }
    }

    /// Has everything sent again in a new epoch, because the node may have ignored it for its position.
    pub(crate) fn follow_epoch(&mut self, state: &ClusterState) {
        if self.epoch != state.epoch {
            *self = Self { epoch: state.epoch, ..Self::new(self.restored_epoch) };
        }
    }

    /// Has facts and instructions sent again. A coordinator that is gone since may have replaced them with a state that
    /// this one has skipped.
    pub(crate) fn repeat(&mut self) {
        self.instructions = None;
        self.has_facts = false;
    }

    /// The facts, if they have changed since the last call.
    pub(crate) fn facts(&mut self, facts: CoordinatorFacts) -> Option<CoordinatorMessage> {
        if std::mem::replace(&mut self.has_facts, true) && facts == self.facts {
            return None;
        }
        self.facts = facts.clone();
        Some(CoordinatorMessage::Facts(Box::new(facts)))
    }

    /// Messages with what has changed in the replicated state since the last call.
    pub(crate) fn updates(
        &mut self,
        state: &Arc<ClusterState>,
        node: NodeId,
        chip: &str,
        now_s: u64,
    ) -> Vec<CoordinatorMessage> {
        let mut updates = Vec::new();
        let wanted = instructions(state, node, chip, now_s);
        let has_target = wanted.target.is_some();
        if self.instructions.as_ref() != Some(&wanted) {
            let position = state.position(state.recent.index());
            updates
                .push(CoordinatorMessage::Instructions { position, instructions: Box::new(wanted.clone()) });
            self.instructions = Some(wanted);
        }
        if !std::mem::replace(&mut self.is_recalled, true) && has_target {
            updates.push(CoordinatorMessage::ReturnToPlan);
        }

        let is_evicted = state.leases.of_nodes.get(&node).is_some_and(|lease| lease.evicting);
        if !std::mem::replace(&mut self.is_evicted, is_evicted) && is_evicted {
            updates.push(CoordinatorMessage::Evict);
        }
        updates.extend(self.keys.updates(state, node, self.position_of_withdrawals(state)));
        updates
    }

    /// A node would take a restored list in its own epoch for revocations, so a restored list gets
    /// position 0, which only a node without any list accepts.
    fn position_of_withdrawals(&self, state: &ClusterState) -> u64 {
        let is_restored = self.restored_epoch == Some(state.epoch);
        state.position(if is_restored { 0 } else { state.recent.index() })
    }

    /// The list keeps its position while it has the same names, or every commit would have the facts sent again.
    pub(super) fn private_models(&self, state: &ClusterState) -> PrivateModels {
        let sent = self.facts.private_models.as_ref().filter(|sent| sent.names == state.clouds.private);
        let position = sent.map_or_else(|| self.position_of_withdrawals(state), |sent| sent.position);
        PrivateModels { position, names: state.clouds.private.clone() }
    }

    /// Whether the node was told that a coordinator is removed.
    pub(super) fn has_named_removal(&self, number: u64) -> bool {
        self.facts.removed.numbers.contains(&number)
    }

    /// Recalls a node that has left its target, which it reports as generation 0. That waits for a commit, which shows
    /// that plans can be made again.
    pub(crate) fn recall_to_plan(&mut self, state: &ClusterState, reached_generation: u64) {
        let index = state.recent.index();
        if std::mem::replace(&mut self.checked_index, index) != index && reached_generation == 0 {
            self.is_recalled = false;
        }
    }

    /// Has the keys sent again once the state has reached the position below which the node ignores them.
    pub(crate) fn repeat_ignored_keys(&mut self, state: &ClusterState, of_node: u64) {
        self.keys.repeat_ignored(state.position(state.recent.index()), of_node);
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use pomona_common::policy::spending::IngressId;
    use pomona_common::{BatchOwner, BlobDigest, BlobRef, ClusterId, FileId};
    use pomona_decide::{BatchCommand, Command, NewFile, Proposal, Reply, apply_proposal};

    use super::*;

    const NODE: NodeId = NodeId::from_bits(7);

    fn updates(sent: &mut SentState, state: &ClusterState) -> Vec<CoordinatorMessage> {
        sent.follow_epoch(state);
        sent.updates(&Arc::new(state.clone()), NODE, "", 0)
    }

    fn commit(state: &mut ClusterState, command: Command) {
        let seen = state.recent.index();
        let proposal = Proposal { id: (seen + 1).into(), seen, command };
        assert_eq!(apply_proposal(state, seen + 1, &proposal), Reply::Done);
    }

    fn with_member() -> ClusterState {
        let mut state = ClusterState::default();
        commit(&mut state, Command::Found(ClusterId::from_bits(1)));
        commit(&mut state, Command::AdmitNode { id: NODE, name: "mini".to_owned(), now_s: 1 });
        state.plan.nodes.entry(NODE).or_default();
        state
    }

    fn upload() -> Command {
        let file = NewFile {
            id: FileId::from_bits(1),
            owner: BatchOwner::Keyless(IngressId::Node(NODE)),
            name: "lines".to_owned(),
            blob: BlobRef { digest: BlobDigest([1; 32]), bytes: 9 },
            expires_after_s: None,
            now_s: 1,
        };
        BatchCommand::AddFile(file).into()
    }

    #[test]
    fn batch_commits_send_nothing_to_nodes() {
        let (mut state, mut sent) = (with_member(), SentState::default());
        assert!(!updates(&mut sent, &state).is_empty());

        commit(&mut state, upload());
        assert_eq!(updates(&mut sent, &state), []);
    }

    #[test]
    fn only_a_commit_recalls_a_node_that_has_left_its_plan() {
        let (mut state, mut sent) = (with_member(), SentState::default());
        sent.recall_to_plan(&state, 1);
        assert!(updates(&mut sent, &state).contains(&CoordinatorMessage::ReturnToPlan));

        sent.recall_to_plan(&state, 0);
        sent.repeat();
        assert_matches!(updates(&mut sent, &state)[..], [CoordinatorMessage::Instructions { .. }]);

        commit(&mut state, upload());
        sent.recall_to_plan(&state, 0);
        assert_eq!(updates(&mut sent, &state), [CoordinatorMessage::ReturnToPlan]);
    }

    #[test]
    fn a_new_epoch_sends_everything_again_above_earlier_positions() {
        let (mut state, mut sent) = (with_member(), SentState::default());
        let before = updates(&mut sent, &state);
        state.epoch = 1;
        let (first, now) = (state.position(0), state.position(state.recent.index()));

        let after = updates(&mut sent, &state);
        assert_eq!(after.len(), before.len());
        assert_matches!(
            &after[..],
            [CoordinatorMessage::Instructions { position, instructions }, _, CoordinatorMessage::Keys { applied, .. }]
                if [*position, *applied] == [now; 2] && instructions.target.as_ref().unwrap().generation == first
        );
        assert_eq!(updates(&mut sent, &state), []);
    }
}
