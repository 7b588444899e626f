//! Chooses a node with room for a request that has no replica which it may use. `switch` evicts models if there is none.

use std::cmp::Reverse;

use pomona_common::{MachineRole, ModelName, ModelRecord, NodeId, Request};

use crate::planner::Planning;
use crate::planner::fit::Site;
use crate::planner::score::score;
use crate::records::placement::Replicas;

impl<'a> Planning<'a> {
    /// The best of the `permitted` nodes that stores the model and has room for it. `own` is the node whose endpoint
    /// received the request.
    pub(super) fn node_with_room(
        &mut self,
        model: &'a ModelRecord,
        permitted: &[NodeId],
        request: &Request,
        own: Option<NodeId>,
    ) -> Option<NodeId> {
        // Demand for a model without any replica loads it on colleagues' laptops anyway.
        let is_unplaced = !self.has_place(model, &self.state.placement.policy(&model.name));
        let takes_any_laptop = is_unplaced && !request.hints.is_job_line;
        let counts = |site: &Site<'a>| {
            takes_any_laptop || site.record.role != MachineRole::Laptop || Some(site.id) == own
        };
        if let Some(node) = self.best_with_room(model, permitted, counts) {
            return Some(node);
        }

        // The last resort, as in `place`. Beside another replica, the next plan would unload the model again.
        if is_unplaced {
            for site in self.sites.values_mut() {
                site.unplaced.insert(&model.name);
            }
        }
        self.best_with_room(model, permitted, counts)
    }

    /// A node for a request that none of the `permitted` nodes can serve from its store, with the unused models that
    /// leave there: a rack or rented Mac that copies the weights, or else, for a job, a laptop that has them.
    pub(super) fn distant_node(
        &self,
        model: &'a ModelRecord,
        permitted: &[NodeId],
        request: &Request,
    ) -> Option<(NodeId, Vec<ModelName>)> {
        let policy = self.state.placement.policy(&model.name);
        let sites = || permitted.iter().filter_map(|id| self.sites.get(id));
        if sites().any(|site| site.serves(&model.name)) || !self.may_add_replica(model) {
            return None;
        }

        let may_copy = policy.replicas == Replicas::Everywhere && self.may_start_copy(model);
        let lacking =
            sites().filter(|site| site.stored(model).is_none() && !site.holds.contains(&model.name));
        let able = lacking.filter(|site| may_copy && site.takes_copies() && !site.has_given_up(model));
        let copy = able
            .filter_map(|site| Some((site, self.room_for(site, model, &policy)?)))
            .min_by_key(|(site, victims)| (victims.len(), self.drawbacks(site, model)));
        if let Some((site, victims)) = copy {
            return Some((site.id, victims.iter().map(|victim| victim.name.clone()).collect()));
        }

        let laptop = self.best_with_room(model, permitted, |_| request.hints.is_job_line)?;
        Some((laptop, Vec::new()))
    }

    /// Whether the model's policy allows one more replica than the plan has. Disconnected nodes count, because the
    /// leader may still reach them, and would remove the surplus at once.
    pub(super) fn may_add_replica(&self, model: &ModelRecord) -> bool {
        let planned = self.state.plan.nodes.values().filter(|target| target.models.contains_key(&model.name));
        match self.state.placement.policy(&model.name).replicas {
            Replicas::Everywhere => true,
            Replicas::Count(count) => planned.count() < count as usize,
        }
    }

    fn best_with_room(
        &self,
        model: &ModelRecord,
        permitted: &[NodeId],
        counts: impl Fn(&Site<'a>) -> bool,
    ) -> Option<NodeId> {
        let policy = self.state.placement.policy(&model.name);
        let sites = permitted.iter().filter_map(|id| self.sites.get(id)).filter(|site| counts(site));
        let storing = sites.filter(|site| site.stored(model).is_some() && !site.holds.contains(&model.name));
        let able = storing
            .filter(|site| !site.has_given_up(model) && site.could_take_on_request(model, &policy).is_ok());
        able.min_by_key(|site| self.drawbacks(site, model)).map(|site| site.id)
    }

    pub(super) fn drawbacks(&self, site: &Site<'a>, model: &ModelRecord) -> Drawbacks {
        Drawbacks {
            is_laptop: site.record.role == MachineRole::Laptop,
            shortens_offered_context: self.shortens_offered_context(site, model, &[]),
            points: Reverse(score(site, model, None).points),
        }
    }
}

/// The cost of a replica on one node. Compared field by field; the smallest wins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Drawbacks {
    is_laptop: bool,
    shortens_offered_context: bool,
    points: Reverse<i64>,
}
