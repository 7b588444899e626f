//! Decides which node holds which model. Pure: takes state, inventory and time, and returns the next plan, with the
//! reason for every move and for every unplaced model.
//!
//! Each plan builds on the previous plan: nodes keep their models as long as they are allowed to, and scores only
//! decide where a replica is added or which surplus replica is removed. So the same inventory gives the same plan,
//! planning again changes nothing, and adding a node unloads nothing. A replica that must be moved is unloaded once
//! enough other replicas are loaded. Disconnected nodes keep their assignments.
//!
//! | term | meaning |
//! |---|---|
//! | to hold a model | The plan assigns the model to the node. The node's *target* lists all that it holds. |
//! | to store a model | The weights are on the node's disk. |
//! | move | One load or unload in a plan. |
//! | site | A connected node, with the moves made so far. |
//! | in demand | Requested within the last hour, by anything but a batch job. |
//! | to serve the team | The node takes requests from other machines. Its owner may decline that (`node.share`). |
//! | shared machine | A rack or rented machine, as opposed to a laptop. |
//! | adopted server | Another program, such as Ollama, that serves as a node's engine. |

mod copies;
mod demand;
mod explain;
mod first_replica;
mod fit;
mod giving_way;
mod inventory;
mod jobs;
mod last_copies;
mod offers;
mod own_copies;
mod rejection;
mod score;
mod spare_copies;
mod switch;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use pomona_common::{MachineRole, ModelName, ModelRecord, NodeId};

use crate::records::placement::{Availability, Keep, ModelPolicy, Move, PlanStep, Replicas};
use crate::state::{ClusterState, NodeRecord};
use copies::CopyGoal;
pub use copies::MAX_CONCURRENT_COPIES;
pub use explain::{Explanation, Verdict, explain};
pub(crate) use fit::RESERVE_DISK_BYTES;
use fit::{Site, sites};
pub use inventory::{Inventory, NodeInventory, NodeSessionView};
pub use jobs::speed_limit;
pub use last_copies::{LastCopy, copy_duration_s, last_copies, last_copies_on};
pub use own_copies::{admit_own_copy, policy_allows_copy};
pub use rejection::Rejected;
pub use score::Score;
use score::score;
pub use spare_copies::{Kept, PRUNE_ACTION, claim_detail, latest_claim, spare_copy};
pub use switch::{Switch, has_other_place, switch, switchable};

/// Maximum number of loads and unloads in one plan; the next plan follows half a second later. The limit is low, so
/// that a mistake is noticed before it reaches every node.
pub const MAX_MOVES_PER_PLAN: usize = 16;

/// The result of planning.
#[derive(Debug, Clone, PartialEq)]
pub struct PlanOutcome {
    /// The changes that lead to the next plan; `None` if the current plan needs none.
    pub step: Option<PlanStep>,
    /// Models that no node holds, each with the reason.
    pub unplaced: BTreeMap<ModelName, String>,
}

/// Computes the next plan. `now_s` is Unix time in seconds.
pub fn plan(state: &ClusterState, inventory: &Inventory, now_s: u64) -> PlanOutcome {
    let mut planning = Planning::new(state, inventory, now_s);
    // Unloads come first, so that their memory is free for other models.
    planning.give_up_impossible();
    planning.unload_overfull();
    planning.end_job_replicas();
    // When memory is short, models earlier in this order get it.
    let order = planning.order();
    let mut unplaced = BTreeMap::new();
    for model in &order {
        if let Some(why) = planning.place(model) {
            unplaced.insert(model.name.clone(), why);
        }
    }
    // Automatic copies of models in demand are planned last, so that replicas required by a policy and already stored
    // models get the memory first.
    for goal in [CopyGoal::Redundancy, CopyGoal::IdleMachines] {
        for model in &order {
            if planning.copy_on_demand(model, goal) {
                unplaced.remove(&model.name);
            }
        }
    }
    planning.add_job_replicas();
    PlanOutcome { step: planning.step(), unplaced }
}

/// A plan under construction. Each move updates `sites` at once, so later decisions see its effect.
struct Planning<'a> {
    state: &'a ClusterState,
    now_s: u64,
    sites: BTreeMap<NodeId, Site<'a>>,
    moves: Vec<Move>,
    /// Models that only a departing node stores, and whose weights are being copied to another node.
    being_saved: BTreeSet<ModelName>,
}

impl<'a> Planning<'a> {
    fn new(state: &'a ClusterState, inventory: &'a Inventory, now_s: u64) -> Self {
        let copies = last_copies(state, inventory, now_s).into_iter();
        Self {
            state,
            now_s,
            sites: sites(state, inventory, now_s),
            moves: Vec::new(),
            being_saved: copies.filter(|copy| copy.blocked.is_none()).map(|copy| copy.model).collect(),
        }
    }

