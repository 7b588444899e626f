//! Loads a stored model for a request while no coordinator can plan it, as on a laptop that has left after `pomona stop`.

use pomona_common::{Failure, MachineRole, Request};

use super::{Ingress, not_loaded};

impl Ingress {
    /// Does nothing for a request that this node could not answer anyway: the refusal that follows says why.
    pub(super) async fn load_if_alone(&self, request: &Request) -> Result<(), Failure> {
        let model = &request.model;
        let is_unplanned = !self.coordinators.any() || self.stays_local(model);
        if !is_unplanned || !self.may_load_for(request) {
            return Ok(());
        }
        match self.supervisor.load_alone(request).await {
            Ok(()) => Ok(()),
            Err(why) if self.coordinators.any() => Err(not_loaded(model, why)),
            Err(why) => Err(not_loaded(model, &format!("{why}, and {}", self.coordinators.why_none()))),
        }
    }

    /// Loads the model after no coordinator could decide on the request. Returns whether the engine is worth asking.
    pub(super) async fn load_without_plan(&self, request: &Request) -> Result<bool, Failure> {
        if !self.may_load_for(request) {
            return Ok(false);
        }
        let model = &request.model;
        match self.supervisor.load_alone(request).await {
            Ok(()) => Ok(true),
            Err(why) => {
                Err(not_loaded(model, &format!("{why}, and no majority of the coordinators is reachable")))
            }
        }
    }

    fn may_load_for(&self, request: &Request) -> bool {
        let is_wanted = self.supervisor.view().borrow().wanted.contains(&request.model);
        let is_draining = self.instructions.borrow().is_draining;
        let is_teams = self.keys.role() != Some(MachineRole::Rented) && !self.coordinators.is_revoked();
        let is_target = self.list(request.class).local().is_some()
            && self.keys.is_in(&request.pools)
            && request.hints.allow(self.id);
        !is_wanted
            && !is_draining
            && is_teams
            && is_target
            && self.share.check(request).is_ok()
            && !request.seek.is_optional()
            && self.supervisor.killed_before.as_ref() != Some(&request.model)
            && self.check_digests(request).is_ok()
    }
}
