//! Estimates how long running batch jobs will take to send their remaining requests (the *lines* of their input files).

use std::collections::BTreeMap;

use pomona_common::{BatchOwner, ModelName, ModelRecord, NodeId, Pools};

use crate::batch_slots::lines_on_node;
use crate::planner::Planning;
use crate::planner::claims::SHARED_REPLICAS;
use crate::planner::obstacle::Obstacle;
use crate::planner::site::Site;
use crate::records::batch_jobs::JobStatus;
use crate::state::ClusterState;

/// Assumed speed of copying weights from a busy node, in bytes per second. During a job, every node that has the model
/// is busy.
const COPY_BYTES_PER_S: u64 = 40 << 20;
/// Assumed speed of a copy that crosses an office's uplink, in bytes per second: 20 Mbit/s.
const FAR_COPY_BYTES_PER_S: u64 = 2_500_000;
/// Assumed speed of loading weights from an SSD, in bytes per second. `LOAD_OVERHEAD_S` is added for the time that
/// planning and status reports take.
const LOAD_BYTES_PER_S: u64 = 1 << 30;
const LOAD_OVERHEAD_S: u64 = 5;

/// The running batch jobs of one owner with one model.
pub(in crate::planner) struct Backlog<'a> {
    pub(super) model: &'a ModelRecord,
    pub(super) owner: BatchOwner,
    pub(super) pools: Pools,
    pub(super) origin: Option<NodeId>,
    /// Without the lines of jobs that have several models.
    pub(super) remaining_lines: u64,
    finished_lines: u64,
    /// Seconds since the start of the oldest job.
    elapsed_s: u64,
}

/// Groups running jobs by model and owner. The state does not list the models of a job that has several, so such a job
/// counts for every model that was loaded for a job or has just had lines.
pub(in crate::planner) fn backlogs<'a>(
    state: &'a ClusterState,
    sites: &BTreeMap<NodeId, Site<'a>>,
    now_s: u64,
) -> Vec<Backlog<'a>> {
    let has_lines = |site: &Site<'a>, model: &ModelName| {
        site.is_for_job(model)
            || site.reported_use(model).is_some_and(|used| used.has_only_jobs && used.class.is_some())
    };

    let mut found = BTreeMap::new();
    for job in state.batches.jobs.values().filter(|job| job.status == JobStatus::InProgress) {
        let models: Vec<_> = match &job.spec.model {
            Some(name) => state.catalogue.get(name).into_iter().collect(),
            None => sites
                .values()
                .flat_map(|site| site.held().filter(|held| has_lines(site, &held.name)))
                .collect(),
        };

        let owner = job.spec.owner;
        for model in models {
            let backlog = found.entry((&model.name, owner)).or_insert_with(|| Backlog {
                model,
                owner,
                pools: state.job_pools(owner),
                origin: state.job_origin(owner),
                remaining_lines: 0,
                finished_lines: 0,
                elapsed_s: 0,
            });
            if job.spec.model.is_some() {
                backlog.remaining_lines += u64::from(job.remaining());
                backlog.finished_lines += u64::from(job.totals.lines());
                backlog.elapsed_s = backlog.elapsed_s.max(now_s.saturating_sub(job.spec.created_s));
            }
        }
    }
    found.into_values().collect()
}

impl<'a> Planning<'a> {
    /// The nodes that are assigned a backlog's model, and may run its requests.
    pub(super) fn replicas_for(&self, backlog: &Backlog<'a>) -> Vec<&Site<'a>> {
        let holders = self.holders(&backlog.model.name).filter(|site| site.serves(&backlog.model.name));
        holders.filter(|site| self.may_take_lines(site, backlog)).collect()
    }

    /// Checks that the job will still have unsent requests by the time a node has copied and loaded its model.
    pub(super) fn outlasts_copy(&self, backlog: &Backlog<'a>, site: &Site<'a>) -> Result<(), Obstacle<'a>> {
        let model = backlog.model;
        let replicas = self.replicas_for(backlog);
        let working: Vec<_> = replicas.iter().filter(|site| site.node.loaded.contains(&model.name)).collect();
        // If no replica has queued requests, more Macs would not help: something else limits the job, such as its API
        // key's concurrency limit. A second replica is still added, so that the job survives the loss of a node.
        let has_queue = working.iter().any(|site| site.node.queued.contains(&model.name));
        let lacks_second = replicas.iter().filter(|site| site.takes_copies()).count() < SHARED_REPLICAS;
        if working.is_empty() || !(has_queue || lacks_second) {
            return Err(Obstacle::NoQueue);
        }

        // Count requests in flight as finished. This gives a lower bound on the remaining time, even before the first
        // request has finished.
        let in_flight: u64 = working.iter().map(|site| u64::from(lines_on_node(site.node.batch_slots))).sum();
        let unsent = backlog.remaining_lines.saturating_sub(in_flight);
        let at_present_s =
            unsent.saturating_mul(backlog.elapsed_s) / (backlog.finished_lines + in_flight).max(1);
        let with_planned_s = at_present_s.saturating_mul(working.len() as u64) / replicas.len() as u64;

        let ready_s = self.copy_s(model, site) + model.weight_bytes / LOAD_BYTES_PER_S + LOAD_OVERHEAD_S;
        if with_planned_s > ready_s { Ok(()) } else { Err(Obstacle::EndsSoon) }
    }

    /// Estimated seconds until a node has a model's weights.
    fn copy_s(&self, model: &ModelRecord, site: &Site<'a>) -> u64 {
        if site.stored(model).is_some() {
            return 0;
        }

        let gives = |other: &&Site<'a>| other.stores_same(model) && other.node.audience.is_team();
        let holders = || self.sites.values().filter(gives).map(|holder| holder.node);
        let comes_from_hub =
            site.node.uses_hub && holders().any(|holder| holder.hub_models.contains(&model.name));
        let stays_on_lan = !site.node.is_far && holders().any(|holder| !holder.is_far);

        let bytes_per_s =
            if comes_from_hub || stays_on_lan { COPY_BYTES_PER_S } else { FAR_COPY_BYTES_PER_S };
        model.disk_bytes() / bytes_per_s
    }
}
