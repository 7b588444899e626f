//! The commands that delete copies of models, and the invariants for Macs that refuse other people's requests.

use std::collections::BTreeSet;

use pomona_common::protocol::control::NodeMessage;
use pomona_common::{ModelName, ModelRecord, NodeId, Request};
use pomona_decide::planner::spare_copy;
use pomona_decide::{Command, last_copies_on};

use crate::wire::Id;
use crate::world::World;
use crate::world::actions::Action;

/// Milliseconds in which an owner's choice reaches every coordinator.
const NOTICE_MS: u64 = 1_000;

impl World {
    /// Deletes a copy if the first coordinator finds it spare.
    pub(super) fn prune(&mut self, node: usize, model: &ModelName) {
        let usable = self.usable_models();
        let (coordinator, id) = (&self.coordinators[0], self.nodes[node].id);
        let inventory = coordinator.inventory(self.now);

        if spare_copy(&coordinator.state, &inventory, (id, model), u64::MAX, self.now_s()).is_ok() {
            self.change_store(node, |stored| stored.retain(|record| record.name != *model));
        }
        self.check_none_lost(&usable, "prune");
    }

    /// Copies a node's last copies elsewhere, at once, and removes it. It stays if one has nowhere to go.
    pub(super) fn leave(&mut self, node: usize) {
        let usable = self.usable_models();
        let (coordinator, id, now_s) = (&self.coordinators[0], self.nodes[node].id, self.now_s());
        let copies = last_copies_on(&coordinator.state, &coordinator.inventory(self.now), id, now_s);
        if copies.iter().any(|copy| copy.blocked.is_some()) {
            return;
        }

        for copy in copies {
            let record = self.coordinators[0].state.catalogue[&copy.model].clone();
            if let Some(to) = self.nodes.iter().position(|other| copy.destinations.last() == Some(&other.id))
            {
                self.change_store(to, |stored| stored.push(record));
            }
        }
        self.nodes[node].stored.clear();
        self.nodes[node].gone = true;
        self.act(Action::Commit(Command::RevokeNode { node: id, now_s }));
        self.act(Action::Kill(Id::Node(node)));
        self.check_none_lost(&usable, "leave");
    }

    pub(super) fn check_runs_only_for_owner(&mut self, node: usize) {
        let node = &self.nodes[node];
        let is_others = |(_, request): (_, &Request)| request.hints.origin != Some(node.id);
        if node.declines_since.is_some() && node.engine.asked().any(is_others) {
            self.broken.push(format!(
                "{}: {} declines, and runs another's request",
                self.now,
                node.id.short()
            ));
        }
    }

    /// Checks a request that a coordinator sends. The node's refusal would come only after a wait or a load.
    pub(super) fn check_is_not_declined(&mut self, to: NodeId, request: &Request) {
        let since = self.nodes.iter().find(|node| node.id == to).and_then(|node| node.declines_since);
        if request.hints.origin != Some(to) && since.is_some_and(|since| self.now > since + NOTICE_MS) {
            self.broken.push(format!("{}: {} declines, and is sent another's request", self.now, to.short()));
        }
    }

    fn change_store(&mut self, node: usize, change: impl FnOnce(&mut Vec<ModelRecord>)) {
        change(&mut self.nodes[node].stored);
        let store = Box::new(self.nodes[node].store_listing());
        let effects = self.nodes[node].tell_all(&NodeMessage::Store(store));
        self.apply_node_effects(node, effects);
    }

    /// The models of which the team can get a copy, by the machines themselves and not by what they have reported.
    fn usable_models(&self) -> BTreeSet<ModelName> {
        let serving = self.nodes.iter().filter(|node| node.declines_since.is_none());
        serving.flat_map(|node| &node.stored).map(|record| record.name.clone()).collect()
    }

    fn check_none_lost(&mut self, before: &BTreeSet<ModelName>, command: &str) {
        for model in before.difference(&self.usable_models()) {
            self.broken.push(format!("{}: {command} lost the team's last usable copy of {model}", self.now));
        }
    }
}
