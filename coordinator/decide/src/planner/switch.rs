//! Places a request's model if the request has no replica that it may use: on a node with room, or else in place of
//! other models (a model *switch*).
//!
//! The coordinator that received the request commits the resulting plan change itself, and repeats the choice while the
//! request waits. The node decides when exactly the models are swapped.

use std::collections::BTreeSet;

use pomona_common::{ModelName, ModelRecord, NodeId, Request};

use crate::fallback::RequestScope;
use crate::planner::Planning;
use crate::planner::fit::Site;
use crate::planner::giving_way::EvictionPriority;
use crate::planner::inventory::Inventory;
use crate::records::placement::{PlanStep, Replicas};
use crate::state::ClusterState;

/// Seconds without a request after which a model counts as idle. Shorter pauses are typically an agent's tool calls.
const IDLE_S: u64 = 5;

/// The outcome for a request without a replica that it may use.
#[derive(Debug, Clone, PartialEq)]
pub enum Switch {
    Step(PlanStep),
    /// More urgent requests are using the models that would be evicted. The request waits on this node, and the plan is
    /// not changed until those models are unused.
    Wait(NodeId),
    /// The reason why the other models cannot be evicted.
    Refused(String),
}

/// The cost of a model switch to the users of the evicted models. Compared field by field; the smallest wins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Disruption {
    /// Set only for a job's line, so that jobs settle with a Mac each instead of taking turns on one.
    takes_last_replica: bool,
    is_active: bool,
    latest_use_s: Option<u64>,
    models: usize,
    node: NodeId,
}

/// A possible model switch on one node: the models to evict, and the cost.
struct Eviction {
    disruption: Disruption,
    victims: Vec<ModelName>,
}

/// Decides where a request's model is loaded, and which models it evicts. `own` is the node whose endpoint received the
/// request. Returns `None` if the request has a replica, or if no node can take the model.
pub fn switch(
    state: &ClusterState,
    inventory: &Inventory,
    request: &Request,
    own: Option<NodeId>,
    now_s: u64,
) -> Option<Switch> {
    let model = state.catalogue.get(&request.model)?;
    let mut planning = Planning::new(state, inventory, now_s);
    let places = planning.places(model, request);
    if places.iter().any(|site| !is_blocked(site, model)) {
        return None;
    }

    // The model may be assigned to nodes already, where its load waits for other models' requests to finish.
    let blocked: Vec<_> = places.iter().map(|site| site.id).collect();
    let permitted = planning.permitted_nodes(request);
    let priority = EvictionPriority::of(request, own);
    let (node, victims) = match planning.node_with_room(model, &permitted, request, own) {
        Some(_) if blocked.is_empty() && !planning.may_add_replica(model) => return None,
        Some(node) => (node, Vec::new()),
        None => {
            let crowded = planning.crowded_sites(model, &permitted);
            match planning.least_disruptive(&crowded, model, priority) {
                Ok(eviction) if blocked.is_empty() || !eviction.disruption.is_active => {
                    (eviction.disruption.node, eviction.victims)
                }
                Err(refusal) if blocked.is_empty() => {
                    let later = planning.least_disruptive(&crowded, model, priority.after_waiting());
                    match (later, planning.distant_node(model, &permitted, request)) {
                        (Ok(later), _) => return Some(Switch::Wait(later.disruption.node)),
                        (Err(_), Some(found)) => found,
                        (Err(lasting), None) => return lasting.or(refusal).map(Switch::Refused),
                    }
                }
                Ok(_) | Err(_) => return None,
            }
        }
    };

    if request.hints.is_job_line {
        planning.replace_for_job(node, &victims, model);
    } else {
        planning.replace(node, victims, model);
    }
    for node in blocked {
        planning.undo_switch(node, model);
    }
    planning.step().map(Switch::Step)
}

/// Whether a request that is waiting on the node `parked_on` could be served by another node, where its model's load
/// would not have to wait for other models' requests.
pub fn has_other_place(
    state: &ClusterState,
    inventory: &Inventory,
    request: &Request,
    parked_on: NodeId,
    now_s: u64,
) -> bool {
    let Some(model) = state.catalogue.get(&request.model) else {
        return false;
    };

    let planning = Planning::new(state, inventory, now_s);
    planning.places(model, request).into_iter().any(|site| {
        let can_load = site.stores_same(model) && !site.has_failed(model);
        site.id != parked_on && can_load && !is_blocked(site, model)
    })
}

/// Returns the `models` that are not placed, but that a request could get loaded by evicting other models. Assumes the
/// best case, in which the request arrives at the evicting node's own endpoint.
pub fn switchable<'m>(
    state: &ClusterState,
    inventory: &Inventory,
    models: impl IntoIterator<Item = &'m ModelName>,
    now_s: u64,
) -> BTreeSet<ModelName> {
    let mut planning = Planning::new(state, inventory, now_s);
    let declining = inventory.iter().filter(|(_, node)| !node.audience.is_team());
    let origins: Vec<_> = [None].into_iter().chain(declining.map(|(id, _)| Some(*id))).collect();

    let mut found = BTreeSet::new();
    for model in planning.records(models.into_iter()) {
        let mut request = Request::new(model.name.clone());
        for origin in &origins {
            request.hints.origin = *origin;
            if planning.switches_at_own_endpoint(model, &request) {
                found.insert(model.name.clone());
            }
        }
    }
    found
}

