//! Gives a request whose model has no place the memory of other models.
//!
//! The coordinator that has the request commits this step itself. The node decides when the models change places, so
//! that each has its turn and no answer is cut off.

use std::collections::BTreeSet;

use pomona_common::machine::capacity::RESERVE_NOW_BYTES;
use pomona_common::{Class, ClassReason, MachineRole, ModelName, ModelRecord, NodeId, Request};

use crate::planner::fit::Site;
use crate::planner::inventory::Inventory;
use crate::planner::{MAX_MOVES_PER_PLAN, Planning};
use crate::records::placement::{PlanStep, Replicas};
use crate::state::ClusterState;

/// The outcome for a request whose model fits only in place of others.
#[derive(Debug, Clone, PartialEq)]
pub enum Switch {
    Step(PlanStep),
    /// Why the others stay.
    Refused(String),
}

/// What a switch on a node takes from the users of the models that leave. Compared field by field.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Disruption {
    is_busy: bool,
    latest_use_s: Option<u64>,
    models: usize,
    node: NodeId,
}

/// Makes room for a request that came to an endpoint of the machine `own`. `None` if its model has a place, gets one
/// from the next plan, or fits nowhere.
pub fn switch(
    state: &ClusterState,
    inventory: &Inventory,
    request: &Request,
    own: Option<NodeId>,
    now_s: u64,
) -> Option<Switch> {
    let model = state.catalogue.get(&request.model)?;
    let mut planning = Planning::new(state, inventory, now_s);
    let mut places = Vec::new();
    let mut refusal = None;
    for id in planning.crowded_sites(model, request) {
        let site = planning.sites.get(&id)?;
        match planning.giving_way(site, model, request, own) {
            Ok(victims) => {
                let victims: Vec<ModelName> = victims.iter().map(|victim| victim.name.clone()).collect();
                let disruption = Disruption {
                    is_busy: victims.iter().any(|victim| site.node.busy.contains(victim)),
                    latest_use_s: planning.latest_use_s(&victims),
                    models: victims.len(),
                    node: id,
                };
                places.push((disruption, victims));
            }
            Err(why) => refusal = refusal.or(why),
        }
    }
    let Some((least, victims)) = places.into_iter().min_by_key(|(disruption, _)| *disruption) else {
        return refusal.map(Switch::Refused);
    };
    planning.replace(least.node, victims, model);
    planning.step().map(Switch::Step)
}

/// Those of `models` that a request loads in place of others, at least one at the node's own endpoint.
pub fn switchable<'m>(
    state: &ClusterState,
    inventory: &Inventory,
    models: impl IntoIterator<Item = &'m ModelName>,
    now_s: u64,
) -> BTreeSet<ModelName> {
    let mut planning = Planning::new(state, inventory, now_s);
    let mut found = BTreeSet::new();
    for model in planning.records(models.into_iter()) {
        let request = Request::new(model.name.clone());
        let crowded = planning.crowded_sites(model, &request);
        let mut sites = crowded.iter().filter_map(|id| planning.sites.get(id));
        if sites.any(|site| planning.giving_way(site, model, &request, Some(site.id)).is_ok()) {
            found.insert(request.model);
        }
    }
    found
}

impl<'a> Planning<'a> {
    /// The nodes that could answer the request once they have unloaded other models; none if any has room.
    fn crowded_sites(&mut self, model: &'a ModelRecord, request: &Request) -> Vec<NodeId> {
        let policy = self.state.placement.policy(&model.name);
        if policy.replicas == Replicas::Count(0) || self.has_place(model, &policy, &request.hints.excluded) {
            return Vec::new();
        }
        let list = self.state.fallback(request.class);
        let mut usable = Vec::new();
        for site in self.sites.values() {
            if site.stored(model).is_some()
                && site.may_take(model, &policy).is_ok()
                && site.could_ever_run(model)
                && !request.hints.excluded.contains(&site.id)
                && self.state.rank(&list, (&model.name, &request.pools), site.id).is_some()
            {
                usable.push(site.id);
            }
        }
        // The next plan gives a model without a place any node that has room, even one that it had to leave.
        for site in self.sites.values_mut().filter(|site| !request.hints.excluded.contains(&site.id)) {
            site.homeless.insert(&model.name);
            if site.stored(model).is_some() && site.could_take(model, &policy).is_ok() {
                return Vec::new();
            }
        }
        usable
    }

