//! Finds the models that one node gives up for a request, or why they stay.

use pomona_common::machine::capacity::RESERVE_NOW_BYTES;
use pomona_common::{Class, MachineRole, ModelName, ModelRecord, NodeId, Request};

use crate::planner::fit::Site;
use crate::planner::{MAX_MOVES_PER_PLAN, Planning};

/// What entitles a request to the memory of other models.
#[derive(Debug, Clone, Copy)]
pub(super) struct MemoryClaim {
    class: Class,
    /// A batch job retries its refused lines, so they replace only unused models.
    is_line: bool,
    /// The node at whose machine's endpoint the request came in.
    ingress: Option<NodeId>,
}

impl MemoryClaim {
    pub(super) fn of(request: &Request, ingress: Option<NodeId>) -> Self {
        Self { class: request.class, is_line: request.hints.is_job_line, ingress }
    }

    /// The claim that it has once no more urgent class uses the models in its way.
    pub(super) fn after_waiting(self) -> Self {
        Self { class: Class::Interactive, ..self }
    }
}

/// Drops each victim in turn if the memory of the others suffices.
pub(super) fn spare_unneeded(
    mut victims: Vec<&ModelRecord>,
    suffice: impl Fn(&[&ModelRecord]) -> bool,
) -> Vec<&ModelRecord> {
    for spared in victims.clone() {
        let others: Vec<_> = victims.iter().copied().filter(|other| other.name != spared.name).collect();
        if suffice(&others) {
            victims = others;
        }
    }
    victims
}

impl<'a> Planning<'a> {
    /// The models that a node gives up for the claim, or why it does not, if other models are the reason.
    pub(super) fn giving_way(
        &self,
        site: &Site<'a>,
        model: &ModelRecord,
        claim: MemoryClaim,
    ) -> Result<Vec<&'a ModelRecord>, Option<String>> {
        let placement = &self.state.placement;
        let mut held = self.records(site.holds.iter().copied());
        // Other models are not the reason if it fits beside all of them, or not even without them.
        if self.fits_instead(site, model, &[]) || !self.fits_instead(site, model, &held) {
            return Err(None);
        }

        let node = &site.record.name;
        if site.has_given_up(model) {
            return Err(Some(format!("it has failed on {node}, where `pomona logs` says why")));
        }
        if site.record.role == MachineRole::Laptop && claim.ingress != Some(site.id) {
            let why = format!("{node} is a laptop, and unloads models only for requests at its own endpoint");
            return Err(Some(why));
        }

        // The models that are least likely to be missed come last.
        held.sort_by_key(|other| (site.node.busy.contains(&other.name), placement.used_s(&other.name)));
        held.reverse();
        let (staying, victims): (Vec<_>, Vec<_>) =
            held.into_iter().partition(|other| self.reason_to_stay(site, &other.name, claim).is_some());
        if !self.fits_instead(site, model, &victims) {
            let largest = staying.into_iter().max_by_key(|other| site.need(other));
            return Err(largest.and_then(|ModelRecord { name, .. }| {
                let why = self.reason_to_stay(site, name, claim)?;
                Some(format!("`{name}` {why} on {node}, until `pomona stop {name}` unloads it there"))
            }));
        }

        let victims = spare_unneeded(victims, |others| self.fits_instead(site, model, others));
        // The load needs a move too.
        if victims.len() >= MAX_MOVES_PER_PLAN {
            return Err(None);
        }
        Ok(victims)
    }

    fn reason_to_stay(&self, site: &Site<'a>, held: &ModelName, claim: MemoryClaim) -> Option<&'static str> {
        if self.state.placement.policy(held).keeps_on(site.id) {
            return Some("is pinned or kept");
        }

        let is_busy = site.node.busy.contains(held);
        let is_in_use = if claim.is_line && site.node.uses.is_none() {
            // A node up to 0.5.0 does not tell, so the model's use in the whole cluster counts.
            is_busy || !self.is_settled(held)
        } else if claim.is_line {
            is_busy || self.most_urgent_user(site, held).is_some()
        } else if site.node.lacks_turns {
            is_busy
        } else {
            self.most_urgent_user(site, held).is_some_and(|user| user < claim.class)
        };
        is_in_use.then_some("is in use")
    }

    /// The most urgent class that uses a held model. A node up to 0.5.0 does not tell, and its models take turns.
    fn most_urgent_user(&self, site: &Site<'a>, held: &ModelName) -> Option<Class> {
        match site.node.uses.as_ref()?.get(held) {
            Some(reported) => reported.class,
            // A model that was just planned has no reported use yet. Assume that an editor wants it.
            None => (!self.is_settled(held) && site.serves(held)).then_some(Class::Interactive),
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

    pub(super) fn records<'n>(&self, names: impl Iterator<Item = &'n ModelName>) -> Vec<&'a ModelRecord> {
        names.filter_map(|name| self.state.catalogue.get(name)).collect()
    }
}
