//! Copies models in demand (requested within the last hour) to rack and rented machines, without an explicit policy.
//!
//! A model gets two replicas on such machines, plus a replica on every such machine that would otherwise hold no chat
//! model in demand. A copy evicts only models that are not in demand, so two models never keep evicting each other.

use pomona_common::{ModelName, ModelRecord, NodeId};

use crate::planner::fit::Site;
use crate::planner::rejection::Rejected;
use crate::planner::score::score;
use crate::planner::{MAX_MOVES_PER_PLAN, Planning};
use crate::records::placement::{ModelPolicy, Replicas};

/// Target number of replicas on rack and rented machines for a model in demand, so that it survives a machine's loss.
pub(super) const SHARED_REPLICAS: usize = 2;
/// Maximum number of nodes that may be copying weights at once. No automatic copy starts at this limit.
pub const MAX_CONCURRENT_COPIES: usize = 4;
/// Maximum number of concurrent transfers of one model, since all of them may read from a single laptop.
const MAX_RUNNING_PER_MODEL: usize = 2;
/// Maximum number of unfinished transfers of one model, including failed transfers, so that damaged weights do not
/// spread to every node.
const MAX_UNFINISHED_PER_MODEL: usize = 4;

/// The purpose of a planning pass that adds copies. All models get their redundant replicas before any model is copied
/// to fill idle machines.
#[derive(Clone, Copy)]
pub(super) enum CopyGoal {
    Redundancy,
    IdleMachines,
}

impl<'a> Planning<'a> {
    /// Adds replicas of a model in demand, best node first. Returns whether it added any.
    pub(super) fn copy_on_demand(&mut self, model: &'a ModelRecord, goal: CopyGoal) -> bool {
        let policy = self.state.placement.policy(&model.name);
        if policy.replicas != Replicas::Everywhere || self.is_idle(model, &policy) {
            return false;
        }
        if !self.state.placement.is_in_demand(&model.name, self.now_s) {
            if !self.has_job(&model.name) {
                self.cancel_failed_copies(model, &policy);
            }
            return false;
        }
        let mut has_added = false;
        while let Some((id, victims)) = self.next_replica(model, &policy, goal) {
            // The evictions and the load must fit into the same plan.
            if self.moves.len() + victims.len() >= MAX_MOVES_PER_PLAN {
                break;
            }
            for victim in victims {
                let why = format!("`{}` is in demand and needs the memory", model.name);
                self.unload(id, &victim.name, why);
            }
            has_added |= self.load(id, model, "in demand, and this machine has room".into());
        }
        has_added
    }

    /// The best node for one more replica, with the models that it has to evict.
    fn next_replica(
        &self,
        model: &ModelRecord,
        policy: &ModelPolicy,
        goal: CopyGoal,
    ) -> Option<(NodeId, Vec<&'a ModelRecord>)> {
        let shared = || self.sites.values().filter(|site| site.takes_copies());
        let replicas = shared().filter(|site| site.serves(&model.name)).count();
        let may_copy = self.may_start_copy(model);
        let candidates = shared()
            .filter(|site| !site.holds.contains(&model.name))
            .filter(|site| may_copy || site.stored(model).is_some())
            .filter(|site| match goal {
                CopyGoal::Redundancy => replicas < SHARED_REPLICAS,
                CopyGoal::IdleMachines => !site.serves_demand(),
            })
            .filter_map(|site| Some((site, self.room_for(site, model, policy)?)));
        // Prefer the fewest evictions, then the best score.
        let best = candidates
            .min_by_key(|(site, victims)| (victims.len(), -score(site, model, None).points, site.id));
        best.map(|(site, victims)| (site.id, victims))
    }

    pub(super) fn may_start_copy(&self, model: &ModelRecord) -> bool {
        let unfinished = || self.sites.values().filter(|site| site.awaits(model));
        let running = unfinished().filter(|site| site.serves(&model.name)).count();
        running < MAX_RUNNING_PER_MODEL
            && unfinished().count() < MAX_UNFINISHED_PER_MODEL
            && self.sites.values().filter(|site| site.is_copying()).count() < MAX_CONCURRENT_COPIES
    }

    /// The models to evict so that `model` fits on a node; `None` if the node cannot take it.
    pub(super) fn room_for(
        &self,
        site: &Site<'a>,
        model: &ModelRecord,
        policy: &ModelPolicy,
    ) -> Option<Vec<&'a ModelRecord>> {
        match site.could_copy(model, policy) {
            Ok(()) => Some(Vec::new()),
            Err(
                Rejected::TooLarge { .. } | Rejected::TooLargeForGpu { .. } | Rejected::NoMemoryNow { .. },
            ) if !site.serves_demand() && !site.has_given_up(model) => {
                let names = self.victims(site, model)?;
                if !names.iter().all(|name| self.gives_way_to_copy(site, name)) {
                    return None;
                }
                Some(names.iter().filter_map(|name| self.state.catalogue.get(name)).collect())
            }
            Err(_) => None,
        }
    }

    /// Whether `model` may be evicted to make room for another model's copy. The model must be loaded, have no fixed
    /// replica count, and not be in demand.
    fn gives_way_to_copy(&self, site: &Site<'a>, model: &ModelName) -> bool {
        let placement = &self.state.placement;
        placement.policy(model).replicas == Replicas::Everywhere
            && !placement.is_in_demand(model, self.now_s)
            && site.node.loaded.contains(model)
    }

    /// Cancels the failed copies of a model that is no longer in demand, so that nodes stop retrying. Pinned copies
    /// stay.
    fn cancel_failed_copies(&mut self, model: &ModelRecord, policy: &ModelPolicy) {
        let failed = self.sites.values().filter(|site| {
            site.node.failed.contains(&model.name) && site.awaits(model) && !policy.pins.contains(&site.id)
        });
        for id in failed.map(|site| site.id).collect::<Vec<_>>() {
            self.unload(id, &model.name, "the copy failed, and it is no longer in demand".into());
        }
    }
}