/// Whether a model's load on a node has to wait for evicted models to finish their requests.
fn is_blocked(site: &Site<'_>, model: &ModelRecord) -> bool {
    let mut leaving = site.node.loaded.iter().filter(|loaded| !site.holds.contains(loaded));
    !site.node.loaded.contains(&model.name) && leaving.any(|other| is_active(site, other))
}

/// Whether a model is serving requests on a node, or did so within `IDLE_S`.
fn is_active(site: &Site<'_>, model: &ModelName) -> bool {
    let reported = site.reported_use(model);
    site.node.busy.contains(model)
        || reported.is_some_and(|used| used.class.is_some() && used.idle_s < IDLE_S)
}

impl<'a> Planning<'a> {
    fn switches_at_own_endpoint(&mut self, model: &'a ModelRecord, request: &Request) -> bool {
        if !self.places(model, request).is_empty() {
            return false;
        }

        let crowded = self.crowded_sites(model, &self.permitted_nodes(request));
        let mut sites = crowded.iter().filter_map(|id| self.sites.get(id));
        sites.any(|site| self.giving_way(site, model, EvictionPriority::of(request, Some(site.id))).is_ok())
    }

    /// Cancels a pending switch to `model` on a node, because a better node was found. The evicted models that are
    /// still loaded are assigned again.
    fn undo_switch(&mut self, node: NodeId, model: &'a ModelRecord) {
        let Some(site) = self.sites.get(&node) else {
            return;
        };
        let leaving = self.records(site.node.loaded.iter().filter(|loaded| !site.holds.contains(loaded)));
        if self.state.placement.policy(&model.name).keeps_on(node)
            || !self.unload(node, &model.name, "an idle node takes it instead".into())
        {
            return;
        }

        for other in leaving {
            if self.can_load(node, other, &self.state.placement.policy(&other.name)) {
                self.load(node, other, "it is in use, and need not give way any more".into());
            }
        }
    }

    /// The nodes on which a request's model is placed, and that may serve the request.
    fn places(&self, model: &ModelRecord, request: &Request) -> Vec<&Site<'a>> {
        let policy = self.state.placement.policy(&model.name);
        let holders = self.sites.values().filter(|site| site.is_place_of(model, &policy));
        holders.filter(|site| self.may_answer(site, request)).collect()
    }

    fn may_answer(&self, site: &Site<'a>, request: &Request) -> bool {
        self.state.rank_for(RequestScope::of(request), site.id, site.node.audience).is_some()
    }

    fn permitted_nodes(&self, request: &Request) -> Vec<NodeId> {
        self.sites.values().filter(|site| self.may_answer(site, request)).map(|site| site.id).collect()
    }

    /// The `permitted` nodes that store the model without having it assigned, and could load it after evicting other
    /// models.
    fn crowded_sites(&mut self, model: &'a ModelRecord, permitted: &[NodeId]) -> Vec<NodeId> {
        let policy = self.state.placement.policy(&model.name);
        if policy.replicas == Replicas::Count(0) {
            return Vec::new();
        }

        let mut usable = Vec::new();
        for site in self.sites.values_mut().filter(|site| permitted.contains(&site.id)) {
            // Nothing is evicted on a node that the model was moved off, although `unplaced` would allow the load.
            site.unplaced.remove(&model.name);
            let is_new_place = site.stored(model).is_some() && !site.holds.contains(&model.name);
            if is_new_place && site.may_take(model, &policy).is_ok() && site.could_ever_run(model) {
                usable.push(site.id);
                site.unplaced.insert(&model.name);
            }
        }
        usable
    }

    /// Picks the least disruptive switch on any of these nodes. If none can evict, the error is the first reason given.
    fn least_disruptive(
        &self,
        nodes: &[NodeId],
        model: &ModelRecord,
        priority: EvictionPriority,
    ) -> Result<Eviction, Option<String>> {
        let mut evictions = Vec::new();
        let mut refusal = None;
        for site in nodes.iter().filter_map(|id| self.sites.get(id)) {
            match self.giving_way(site, model, priority) {
                Ok(victims) => evictions.push(self.eviction(site, &victims, priority)),
                Err(why) => refusal = refusal.or(why),
            }
        }
        evictions.into_iter().min_by_key(|eviction| eviction.disruption).ok_or(refusal)
    }

    fn eviction(&self, site: &Site<'a>, victims: &[&ModelRecord], priority: EvictionPriority) -> Eviction {
        let victims: Vec<_> = victims.iter().map(|victim| victim.name.clone()).collect();
        let is_last = |victim| self.other_shared_replicas(site, victim).next().is_none();
        let disruption = Disruption {
            takes_last_replica: priority.is_line && victims.iter().any(is_last),
            // Models that the plan has already removed from the node have to finish their requests too.
            is_active: site.node.loaded.iter().any(|loaded| {
                (victims.contains(loaded) || !site.holds.contains(loaded)) && is_active(site, loaded)
            }),
            latest_use_s: self.latest_use_s(&victims),
            models: victims.len(),
            node: site.id,
        };
        Eviction { disruption, victims }
    }
}
