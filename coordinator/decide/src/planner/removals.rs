//! Unloads the replicas that must not or need not stay, whatever else wants their memory.

use std::cmp::Reverse;

use pomona_common::{ModelName, ModelRecord, NodeId};
use pomona_routing::Effect;

use crate::planner::Planning;
use crate::planner::order::Claim;
use crate::planner::rejection::Rejected;
use crate::planner::site::Site;
use crate::records::placement::{Availability, Keep, ModelPolicy, Replicas};

impl<'a> Planning<'a> {
    /// Unloads every assigned model for which `why` has a reason.
    pub(super) fn unload_where(&mut self, why: fn(&Self, &Site<'a>, &ModelName) -> Option<String>) {
        for (id, target) in &self.state.plan.nodes {
            for name in target.models.keys() {
                if let Some(why) = self.sites.get(id).and_then(|site| why(self, site, name)) {
                    self.unload(*id, name, why);
                }
            }
        }
    }

    /// Why a node cannot or must not hold a model, which then does not wait for a replacement.
    pub(super) fn why_impossible(&self, site: &Site<'a>, name: &ModelName) -> Option<String> {
        let Some(model) = self.state.catalogue.get(name) else {
            return Some("removed from the cluster".to_owned());
        };
        if site.is_stopped(name) && !site.node.busy.contains(name) {
            return Some(Rejected::Stopped.to_string());
        }
        match site.may_hold(model) {
            Ok(()) => None,
            // The node stores an old version, which stays loaded so that its requests finish while the update is
            // copied.
            Err(Rejected::OtherContents) if site.is_outdated(model) => None,
            Err(Rejected::NotStored) if self.awaits_source(site, name) => None,
            Err(Rejected::NotStored) if site.node.removed.contains(name) => {
                Some("removed from its store".to_owned())
            }
            Err(rejected) => Some(rejected.to_string()),
        }
    }

    /// Whether a begun copy may go on when an absent machine returns. Its node reports it as failed after a day.
    fn awaits_source(&self, site: &Site<'a>, model: &ModelName) -> bool {
        let is_any_away = self.state.nodes.keys().any(|id| !self.sites.contains_key(id));
        is_any_away && site.node.has_begun_copy(model) && site.serves(model)
    }

    /// Unloads the weakest claims from nodes whose planned weights exceed their memory.
    pub(super) fn unload_overfull(&mut self) {
        while let Some(site) = self.sites.values().find(|site| site.is_overfull())
            && let Some(weakest) =
                site.held().min_by_key(|held| (self.claim(site, held), Reverse(self.rank(held))))
            && self.unload(site.id, &weakest.name, "the node no longer has enough memory".into())
        {}
    }

    pub(super) fn why_unneeded(&self, site: &Site<'a>, name: &ModelName) -> Option<String> {
        let model = self.state.catalogue.get(name).filter(|_| site.holds.contains(name))?;
        if self.has_expired(model) {
            return Some("not requested within its time to live".into());
        }
        if self.state.placement.policy(name).copies_to(site.id) {
            return None;
        }

        let is_unwanted_copy = site.awaits(model) && !self.has_job(name);
        let why = if is_unwanted_copy && site.is_for_job(name) {
            "its batch job ended before the copy"
        } else if is_unwanted_copy
            && !site.serves(name)
            && !self.state.placement.is_in_demand(name, self.now_s)
        {
            "the copy failed, and it is no longer in demand"
        } else if site.is_for_job(name)
            && site.shortens_context(model, &[])
            && self.claim(site, model) == Claim::Leftover
        {
            "no batch job needs it here any more"
        } else {
            return None;
        };
        Some(why.into())
    }

    /// Whether the model's time to live has expired, and no request is using it.
    pub(super) fn has_expired(&self, model: &ModelRecord) -> bool {
        let Keep::Ttl(ttl_s) = self.state.placement.policy(&model.name).keep else {
            return false;
        };
        let unused_s = self.now_s.saturating_sub(self.state.placement.used_s(&model.name));
        // The state does not record the use by jobs.
        let has_had_job = |site: &Site<'a>| {
            site.reported_use(&model.name).is_some_and(|used| used.has_only_jobs && used.idle_s <= ttl_s)
        };

        // The time of last use is recorded only periodically, so allow for one interval of lag.
        unused_s > ttl_s + self.state.placement.use_step_s(&model.name)
            && !self.sites.values().any(|site| site.node.busy.contains(&model.name) || has_had_job(site))
            && !self.has_job(&model.name)
    }

    /// Removes a model's replicas from nodes that are draining, excluded by its policy, short of memory, quarantined
    /// for the model or unable to load it. The removal waits until enough other replicas are loaded. On a draining node
    /// it waits only until the drain deadline, unless the model's only copy is still being transferred to another node.
    pub(super) fn let_go(&mut self, model: &'a ModelRecord, policy: &ModelPolicy) {
        // An owner's copy replaces a counted replica only if no other is on its way.
        let mut staying = self.counted(model, policy);
        if staying.is_empty() || policy.replicas == Replicas::Everywhere {
            staying = self.staying_for_team(model, policy).map(|site| site.id).collect();
        }
        let answering = self.answering(&staying, model);
        let is_replaced = match policy.replicas {
            Replicas::Count(0) => true,
            Replicas::Count(count) => answering > 0 && answering >= staying.len().min(count as usize),
            Replicas::Everywhere => answering > 0,
        };

        let leaving = self.holders(&model.name).filter(|site| !may_stay(site, model, policy));
        let due = leaving
            .filter_map(|site| Some((site.id, self.why_leaves_now(site, model, policy, is_replaced)?)));
        for (id, why) in due.collect::<Vec<_>>() {
            self.unload(id, &model.name, why);
        }
    }

