//! Chooses the models that a node evicts to make room for a request's model, or explains why they cannot be evicted.

use pomona_common::machine::capacity::RESERVE_NOW_BYTES;
use pomona_common::{Class, MachineRole, ModelName, ModelRecord, NodeId, Request};

use crate::planner::fit::Site;
use crate::planner::{MAX_MOVES_PER_PLAN, Planning};

/// The properties of a request that decide which models it may evict.
#[derive(Debug, Clone, Copy)]
pub(super) struct EvictionPriority {
    class: Class,
    /// Whether the request belongs to a batch job. The job retries a refused line, so a line never waits for more
    /// urgent requests.
    pub(super) is_line: bool,
    /// The node on the machine whose HTTP endpoint received the request.
    ingress: Option<NodeId>,
}

impl EvictionPriority {
    pub(super) fn of(request: &Request, ingress: Option<NodeId>) -> Self {
        Self { class: request.class, is_line: request.hints.is_job_line, ingress }
    }

    /// The priority to use when checking whether the request could evict models later, once more urgent requests have
    /// stopped using them.
    pub(super) fn after_waiting(self) -> Self {
        if self.is_line { self } else { Self { class: Class::Interactive, ..self } }
    }
}

/// Reduces `victims` to a minimal set, by dropping each model whose eviction is not needed to free enough memory.
pub(super) fn minimal_victims(
    mut victims: Vec<&ModelRecord>,
    suffice: impl Fn(&[&ModelRecord]) -> bool,
) -> Vec<&ModelRecord> {
    for candidate in victims.clone() {
        let others: Vec<_> = victims.iter().copied().filter(|other| other.name != candidate.name).collect();
        if suffice(&others) {
            victims = others;
        }
    }
    victims
}

impl<'a> Planning<'a> {
    /// Chooses the models to evict from a node so that `model` fits, for a request with this priority. The error
    /// carries a message for the user, or `None` if evicting is unnecessary or cannot help.
    pub(super) fn giving_way(
        &self,
        site: &Site<'a>,
        model: &ModelRecord,
        priority: EvictionPriority,
    ) -> Result<Vec<&'a ModelRecord>, Option<String>> {
        let placement = &self.state.placement;
        let mut held = self.records(site.holds.iter().copied());
        // Eviction is pointless if the model already fits, or would not fit even on an empty node.
        if self.fits_instead(site, model, &[]) || !self.fits_instead(site, model, &held) {
            return Err(None);
        }

        let node = &site.record.name;
        if site.has_given_up(model) {
            return Err(Some(format!("it has failed on {node}, where `pomona logs` says why")));
        }
        if site.record.role == MachineRole::Laptop && priority.ingress != Some(site.id) {
            let why = format!("{node} is a laptop, and unloads models only for requests at its own endpoint");
            return Err(Some(why));
        }

        // Sort busy and recently used models first, because `minimal_victims` tries to keep models in this order.
        held.sort_by_key(|other| (site.node.busy.contains(&other.name), placement.used_s(&other.name)));
        held.reverse();
        let (staying, victims): (Vec<_>, Vec<_>) =
            held.into_iter().partition(|other| self.reason_to_stay(site, &other.name, priority).is_some());
        if !self.fits_instead(site, model, &victims) {
            let largest = staying.into_iter().max_by_key(|other| site.need(other));
            return Err(largest.and_then(|ModelRecord { name, .. }| {
                let why = self.reason_to_stay(site, name, priority)?;
                Some(format!("`{name}` {why} on {node}, until `pomona stop {name}` unloads it there"))
            }));
        }

        let victims = minimal_victims(victims, |others| self.fits_instead(site, model, others));
        // The evictions and the load must fit within one plan's limit of loads and unloads.
        if victims.len() >= MAX_MOVES_PER_PLAN {
            return Err(None);
        }
        Ok(victims)
    }

    fn reason_to_stay(
        &self,
        site: &Site<'a>,
        held: &ModelName,
        priority: EvictionPriority,
    ) -> Option<&'static str> {
        if self.state.placement.policy(held).keeps_on(site.id) {
            return Some("is pinned or kept");
        }

        let is_busy = site.node.busy.contains(held);
        let is_in_use = if priority.is_line && site.node.uses.is_none() {
            // Nodes up to version 0.5.0 report no use per model, so fall back to the model's use in the whole cluster.
            is_busy || !self.is_settled(held)
        } else if site.node.lacks_turns {
            is_busy
        } else {
            self.most_urgent_user(site, held).is_some_and(|user| user < priority.class)
                || (priority.is_line && self.awaits_first_line(site, held))
        };
        is_in_use.then_some("is in use")
    }

    /// The most urgent request class that recently used a model on this node. Nodes up to version 0.5.0 do not report
    /// use per model; the result is then `None`, so any request may evict their models.
    fn most_urgent_user(&self, site: &Site<'a>, held: &ModelName) -> Option<Class> {
        match site.node.uses.as_ref()?.get(held) {
            Some(reported) => reported.class,
            // A newly planned model has no reported use yet. Assume interactive use, so that it is not evicted at once.
            None => (!self.is_settled(held) && site.serves(held)).then_some(Class::Interactive),
        }
    }

    /// Whether a model was planned for a job that has had no turn yet. Another job must not take the memory back.
    fn awaits_first_line(&self, site: &Site<'a>, held: &ModelName) -> bool {
        self.replaced_by_job(site, held).is_some() && site.serves(held) && site.reported_use(held).is_none()
    }

    /// Whether a model fits once the `victims` are unloaded, along with the models that the plan has already removed.
    fn fits_instead(&self, site: &Site<'a>, model: &ModelRecord, victims: &[&ModelRecord]) -> bool {
        let need = site.need(model);
        let freed = site.need_of_all(victims);
        if site.room().is_none_or(|room| need > room.saturating_add(freed)) {
            return false;
        }
        if site.may_compress_for(model) {
            return true;
        }

        // Count the memory of all loaded models as available, then subtract the models that stay.
        let staying = site.need_of_all(&self.records(site.holds.iter().copied())).saturating_sub(freed);
        let resident = site.node.loaded.iter().filter(|name| site.node.is_resident(name));
        let loaded = site.need_of_all(&self.records(resident));
        let needed = need.saturating_add(staying).saturating_add(RESERVE_NOW_BYTES);
        site.node.memory_available.is_none_or(|available| needed <= available.saturating_add(loaded))
    }

    pub(super) fn records<'n>(&self, names: impl Iterator<Item = &'n ModelName>) -> Vec<&'a ModelRecord> {
        names.filter_map(|name| self.state.catalogue.get(name)).collect()
    }
}
