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
                let is_busy = victims.iter().any(|victim| site.node.busy.contains(&victim.name));
                let used_s = victims.iter().map(|victim| state.placement.used_s(&victim.name));
                places.push(((is_busy, used_s.max(), victims.len(), id), victims));
            }
            Err(why) => refusal = refusal.or(why),
        }
    }
    let Some(((.., id), victims)) = places.into_iter().min_by_key(|(rank, _)| *rank) else {
        return refusal.map(Switch::Refused);
    };
    let names = victims.into_iter().map(|victim| victim.name.clone());
    planning.replace(id, names.collect(), model);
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
        if policy.replicas == Replicas::Count(0) || self.has_place(model, &policy) {
            return Vec::new();
        }
        let list = self.state.fallback(request.class);
        let is_usable = |site: &&Site<'a>| {
            site.stored(model).is_some()
                && site.may_take(model, &policy).is_ok()
                && site.could_ever_run(model)
                && !request.hints.excluded.contains(&site.id)
                && self.state.rank(&list, (&model.name, &request.pools), site.id).is_some()
        };
        let usable = self.sites.values().filter(is_usable).map(|site| site.id).collect();
        let has_room = self.sites.values_mut().any(|site| {
            site.homeless.insert(&model.name);
            site.stored(model).is_some() && site.could_take(model, &policy).is_ok()
        });
        if has_room { Vec::new() } else { usable }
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
        let reason_to_stay = |other: &ModelRecord| self.reason_to_stay(site, &other.name, request);
        let (staying, mut victims): (Vec<_>, Vec<_>) =
            held.into_iter().partition(|other| reason_to_stay(other).is_some());
        if !self.fits_instead(site, model, &victims) {
            let largest = staying.into_iter().max_by_key(|other| site.need(other));
            return Err(largest.and_then(|other| {
                let (name, why) = (&other.name, reason_to_stay(other)?);
                Some(format!("`{name}` {why} on {node}, until `pomona stop {name}` unloads it there"))
            }));
        }
        for spared in victims.clone() {
            let others = Vec::from_iter(victims.iter().copied().filter(|other| other.name != spared.name));
            if self.fits_instead(site, model, &others) {
                victims = others;
            }
        }
        match victims.len() < MAX_MOVES_PER_PLAN {
            true => Ok(victims),
            false => Err(None),
        }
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
        let bytes = |models: &[&ModelRecord]| {
            let needs = models.iter().map(|model| site.need(model));
            needs.fold(0, u64::saturating_add)
        };
        let (need, freed) = (site.need(model), bytes(victims));
        let staying = bytes(&self.records(site.holds.iter().copied())).saturating_sub(freed);
        let loaded = bytes(&self.records(site.node.loaded.iter()));
        let is_available = |available: u64| {
            need.saturating_add(staying).saturating_add(RESERVE_NOW_BYTES) <= available.saturating_add(loaded)
        };
        site.room().is_some_and(|room| need <= room.saturating_add(freed))
            && (site.may_compress_for(model) || site.node.memory_available.is_none_or(is_available))
    }

    fn records<'n>(&self, names: impl Iterator<Item = &'n ModelName>) -> Vec<&'a ModelRecord> {
        names.filter_map(|name| self.state.catalogue.get(name)).collect()
    }
}