    /// The reason to unload a departing replica in this plan; `None` while it has to wait. `is_replaced` says whether
    /// enough other replicas are loaded.
    fn why_leaves_now(
        &self,
        site: &Site<'a>,
        model: &ModelRecord,
        policy: &ModelPolicy,
        is_replaced: bool,
    ) -> Option<String> {
        let is_busy = site.node.busy.contains(&model.name);
        if let Availability::Draining { until_s } = site.availability {
            let is_wanted = policy.replicas != Replicas::Count(0);
            // This node has the only copy, so it keeps serving until another node has received the weights.
            if is_wanted && site.node.serves && self.being_saved.contains(&model.name) {
                return None;
            }
            // Running requests may finish until the drain deadline. New requests already go elsewhere.
            let is_needed = is_busy || (is_wanted && site.is_kv_source());
            let is_due = self.now_s >= until_s || (is_replaced && !is_needed);
            return is_due.then(|| "the node is drained".to_owned());
        }
        if !is_replaced {
            return None;
        }
        if site.has_failed(model) {
            return Some("it could not be loaded here".to_owned());
        }
        if awaits_mains(site, model, policy) {
            return Some("it runs on battery, and another node has the replica".to_owned());
        }
        if site.quarantines(&model.name) {
            return Some(Rejected::Quarantined.to_string());
        }
        if site.relocates(&model.name, policy) {
            // The node already throttles batch work and admits no more, so running requests may finish.
            return (!is_busy).then(|| Rejected::Relocated.to_string());
        }
        Some(Rejected::OtherPool(site.record.role).to_string())
    }

    /// Removes replicas beyond the policy's count, the least fit and the lowest score first, while enough others are loaded.
    pub(super) fn remove_excess(&mut self, model: &'a ModelRecord, policy: &ModelPolicy) {
        let Replicas::Count(count) = policy.replicas else {
            return;
        };

        let count = (count as usize).max(policy.pins.len());
        let mut staying = self.counted(model, policy);
        while staying.len() > count {
            let removable =
                staying.iter().filter(|id| !policy.pins.contains(id)).filter_map(|id| self.sites.get(id));
            let worst = removable.max_by_key(|site| {
                let drawbacks = [Effect::Last, Effect::LastOfKind]
                    .map(|effect| site.against_replica(&model.name, effect));
                (drawbacks, Reverse(self.score(site, model, policy).points), site.id)
            });
            let Some(id) = worst.map(|site| site.id) else {
                return;
            };

            staying.retain(|stays| *stays != id);
            let why = format!("excess replica (the policy asks for {count}), and this node ranked lowest");
            if self.answering(&staying, model) < count || !self.unload(id, &model.name, why) {
                return;
            }
        }
    }

    /// The nodes that hold a model and may keep it.
    pub(super) fn staying(
        &self,
        model: &ModelRecord,
        policy: &ModelPolicy,
    ) -> impl Iterator<Item = &Site<'a>> {
        self.holders(&model.name).filter(|site| may_stay(site, model, policy))
    }

    fn staying_for_team(&self, model: &ModelRecord, policy: &ModelPolicy) -> impl Iterator<Item = &Site<'a>> {
        self.staying(model, policy).filter(|site| site.node.audience.is_team())
    }

    /// The replicas that count towards the policy's number.
    fn counted(&self, model: &ModelRecord, policy: &ModelPolicy) -> Vec<NodeId> {
        let counted = self.staying_for_team(model, policy).filter(|site| !site.is_owners_copy(model, policy));
        counted.map(|site| site.id).collect()
    }

    /// Number of these nodes that have the model's current version loaded.
    fn answering(&self, ids: &[NodeId], model: &ModelRecord) -> usize {
        let sites = ids.iter().filter_map(|id| self.sites.get(id));
        let loaded = sites.filter(|site| site.node.loaded.contains(&model.name) && !site.is_outdated(model));
        loaded.filter(|site| site.stands_in(&model.name)).count()
    }
}

/// Whether a node may keep its replica of a model.
fn may_stay(site: &Site<'_>, model: &ModelRecord, policy: &ModelPolicy) -> bool {
    let is_welcome = policy.is_in_pool(site.record.role) || policy.pins.contains(&site.id);
    let leaves = site.availability.is_draining()
        || site.quarantines(&model.name)
        || site.relocates(&model.name, policy);
    // A replica that failed to load is moved to another node, unless the policy already asks for every node.
    let is_useless = site.has_failed(model) && policy.replicas != Replicas::Everywhere;
    is_welcome && !leaves && !is_useless && !awaits_mains(site, model, policy)
}

/// Whether a laptop was unplugged before the weights of its counted replica arrived. Another node can have them sooner.
fn awaits_mains(site: &Site<'_>, model: &ModelRecord, policy: &ModelPolicy) -> bool {
    let is_counted = policy.replicas != Replicas::Everywhere && !policy.pins.contains(&site.id);
    is_counted && site.awaits(model) && site.node.spares_battery(site.record.role)
}
