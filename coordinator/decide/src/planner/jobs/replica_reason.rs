//! The reason that the plan records for a replica that was loaded for a batch job.

use pomona_common::{ModelName, ModelRecord};

use crate::planner::site::Site;

/// Stored plans have these words, also for a short job's first replica, and may have more after them.
pub(in crate::planner) const FOR_JOB: &str = "for a long batch job";

impl Site<'_> {
    pub(in crate::planner) fn is_for_job(&self, model: &ModelName) -> bool {
        let reason = self.state.plan.nodes.get(&self.id).and_then(|target| target.models.get(model));
        reason.is_some_and(|reason| reason.starts_with(FOR_JOB))
    }

    /// Whether lines have used a replica and clients have not, or it was loaded for a job and has no use yet.
    pub(in crate::planner) fn serves_only_jobs(&self, model: &ModelName) -> bool {
        self.reported_use(model).map_or_else(|| self.is_for_job(model), |used| used.has_only_jobs)
    }

    /// Whether a model is coming for a job that has had no turn yet. Another job must not take the memory back.
    pub(in crate::planner) fn awaits_first_line(&self, model: &ModelRecord) -> bool {
        let is_unused = !self.node.uses.contains_key(&model.name);
        is_unused && self.is_for_job(&model.name) && self.serves(&model.name) && !self.lacks_source(model)
    }
}