    /// The models that a node gives up for the request, or why it does not, if other models are the reason.
    fn giving_way(
        &self,
        site: &Site<'a>,
        model: &ModelRecord,
        request: &Request,
        own: Option<NodeId>,
    ) -> Result<Vec<&'a ModelRecord>, Option<String>> {
        let placement = &self.state.placement;
        let mut held = self.records(site.holds.iter().copied());
        // Other models are not the reason if it fits beside all of them, or not even without them.
        if self.fits_instead(site, model, &[]) || !self.fits_instead(site, model, &held) {
            return Err(None);
        }
        let node = &site.record.name;
        if site.record.role == MachineRole::Laptop && own != Some(site.id) {
            let why = format!("{node} is a laptop, and unloads models only for requests at its own endpoint");
            return Err(Some(why));
        }
        // Those that are least likely to be missed come last.
        held.sort_by_key(|other| (site.node.busy.contains(&other.name), placement.used_s(&other.name)));
        held.reverse();
        let (staying, victims): (Vec<_>, Vec<_>) =
            held.into_iter().partition(|other| self.reason_to_stay(site, &other.name, request).is_some());
        if !self.fits_instead(site, model, &victims) {
            let largest = staying.into_iter().max_by_key(|other| site.need(other));
            return Err(largest.and_then(|ModelRecord { name, .. }| {
                let why = self.reason_to_stay(site, name, request)?;
                Some(format!("`{name}` {why} on {node}, until `pomona stop {name}` unloads it there"))
            }));
        }
        let victims = self.spare_unneeded(site, model, victims);
        // The load needs a move too.
        if victims.len() >= MAX_MOVES_PER_PLAN {
            return Err(None);
        }
        Ok(victims)
    }

    /// Drops each victim in turn if the model fits without its memory.
    fn spare_unneeded(
        &self,
        site: &Site<'a>,
        model: &ModelRecord,
        mut victims: Vec<&'a ModelRecord>,
    ) -> Vec<&'a ModelRecord> {
        for spared in victims.clone() {
            let others = Vec::from_iter(victims.iter().copied().filter(|other| other.name != spared.name));
            if self.fits_instead(site, model, &others) {
                victims = others;
            }
        }
        victims
    }

    fn reason_to_stay(&self, site: &Site<'a>, held: &ModelName, request: &Request) -> Option<&'static str> {
        // A batch job retries its refused lines, so they replace only unused models.
        let is_line = request.class == Class::Batch && request.class_reason == ClassReason::Endpoint;
        let is_busy = site.node.busy.contains(held);
        if self.state.placement.policy(held).keeps_on(site.id) {
            Some("is pinned or kept")
        } else if (is_busy && (is_line || site.node.lacks_turns)) || (is_line && !self.is_settled(held)) {
            Some("is in use")
        } else {
            None
        }
    }

    /// Whether a model fits once the victims are unloaded, and all others that the plan has taken off the node.
    fn fits_instead(&self, site: &Site<'a>, model: &ModelRecord, victims: &[&ModelRecord]) -> bool {
        let need = site.need(model);
        let freed = site.need_of_all(victims);
        if site.room().is_none_or(|room| need > room.saturating_add(freed)) {
            return false;
        }
        if site.may_compress_for(model) {
            return true;
        }
        // What is loaded now counts as available, and what stays is taken from that again.
        let staying = site.need_of_all(&self.records(site.holds.iter().copied())).saturating_sub(freed);
        let loaded = site.need_of_all(&self.records(site.node.loaded.iter()));
        let needed = need.saturating_add(staying).saturating_add(RESERVE_NOW_BYTES);
        site.node.memory_available.is_none_or(|available| needed <= available.saturating_add(loaded))
    }

    fn records<'n>(&self, names: impl Iterator<Item = &'n ModelName>) -> Vec<&'a ModelRecord> {
        names.filter_map(|name| self.state.catalogue.get(name)).collect()
    }
}
