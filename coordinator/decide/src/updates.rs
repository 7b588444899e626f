//! Updates of models. An operator's node proposes a version, the nodes that hold the model copy and test it beside the
//! current one, and only then does the catalogue change. Other copies follow afterwards.
//!
//! A proposal is part of its node's report, so an update in progress has no replicated state.

use std::collections::{BTreeMap, BTreeSet};

use pomona_common::model_versions::{ModelVersion, ModelVersions, TestLoad};
use pomona_common::{MachineRole, ModelName, ModelRecord, NodeId};

use crate::planner::{Inventory, NodeInventory, RESERVE_DISK_BYTES, Rejected};
use crate::planner::{is_unpublished, needs_operator};
use crate::state::ClusterState;

#[derive(Clone, Copy)]
pub struct Updates<'a> {
    pub state: &'a ClusterState,
    pub inventory: &'a Inventory,
    /// The nodes on machines that may change the catalogue.
    pub operators: &'a BTreeSet<NodeId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProposedVersion<'a> {
    pub version: &'a ModelVersion,
    pub by: NodeId,
}

/// How far a node that holds a model is with a proposed version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HolderStage {
    /// A laptop on battery goes on with its own version, and the update does not wait for it.
    AwaitsMains,
    Copying,
    Loading,
    Ready,
    /// It may still get there: copies are retried.
    Blocked(String),
    Failed(String),
}

/// An order to copy a model's next version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VersionCopy {
    pub node: NodeId,
    /// Has the name of a [next version](ModelName::next_version).
    pub record: ModelRecord,
    pub sources: Vec<NodeId>,
    /// The node that proposes the version; `None` once the catalogue has it.
    pub proposed_by: Option<NodeId>,
}

