//! Loads a stored model for a request on which no coordinator could decide.

use pomona_common::{Failure, MachineRole, Request};

use super::{Ingress, not_loaded};

impl Ingress {
    /// Returns whether the engine is worth asking.
    pub(super) async fn load_without_plan(&self, request: &Request) -> Result<bool, Failure> {
        if !self.may_load_unplanned(request) {
            return Ok(false);
        }
        let model = &request.model;
        match self.supervisor.load_alone(model.clone()).await {
            Ok(()) => Ok(true),
            Err(why) => Err(not_loaded(
                model,
                &format!("{why}, and no majority of the coordinators is reachable"),
            )),
        }
    }

    fn may_load_unplanned(&self, request: &Request) -> bool {
        let is_wanted = self.supervisor.view().borrow().wanted.contains(&request.model);
        let is_draining = self.instructions.borrow().is_draining;
        let is_teams = self.keys.role() != Some(MachineRole::Rented) && !self.coordinators.is_revoked();
        let is_target = self.list(request.class).local().is_some()
            && self.keys.is_in(&request.pools)
            && !request.hints.excluded.contains(&self.id);
        !is_wanted
            && !is_draining
            && is_teams
            && is_target
            && !request.seek.is_optional()
            && self.supervisor.killed_before.as_ref() != Some(&request.model)
            && self.check_digests(request).is_ok()
    }
}
