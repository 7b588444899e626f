//! Evicts unused models for a model that was just requested. `switch` has separate rules for a request that is still
//! waiting.

use pomona_common::{MachineRole, ModelName, ModelRecord, NodeId, limits};

use crate::planner::fit::Site;
use crate::planner::{MAX_MOVES_PER_PLAN, Planning};
use crate::records::placement::{ModelPolicy, Replicas, USE_STEP_S};

/// A model may evict others if it was requested within this many seconds.
const DEMAND_S: u64 = 120;
/// A model is not evicted within this many seconds of its last use, so that two models that do not fit together do not
/// thrash. The value must exceed the delay with which the cluster state records a model's use.
const SETTLED_S: u64 = limits::MODEL_IN_USE.as_secs();
const _: () = assert!(SETTLED_S >= 2 * USE_STEP_S);

impl<'a> Planning<'a> {
    /// Makes room for a just-requested model that no node holds, by evicting unused models. Chooses the node whose
    /// evicted models have been unused the longest.
    pub(super) fn push_out_others(&mut self, model: &'a ModelRecord, policy: &ModelPolicy) {
        let used_s = self.state.placement.used_s(&model.name);
        if self.now_s.saturating_sub(used_s) > DEMAND_S || policy.replicas == Replicas::Count(0) {
            return;
        }
        // In a cluster of several machines, skip laptops and nodes that serve only their owners: they evict models only
        // for their own requests, and the cluster state does not record where a request came from.
        let skips_laptops = self.has_several_machines();
        let places = self.sites.values().filter(|site| {
            let is_personal = site.record.role == MachineRole::Laptop || !site.node.audience.is_team();
            let is_new_place = !site.holds.contains(&model.name) && !site.has_given_up(model);
            is_new_place && site.may_take(model, policy).is_ok() && !(skips_laptops && is_personal)
        });
        let best = places
            .filter_map(|site| Some((site.id, self.victims(site, model)?)))
            .min_by_key(|(id, victims)| (self.latest_use_s(victims), victims.len(), *id));
        let Some((id, victims)) = best else {
            return;
        };
        if self.moves.len() + victims.len() < MAX_MOVES_PER_PLAN {
            self.replace(id, victims, model);
        }
    }

    /// Whether the cluster has any machine besides a single laptop.
    fn has_several_machines(&self) -> bool {
        let coordinators = &self.state.coordinators;
        self.state.nodes.len() > 1
            || coordinators.len() > 1
            || coordinators.values().any(|record| !record.laptop)
    }

    /// The latest use of any of these models, as Unix time in seconds.
    pub(super) fn latest_use_s(&self, models: &[ModelName]) -> Option<u64> {
        models.iter().map(|name| self.state.placement.used_s(name)).max()
    }

    pub(super) fn replace(&mut self, id: NodeId, victims: Vec<ModelName>, model: &'a ModelRecord) {
        let why = if victims.is_empty() {
            "requested, and this machine has room"
        } else {
            "requested, and replaces the least recently used models"
        };

        for name in victims {
            self.unload(id, &name, format!("`{}` was requested and needs the memory", model.name));
        }
        self.load(id, model, why.into());
    }

    pub(super) fn is_settled(&self, model: &ModelName) -> bool {
        self.now_s.saturating_sub(self.state.placement.used_s(model)) >= SETTLED_S
    }

    /// The models to evict from a node so that `model` fits; `None` if no allowed eviction suffices.
    pub(super) fn victims(&self, site: &Site<'a>, model: &ModelRecord) -> Option<Vec<ModelName>> {
        let placement = &self.state.placement;
        let mut held: Vec<(u64, &ModelName)> = site
            .holds
            .iter()
            .filter(|name| {
                self.is_settled(name)
                    && !self.has_job(name)
                    && !placement.policy(name).keeps_on(site.id)
                    && !site.node.busy.contains(**name)
                    && site.reported_use(name).is_none_or(|used| used.class.is_none())
            })
            .map(|name| (placement.used_s(name), *name))
            .collect();
        // Evict the least recently used models first, and only as many as needed.
        held.sort_unstable();
        let mut victims: Vec<&ModelRecord> = Vec::new();
        for (_, name) in held {
            victims.extend(self.state.catalogue.get(name));
            if site.fits(model, &victims).is_ok() {
                return Some(victims.into_iter().map(|victim| victim.name.clone()).collect());
            }
        }
        None
    }
}