impl<'a> Updates<'a> {
    /// The newest version that an operator's node offers in place of the catalogue's.
    pub fn proposal(&self, model: &ModelName) -> Option<ProposedVersion<'a>> {
        let listed = self.state.catalogue.get(model)?;
        let mut proposals = Vec::new();
        for by in self.operators {
            let Some(versions) = self.inventory.get(by).and_then(|node| node.versions.get(model)) else {
                continue;
            };
            // A current version is ahead of the catalogue after a restore. An older one was undone on purpose.
            let current = versions.current.iter();
            let ahead = current.filter(|version| version.record.created_s > listed.created_s);
            for version in versions.next.iter().chain(ahead) {
                if version.replaces.contains(&listed.digests) && !self.is_listed(version, listed) {
                    proposals.push(ProposedVersion { version, by: *by });
                }
            }
        }
        proposals.into_iter().max_by_key(|proposal| proposal.version.record.created_s)
    }

    fn is_listed(&self, version: &ModelVersion, listed: &ModelRecord) -> bool {
        let history = self.state.versions.get(&listed.name);
        version.record.digests == listed.digests
            && history.is_some_and(|history| history.files == version.files)
    }

    /// The nodes that an update waits for, each with its progress: the connected ones that serve the catalogue's version.
    /// If those are all laptops, also the rack machines that have it, until one has the proposed version.
    pub fn holders(&self, proposed: &ModelVersion) -> BTreeMap<NodeId, HolderStage> {
        let model = &proposed.record.name;
        let listed = self.state.catalogue.get(model);
        let is_planned = |id: &NodeId| {
            let target = self.state.plan.nodes.get(id);
            target.is_some_and(|target| target.models.contains_key(model))
        };
        let is_listed = |own: &ModelRecord| {
            own.name == *model && listed.is_some_and(|listed| listed.digests == own.digests)
        };
        let has_proposed = |node: &NodeInventory| {
            let versions = node.versions.get(model);
            versions.is_some_and(|versions| versions.iter().any(|own| own.files == proposed.files))
        };
        let sources = || self.inventory.values().filter(|node| has_proposed(node));
        let is_withheld = sources().next().is_some() && sources().all(|node| !node.audience.is_team());
        let stage_of = |node: &NodeInventory| match holder_stage(node, proposed) {
            HolderStage::Copying if is_withheld => HolderStage::Blocked(Rejected::Withheld.to_string()),
            stage => stage,
        };
        let mut holders = BTreeMap::new();
        let mut is_on_shared = false;
        for (id, node) in self.inventory {
            let is_holder = is_planned(id)
                && node.stored.iter().any(is_listed)
                && !self.awaits_operator(*id, node, &proposed.record);
            let spares_battery =
                self.state.nodes.get(id).is_some_and(|record| node.spares_battery(record.role));
            if is_holder {
                let awaits_mains = spares_battery && !has_proposed(node);
                holders.insert(*id, if awaits_mains { HolderStage::AwaitsMains } else { stage_of(node) });
            }
            is_on_shared |= !self.is_personal(*id) && (is_holder || has_proposed(node));
        }
        if is_on_shared {
            return holders;
        }
        // The model would leave with the laptop that proposes it.
        for (id, record) in &self.state.nodes {
            let stage = match self.inventory.get(id) {
                _ if record.role != MachineRole::Rack || holders.contains_key(id) => continue,
                Some(node) if node.stored.iter().any(is_listed) => stage_of(node),
                None if is_planned(id) => {
                    HolderStage::Blocked("it is away, and no other rack machine has the model".to_owned())
                }
                _ => continue,
            };
            holders.insert(*id, stage);
        }
        holders
    }

    /// Whether the catalogue can change without an outage.
    pub fn is_ready(&self, proposed: &ModelVersion) -> bool {
        let listed = self.state.catalogue.get(&proposed.record.name);
        if listed.is_some_and(|listed| listed.digests == proposed.record.digests) {
            return true;
        }
        let mut holders = self.holders(proposed);
        holders.retain(|_, stage| *stage != HolderStage::AwaitsMains);
        let is_ready = |stage: &HolderStage| *stage == HolderStage::Ready;
        let is_shared_ready = holders.iter().any(|(id, stage)| is_ready(stage) && !self.is_personal(*id));
        let is_awaited = |(id, stage): (&NodeId, &HolderStage)| match stage {
            // A laptop on slow Wi-Fi keeps its own version until the copy has arrived.
            _ if is_shared_ready && self.is_personal(*id) => false,
            HolderStage::Copying | HolderStage::Loading | HolderStage::Blocked(_) => true,
            // The team's model must not move from the rack to a laptop.
            HolderStage::Failed(_) => !is_shared_ready && !self.is_personal(*id),
            HolderStage::AwaitsMains | HolderStage::Ready => false,
        };
        holders.is_empty() || (holders.values().any(is_ready) && !holders.iter().any(is_awaited))
    }

    /// Whether a node is a laptop or declines the team, so that the team's model must not depend on it.
    fn is_personal(&self, id: NodeId) -> bool {
        self.state.is_personal(id) || self.inventory.get(&id).is_some_and(|node| !node.audience.is_team())
    }

    /// The copies that updates need now: of proposed versions to their holders, and of the catalogue's to outdated nodes.
    pub fn copies(&self) -> Vec<VersionCopy> {
        let mut copies = Vec::new();
        for listed in self.state.catalogue.values() {
            let proposal = self.proposal(&listed.name);
            let (proposed, proposed_by) = proposal.map(|proposal| (proposal.version, proposal.by)).unzip();
            let holders = proposed.map_or_default(|version| self.holders(version));
            for (id, node) in self.inventory {
                let wanted = match (proposed, holders.get(id)) {
                    (
                        Some(version),
                        Some(HolderStage::AwaitsMains | HolderStage::Copying | HolderStage::Blocked(_)),
                    ) if !node.versions.is_empty() => Some((&version.record, version.files.as_str())),
                    (Some(_), _) => None,
                    (None, _) => self.missing_update(node, listed),
                };
                if let Some((record, files)) = wanted {
                    copies.extend(self.copy_to(*id, node, (record, files), proposed_by));
                }
            }
        }
        copies
    }

    /// The catalogue's version, if a node has an earlier one and not yet this one.
    fn missing_update(
        &self,
        node: &NodeInventory,
        listed: &'a ModelRecord,
    ) -> Option<(&'a ModelRecord, &'a str)> {
        let history = self.state.versions.get(&listed.name)?;
        let versions = node.versions.get(&listed.name)?;
        let is_earlier = history.has_replaced(versions.current.as_ref()?, listed);
        let has_it = versions.iter().any(|version| version.files == history.files);
        (is_earlier && !has_it).then_some((listed, &history.files))
    }

    /// Whether a version stays off a rented node. An unpublished one follows only another such, which an operator has sent.
    fn awaits_operator(&self, id: NodeId, node: &NodeInventory, version: &ModelRecord) -> bool {
        let is_sent = |own: &ModelRecord| {
            own.name == version.name && is_unpublished(self.state, self.inventory, &own.digests.weights)
        };
        needs_operator(self.state, self.inventory, id, version) && !node.stored.iter().any(is_sent)
    }

    fn copy_to(
        &self,
        id: NodeId,
        node: &NodeInventory,
        (record, files): (&ModelRecord, &str),
        proposed_by: Option<NodeId>,
    ) -> Option<VersionCopy> {
        let is_rented = self.state.nodes.get(&id)?.role == MachineRole::Rented;
        if (is_rented && self.state.clouds.is_private(&record.name)) || lacks_disk(node, record) {
            return None;
        }
        if self.awaits_operator(id, node, record) {
            return None;
        }
        let serves = |other: &NodeInventory| {
            // A node serves its next version if it has one.
            let served = other.versions.get(&record.name).and_then(|versions| versions.iter().next());
            served.is_some_and(|version| version.files == files)
        };
        let sources = self.inventory.iter().filter(|(_, other)| serves(other));
        Some(VersionCopy {
            node: id,
            record: ModelRecord { name: record.name.next_version(), ..record.clone() },
            sources: sources.map(|(id, _)| *id).collect(),
            proposed_by,
        })
    }
}

fn holder_stage(node: &NodeInventory, proposed: &ModelVersion) -> HolderStage {
    let record = &proposed.record;
    let Some(ModelVersions { next, test_load, .. }) = node.versions.get(&record.name) else {
        return HolderStage::Blocked("it has not reported its versions yet".to_owned());
    };
    // A repeated pull is tested again.
    let has_it = next.as_ref().is_some_and(|next| next.record == *record);
    match test_load {
        Some(TestLoad::Passed) if has_it => HolderStage::Ready,
        Some(TestLoad::Failed(why)) if has_it => HolderStage::Failed(format!("it does not load: {why}")),
        None if has_it => HolderStage::Loading,
        _ if lacks_disk(node, record) => {
            HolderStage::Failed("its disk has no room for both versions".to_owned())
        }
        _ if node.failed.contains(&record.name.next_version())
            && node.copying.as_ref() != Some(&record.name) =>
        {
            HolderStage::Blocked("the copy failed: see `pomona logs` there".to_owned())
        }
        _ => HolderStage::Copying,
    }
}

fn lacks_disk(node: &NodeInventory, record: &ModelRecord) -> bool {
    // APFS clones unchanged weights.
    let has_weights = node.stored.iter().any(|own| own.digests.weights == record.digests.weights);
    let need = record.disk_bytes().saturating_add(RESERVE_DISK_BYTES);
    !has_weights && node.disk_free.is_some_and(|free| free < need)
}

#[cfg(test)]
mod tests;
