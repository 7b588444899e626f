//! The facts that batch jobs add to claims. A *line* is one request of a job, and puts no model in demand.

mod backlog;
pub(super) mod replica_reason;
mod speed_limit;

use pomona_common::{MachineRole, ModelName};

use crate::fallback::RequestScope;
use crate::planner::Planning;
use crate::planner::obstacle::Obstacle;
use crate::planner::rejection::Rejected;
use crate::planner::site::Site;
use crate::records::placement::Replicas;
pub(super) use backlog::{Backlog, backlogs};
pub use speed_limit::speed_limit;

impl<'a> Planning<'a> {
    pub(super) fn has_job(&self, model: &ModelName) -> bool {
        self.backlogs_of(model).next().is_some()
    }

    pub(super) fn backlogs_of(&self, model: &ModelName) -> impl Iterator<Item = &Backlog<'a>> {
        self.backlogs.iter().filter(move |backlog| backlog.model.name == *model)
    }

    /// Whether a job has no other shared machine. A laptop does not count, since it may shed batch work for hours.
    pub(super) fn is_only_replica(&self, site: &Site<'a>, backlog: &Backlog<'a>) -> bool {
        let mut others = self.other_shared_replicas(site, &backlog.model.name);
        self.may_take_lines(site, backlog) && !others.any(|other| self.may_take_lines(other, backlog))
    }

    pub(super) fn wants_share(&self, site: &Site<'a>, backlog: &Backlog<'a>) -> bool {
        self.check_permitted(site, backlog).is_ok() && self.outlasts_copy(backlog, site).is_ok()
    }

    /// Checks that the planner may add a replica for a job on this node.
    pub(super) fn check_permitted(&self, site: &Site<'a>, backlog: &Backlog<'a>) -> Result<(), Obstacle<'a>> {
        let model = backlog.model;
        let obstacle = if site.is_barred_from(model) {
            Obstacle::Rejected(Rejected::Private)
        } else if !site.node.audience.is_team() {
            Obstacle::Rejected(Rejected::Declines)
        } else if site.record.role == MachineRole::Laptop || !self.may_take_lines(site, backlog) {
            Obstacle::NotAllowed
        } else if let Err(rejected) = site.may_receive(model) {
            Obstacle::Rejected(rejected)
        } else if !site.node.copy_on_demand {
            Obstacle::CopiesAreOff
        } else if self.state.placement.policy(&model.name).replicas != Replicas::Everywhere {
            Obstacle::ReplicaCount
        } else if site.has_given_up(model) {
            Obstacle::HasFailed
        } else if backlog.remaining_lines == 0 {
            Obstacle::NoQueue
        } else {
            return Ok(());
        };
        Err(obstacle)
    }

    fn may_take_lines(&self, site: &Site<'a>, backlog: &Backlog<'a>) -> bool {
        let scope = RequestScope::of_batch(&backlog.model.name, &backlog.pools, backlog.origin);
        self.state.rank_for(scope, site.id, site.node.audience).is_some()
    }
}