    /// Models by priority for memory: `Keep::Always` first, then the most recently used, then by name.
    fn order(&self) -> Vec<&'a ModelRecord> {
        let mut models: Vec<&ModelRecord> = self.state.catalogue.values().collect();
        models.sort_by_key(|model| self.rank(model));
        models
    }

    fn rank(&self, model: &'a ModelRecord) -> (bool, Reverse<u64>, &'a ModelName) {
        let placement = &self.state.placement;
        let kept = placement.policy(&model.name).keep == Keep::Always;
        (!kept, Reverse(placement.used_s(&model.name)), &model.name)
    }

    /// Unloads models that their nodes cannot or must not hold, without waiting for replacement replicas.
    fn give_up_impossible(&mut self) {
        let mut impossible = Vec::new();
        for (id, site) in &self.sites {
            let Some(target) = self.state.plan.nodes.get(id) else {
                continue;
            };
            for name in target.models.keys() {
                if let Some(why) = self.why_impossible(site, name) {
                    impossible.push((*id, name, why));
                }
            }
        }
        for (id, name, why) in impossible {
            self.unload(id, name, why);
        }
    }

    fn why_impossible(&self, site: &Site<'a>, name: &ModelName) -> Option<String> {
        let Some(model) = self.state.catalogue.get(name) else {
            return Some("no longer in the catalogue".to_owned());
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
            Err(rejected) => Some(rejected.to_string()),
        }
    }

    /// Whether a begun copy may go on when an absent machine returns. Its node reports it as failed after a day.
    fn awaits_source(&self, site: &Site<'a>, model: &ModelName) -> bool {
        let is_any_away = self.state.nodes.keys().any(|id| !self.sites.contains_key(id));
        is_any_away && site.node.has_begun_copy(model) && site.serves(model)
    }

    /// Unloads the lowest-priority models from nodes whose planned weights exceed their memory.
    fn unload_overfull(&mut self) {
        let overfull: Vec<NodeId> =
            self.sites.values().filter(|site| site.is_overfull()).map(|site| site.id).collect();
        for id in overfull {
            while let Some(last) = self.least_wanted(id) {
                if !self.unload(id, last, "the node no longer has enough memory".into()) {
                    return;
                }
            }
        }
    }

    /// The lowest-priority model of an overcommitted node; `None` once its models fit.
    fn least_wanted(&self, id: NodeId) -> Option<&'a ModelName> {
        let site = self.sites.get(&id).filter(|site| site.is_overfull())?;
        let held = site.holds.iter().filter_map(|name| self.state.catalogue.get(*name));
        held.max_by_key(|model| self.rank(model)).map(|model| &model.name)
    }

    /// Gives a model the replicas that its policy asks for. Returns the reason if it ends up with none.
    fn place(&mut self, model: &'a ModelRecord) -> Option<String> {
        let policy = self.state.placement.policy(&model.name);
        if self.is_idle(model, &policy) {
            for id in self.holders(&model.name) {
                self.unload(id, &model.name, "not requested within its time to live".into());
            }
            return Some("not requested within its time to live; the next request loads it".into());
        }
        // Add before removing: old replicas are unloaded only once enough others are loaded.
        self.add(model, &policy);
        self.let_go(model, &policy);
        self.remove_surplus(model, &policy);
        if !self.has_place(model, &policy) {
            self.push_out_others(model, &policy);
        }
        if !self.has_place(model, &policy) {
            // As a last resort, also allow nodes that this model was moved off because of low memory or repeated engine
            // kills.
            for site in self.sites.values_mut() {
                site.unplaced.insert(&model.name);
            }
            self.add(model, &policy);
        }
        if self.holders(&model.name).is_empty() {
            return Some(self.why_nowhere(model, &policy));
        }
        None
    }

    /// Whether the model is placed on a node that takes requests from other machines.
    fn has_place(&self, model: &ModelRecord, policy: &ModelPolicy) -> bool {
        self.sites.values().any(|site| site.node.audience.is_team() && site.is_place_of(model, policy))
    }

    /// Whether the model's time to live has expired, and no request is using it.
    fn is_idle(&self, model: &ModelRecord, policy: &ModelPolicy) -> bool {
        let Keep::Ttl(ttl_s) = policy.keep else {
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

    /// Adds missing replicas, on the best nodes first.
    fn add(&mut self, model: &'a ModelRecord, policy: &ModelPolicy) {
        for &id in &policy.pins {
            if self.can_load(id, model, policy) {
                self.load(id, model, "pinned here".into());
            }
        }
        match policy.replicas {
            Replicas::Everywhere => {
                let ids: Vec<NodeId> = self.sites.keys().copied().collect();
                for id in ids {
                    if self.can_load(id, model, policy) {
                        self.load(id, model, "stored here and fits".into());
                    }
                }
            }
            Replicas::Count(count) => self.fill(model, policy, count as usize),
        }
    }

    /// Adds replicas until `count` of them are on nodes that take requests from other machines.
    fn fill(&mut self, model: &'a ModelRecord, policy: &ModelPolicy, count: usize) {
        let staying = self.staying(model, policy);
        let mut missing = count.saturating_sub(self.serving_team(&staying).len());
        if missing == 0 {
            return;
        }
        let able: Vec<_> =
            self.sites.keys().copied().filter(|id| self.can_load(*id, model, policy)).collect();
        let mut candidates = self.serving_team(&able);
        if candidates.is_empty() && staying.is_empty() {
            // Fall back to nodes that serve only their owners, so that at least they can use the model.
            candidates = able;
        }
        let mut left = candidates.clone();
        while missing > 0 {
            // If the policy spreads replicas over machine roles, each added replica changes the next one's scores.
            let pools = self.pools(model, policy, None);
            let best = left
                .iter()
                .filter_map(|id| self.sites.get(id))
                .max_by_key(|site| preference(site, model, pools.as_deref()));
            let Some(id) = best.map(|site| site.id) else {
                return;
            };
            left.retain(|candidate| *candidate != id);
            let why = match candidates.len() {
                1 => "the only node that can take it".to_owned(),
                nodes => format!("ranked highest of {nodes} nodes that can take it"),
            };
            if !self.load(id, model, why) {
                return;
            }
            missing -= 1;
        }
    }

    /// Removes a model's replicas from nodes that are draining, excluded by its policy, short of memory, quarantined
    /// for the model or unable to load it. The removal waits until enough other replicas are loaded. On a draining node
    /// it waits only until the drain deadline, unless the model's only copy is still being transferred to another node.
    fn let_go(&mut self, model: &'a ModelRecord, policy: &ModelPolicy) {
        let staying = self.staying(model, policy);
        let is_replaced = self.enough_answer(&self.serving_team(&staying), model, policy);
        for id in self.holders(&model.name) {
            if !staying.contains(&id)
                && let Some(site) = self.sites.get(&id)
                && let Some(why) = self.why_leaves_now(site, model, policy, is_replaced)
            {
                self.unload(id, &model.name, why);
            }
        }
    }

    /// Whether enough of the `staying` nodes have the model loaded that its other replicas can be removed.
    fn enough_answer(&self, staying: &[NodeId], model: &ModelRecord, policy: &ModelPolicy) -> bool {
        let answering = self.answering(staying, model);
        match policy.replicas {
            Replicas::Count(0) => true,
            Replicas::Count(count) => answering > 0 && answering >= staying.len().min(count as usize),
            Replicas::Everywhere => answering > 0,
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

    /// Removes replicas beyond the policy's count, the lowest score first, while enough others are loaded.
    fn remove_surplus(&mut self, model: &'a ModelRecord, policy: &ModelPolicy) {
        let Replicas::Count(count) = policy.replicas else {
            return;
        };
        let count = (count as usize).max(policy.pins.len());
        let mut staying = self.serving_team(&self.staying(model, policy));
        while staying.len() > count {
            let Some(id) = self.worst_replica(&staying, model, policy) else {
                return;
            };
            staying.retain(|stays| *stays != id);
            if self.answering(&staying, model) < count {
                return;
            }
            let why = format!("surplus replica (the policy asks for {count}), and this node ranked lowest");
            if !self.unload(id, &model.name, why) {
                return;
            }
        }
    }

    /// Picks the node whose replica to remove: the lowest-scoring of `ids` on which the model is not pinned.
    fn worst_replica(&self, ids: &[NodeId], model: &ModelRecord, policy: &ModelPolicy) -> Option<NodeId> {
        let removable = ids.iter().filter(|id| !policy.pins.contains(id));
        let worst = removable.filter_map(|id| self.sites.get(id)).min_by_key(|site| {
            let pools = self.pools(model, policy, Some(site.id));
            preference(site, model, pools.as_deref())
        });
        worst.map(|site| site.id)
    }

    /// The connected nodes to which the plan assigns a model.
    fn holders(&self, model: &ModelName) -> Vec<NodeId> {
        let sites = self.sites.values();
        sites.filter(|site| site.holds.contains(model)).map(|site| site.id).collect()
    }

    /// The nodes that hold a model and may keep it.
    fn staying(&self, model: &ModelRecord, policy: &ModelPolicy) -> Vec<NodeId> {
        let holders = self.sites.values().filter(|site| site.holds.contains(&model.name));
        holders.filter(|site| may_stay(site, model, policy)).map(|site| site.id).collect()
    }

    fn serving_team(&self, ids: &[NodeId]) -> Vec<NodeId> {
        let sites = ids.iter().filter_map(|id| self.sites.get(id));
        sites.filter(|site| site.node.audience.is_team()).map(|site| site.id).collect()
    }

    /// Number of these nodes that have the model's current version loaded.
    fn answering(&self, ids: &[NodeId], model: &ModelRecord) -> usize {
        let sites = ids.iter().filter_map(|id| self.sites.get(id));
        let answering =
            sites.filter(|site| site.node.loaded.contains(&model.name) && !site.is_outdated(model));
        answering.count()
    }

    /// The machine roles that have a replica, ignoring the node `without`; `None` unless the policy spreads replicas
    /// over roles.
    fn pools(
        &self,
        model: &ModelRecord,
        policy: &ModelPolicy,
        without: Option<NodeId>,
    ) -> Option<Vec<MachineRole>> {
        let others = self.sites.values().filter(|site| Some(site.id) != without);
        policy.spread.then(|| pools_of(others, &model.name))
    }

    fn can_load(&self, id: NodeId, model: &ModelRecord, policy: &ModelPolicy) -> bool {
        self.sites
            .get(&id)
            .is_some_and(|site| !site.holds.contains(&model.name) && site.could_take(model, policy).is_ok())
    }

    fn why_nowhere(&self, model: &ModelRecord, policy: &ModelPolicy) -> String {
        if policy.replicas == Replicas::Count(0) {
            return "its policy asks for no replica".into();
        }
        if let Some(node) = self.offline_holder(&model.name) {
            return format!("it is on {}, which is offline", node.name);
        }
        // Report the node that came closest to taking the model, since its reason is the most useful.
        let rejections =
            self.sites.values().filter_map(|site| Some((site, site.could_take(model, policy).err()?)));
        match rejections.max_by_key(|(site, rejected)| (rejection::rank(rejected), Reverse(site.id))) {
            None | Some((_, Rejected::NotStored | Rejected::NotCopied)) => {
                "no connected node stores it".into()
            }
            Some((site, rejected)) => format!("{}: {rejected}", site.record.name),
        }
    }

    /// A disconnected node to which the plan assigns a model.
    fn offline_holder(&self, model: &ModelName) -> Option<&'a NodeRecord> {
        let mut targets = self.state.plan.nodes.iter();
        let (id, _) =
            targets.find(|(id, target)| !self.sites.contains_key(id) && target.models.contains_key(model))?;
        self.state.nodes.get(id)
    }

    /// Assigns a model to a node. Returns `false`, and does nothing, if the plan has reached its limit of moves.
    fn load(&mut self, node: NodeId, model: &'a ModelRecord, reason: String) -> bool {
        if !self.record_move(Move { model: model.name.clone(), node, load: true, reason }) {
            return false;
        }
        if let Some(site) = self.sites.get_mut(&node) {
            site.take(model);
        }
        true
    }

    /// Removes a model from a node. Returns `false`, and does nothing, if the plan has reached its limit of moves.
    fn unload(&mut self, node: NodeId, model: &ModelName, reason: String) -> bool {
        if !self.record_move(Move { model: model.clone(), node, load: false, reason }) {
            return false;
        }
        if let Some(site) = self.sites.get_mut(&node)
            && let Some(record) = self.state.catalogue.get(model)
        {
            site.give_up(record);
        }
        true
    }

    fn record_move(&mut self, next: Move) -> bool {
        if self.moves.len() >= MAX_MOVES_PER_PLAN {
            return false;
        }
        self.moves.push(next);
        true
    }

    /// Returns the changes to the current plan: the moves, and the newly connected nodes. `None` if there are neither.
    fn step(self) -> Option<PlanStep> {
        let present = &self.state.plan;
        let ids = self.sites.keys().copied();
        let welcome: Vec<NodeId> = ids.filter(|id| !present.nodes.contains_key(id)).collect();
        if self.moves.is_empty() && welcome.is_empty() {
            return None;
        }
        Some(PlanStep { parent: present.id, moves: self.moves, welcome })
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

/// Sort key of a node for a model: greater is better. Among equal scores the lower id wins.
fn preference(site: &Site<'_>, model: &ModelRecord, pools: Option<&[MachineRole]>) -> (i64, Reverse<NodeId>) {
    (score(site, model, pools).points, Reverse(site.id))
}

/// The machine roles of those `sites` that hold a model.
fn pools_of<'a>(sites: impl Iterator<Item = &'a Site<'a>>, model: &ModelName) -> Vec<MachineRole> {
    let holders = sites.filter(|site| site.holds.contains(model));
    holders.map(|site| site.record.role).collect()
}
