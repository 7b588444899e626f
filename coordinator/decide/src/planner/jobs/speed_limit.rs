//! Explains what limits the speed of a running batch job.

use pomona_common::MachineRole;
use pomona_routing::Purpose;

use super::backlog::Backlog;
use crate::batch_slots::lines_of_key;
use crate::planner::Planning;
use crate::planner::inventory::Inventory;
use crate::planner::obstacle::Obstacle;
use crate::planner::order::{Claim, Reason};
use crate::planner::rejection::Rejected;
use crate::planner::site::Site;
use crate::records::batch_jobs::{JobRecord, JobStatus};
use crate::state::ClusterState;

const MAX_NAMED_MACHINES: usize = 3;

/// Describes what limits a job's speed. `None` unless the job is in progress and uses a single model that a node has
/// loaded.
pub fn speed_limit(
    state: &ClusterState,
    inventory: &Inventory,
    job: &JobRecord,
    now_s: u64,
) -> Option<String> {
    let model = job.spec.model.as_ref().filter(|_| job.status == JobStatus::InProgress)?;
    let planning = Planning::new(state, inventory, now_s);
    let backlog = planning.backlogs_of(model).find(|backlog| backlog.owner == job.spec.owner)?;

    let mut working = planning.replicas_for(backlog);
    working.retain(|site| site.node.loaded.contains(model));
    let slots = working.iter().map(|site| site.node.batch_slots).reduce(u32::saturating_add)?;
    let of_key = state.job_terms(backlog.owner).map_or(u32::MAX, |terms| lines_of_key(terms, Some(model)));
    if of_key < slots {
        return Some(format!("its key's concurrency lets it use {of_key} of {slots} batch slots"));
    }

    Some(planning.describe_machines(backlog))
}

impl<'a> Planning<'a> {
    fn describe_machines(&self, backlog: &Backlog<'a>) -> String {
        let shared = self.state.nodes.iter().filter(|(_, record)| record.role != MachineRole::Laptop);
        let total = shared.clone().count();
        let unused: Vec<String> = shared
            .filter_map(|(id, record)| {
                let why = match self.sites.get(id) {
                    Some(site) => self.why_unused(site, backlog)?,
                    None => Rejected::Away.to_string(),
                };
                Some(format!("{}: {why}", record.name))
            })
            .collect();

        if total == 0 {
            return "the cluster has only laptops, which keep to their power budgets".to_owned();
        }
        if unused.is_empty() {
            return format!(
                "it has every rack and rented Mac ({total}), and shares them with their other work"
            );
        }
        let named = unused[..unused.len().min(MAX_NAMED_MACHINES)].join("; ");
        format!("it has {} of {total} rack and rented Macs ({named})", total - unused.len())
    }

    /// Why a node runs none of the job's requests; `None` if it does run them.
    fn why_unused(&self, site: &Site<'a>, backlog: &Backlog<'a>) -> Option<String> {
        let model = backlog.model;
        let why = if !site.holds.contains(&model.name) {
            let obstacle = self.check_replica(site, backlog).err();
            obstacle
                .map_or_else(|| "it is about to get the model".to_owned(), |obstacle| obstacle.to_string())
        } else if !self.may_take_lines(site, backlog) {
            Obstacle::NotAllowed.to_string()
        } else if site.has_failed(model) {
            Obstacle::HasFailed.to_string()
        } else if let Some(drawback) = site.drawbacks(&model.name).bar(Purpose::JobWindow) {
            format!("it {drawback}")
        } else if site.awaits(model) {
            "it is copying the model".to_owned()
        } else if !site.node.loaded.contains(&model.name) {
            "it is loading the model".to_owned()
        } else {
            return None;
        };
        Some(why)
    }

    fn check_replica(&self, site: &Site<'a>, backlog: &Backlog<'a>) -> Result<(), Obstacle<'a>> {
        self.check_permitted(site, backlog)?;
        if self.is_only_replica(site, backlog) {
            return self.room(site, &self.want(backlog.model, (Reason::OnlyForJob, Claim::Needed))).map(drop);
        }

        self.room(site, &self.want(backlog.model, (Reason::JobShare, Claim::JobShare)))?;
        self.outlasts_copy(backlog, site)
    }
}
