//! Writes and reads the reason that the plan records for a replica that was loaded for a batch job.
//!
//! Only the opening matters to this planner. Leaders up to version 0.9.0 also read the names that follow, and bring
//! these models back.

use pomona_common::{ModelName, ModelRecord};

use crate::planner::site::Site;

/// Also stands for a short job's first replica, because older coordinators know no other words.
const OPENING: &str = "for a long batch job";

impl Site<'_> {
    /// A victim that was itself loaded for a job passes its own names on.
    pub(in crate::planner) fn reason_for_job(&self, model: &ModelRecord, victims: &[&ModelRecord]) -> String {
        let replaced = victims.iter().flat_map(|victim| match self.after_opening(&victim.name) {
            Some(names) => names.split('`').skip(1).step_by(2).collect(),
            None => vec![victim.name.as_str()],
        });
        let names: Vec<_> =
            replaced.filter(|name| *name != model.name.as_str()).map(|name| format!("`{name}`")).collect();

        if names.is_empty() {
            OPENING.to_owned()
        } else {
            format!("{OPENING}, in place of {}", names.join(", "))
        }
    }

    pub(in crate::planner) fn is_for_job(&self, model: &ModelName) -> bool {
        self.after_opening(model).is_some()
    }

    /// Whether lines have used a replica and clients have not, or it was loaded for a job and has no use yet.
    pub(in crate::planner) fn serves_only_jobs(&self, model: &ModelName) -> bool {
        self.reported_use(model).map_or_else(|| self.is_for_job(model), |used| used.has_only_jobs)
    }

    /// Whether a model is coming for a job that has had no turn yet. Another job must not take the memory back.
    pub(in crate::planner) fn awaits_first_line(&self, model: &ModelRecord) -> bool {
        let is_unused = self.node.uses.as_ref().is_some_and(|uses| !uses.contains_key(&model.name));
        is_unused && self.is_for_job(&model.name) && self.serves(&model.name) && !self.lacks_source(model)
    }

    fn after_opening(&self, model: &ModelName) -> Option<&str> {
        self.state.plan.nodes.get(&self.id)?.models.get(model)?.strip_prefix(OPENING)
    }
}
