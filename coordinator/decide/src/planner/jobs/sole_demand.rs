//! Finds the models that are in demand only because of batch jobs.
//!
//! The general rules for models in demand consider neither a job's duration nor the context length advertised to
//! clients. So such a model gets further replicas only from the rules for jobs.

use pomona_common::{Class, MachineRole, ModelName};

use super::backlog::{Backlog, backlogs};
use crate::planner::Planning;
use crate::planner::fit::Site;
use crate::records::placement::USE_STEP_S;

impl<'a> Planning<'a> {
    pub(in crate::planner) fn mark_job_demand(&mut self) {
        let backlogs = backlogs(self.state, self.now_s);
        let names = self.state.catalogue.keys();
        let models: Vec<_> = names.filter(|name| self.has_only_job_demand(name, &backlogs)).collect();

        for site in self.sites.values_mut().filter(|site| site.record.role != MachineRole::Laptop) {
            site.wanted_only_by_jobs.extend(&models);
        }
    }

    fn has_only_job_demand(&self, model: &ModelName, backlogs: &[Backlog<'a>]) -> bool {
        // The leader may record a job's last request after the job has ended, so allow `USE_STEP_S` for that.
        let last_use_s = self.state.placement.used_s(model).saturating_sub(USE_STEP_S);
        let is_last_user = self.state.batches.jobs.values().any(|job| {
            job.spec.model.as_ref() == Some(model)
                && (!job.status.has_ended() || job.times.ended_s >= Some(last_use_s))
        });
        if !is_last_user {
            return false;
        }

        let mut classes = self.sites.values().filter_map(|site| site.reported_use(model)?.class);
        let has_other_users = classes.any(|class| class < Class::Batch);

        // Until a rack or rented Mac has the model loaded, the general rules apply. Otherwise a job could wait for
        // ever.
        let answers =
            |site: &Site<'a>| site.takes_copies() && site.serves(model) && site.node.loaded.contains(model);
        let mut running = backlogs.iter().filter(|backlog| backlog.model.name == *model);
        let has_replica = self.sites.values().any(answers)
            && running.all(|backlog| self.replicas_for(backlog).into_iter().any(answers));

        has_replica && !has_other_users
    }
}
