//! Removes a batch job's temporary replicas, so that the models they evicted are loaded again and the other models on
//! the node get their context length back.
//!
//! A replica that evicted nothing and leaves other models enough context stays, because the default policy would load
//! the stored model again.

use pomona_common::{ModelName, ModelRecord, NodeId};

use super::replica_reason;
use super::room::UNUSED_S;
use crate::planner::copies::SHARED_REPLICAS;
use crate::planner::fit::Site;
use crate::planner::{MAX_MOVES_PER_PLAN, Planning};
use crate::records::batch_jobs::JobStatus;
use crate::records::placement::Replicas;

/// Seconds for which a temporary replica is kept after its job ends, so that a script's next job can reuse it.
const GRACE_S: u64 = 30;

/// A temporary replica that was added for a batch job.
struct JobReplica<'a> {
    node: NodeId,
    model: &'a ModelRecord,
    /// The models that this replica evicted and that the node is still allowed to load again.
    replaced: Vec<&'a ModelRecord>,
}

impl<'a> Planning<'a> {
    pub(in crate::planner) fn end_job_replicas(&mut self) {
        for replica in self.job_replicas() {
            let JobReplica { node, model, replaced } = &replica;
            if self.moves.len() + replaced.len() >= MAX_MOVES_PER_PLAN {
                return;
            }
            let Some(why) = self.sites.get(node).and_then(|site| self.why_ends(site, &replica)) else {
                continue;
            };

            self.unload(*node, &model.name, why.to_owned());
            for former in replaced {
                self.load(*node, former, "back after a batch job".into());
            }
        }
    }

    fn job_replicas(&self) -> Vec<JobReplica<'a>> {
        let state = self.state;
        let mut replicas = Vec::new();
        for site in self.sites.values() {
            for (name, reason) in state.plan.nodes.get(&site.id).into_iter().flat_map(|target| &target.models)
            {
                let Some(replaced) = replica_reason::read(reason).filter(|_| site.holds.contains(name))
                else {
                    continue;
                };

                let mut replaced = self.records(replaced.iter());
                replaced.retain(|former| self.may_return(site, former));
                let model = state.catalogue.get(name);
                replicas.extend(model.map(|model| JobReplica { node: site.id, model, replaced }));
            }
        }
        replicas
    }

    fn may_return(&self, site: &Site<'a>, former: &ModelRecord) -> bool {
        let policy = self.state.placement.policy(&former.name);
        policy.replicas == Replicas::Everywhere
            && !site.holds.contains(&former.name)
            && !self.is_idle(former, &policy)
            && site.may_take(former, &policy).is_ok()
    }

    fn why_ends(&self, site: &Site<'a>, replica: &JobReplica<'a>) -> Option<&'static str> {
        let JobReplica { model, replaced, .. } = replica;
        let policy = self.state.placement.policy(&model.name);
        // An operator has since set a policy for this model, so the replica is no longer temporary.
        if policy.keeps_on(site.id) || policy.replicas != Replicas::Everywhere {
            return None;
        }

        let has_job = self.has_running_job(&model.name);
        if !has_job && site.awaits(model) {
            return Some("its batch job ended before the copy");
        }
        if !self.would_stay_unloaded(site, replica) {
            return None;
        }

        // Checks whether an evicted model now has too few replicas. Replicas that are still loading count too;
        // otherwise losing one would make every node drop the job's replica to restore the evicted model.
        let lacks_replicas = |former: &&ModelRecord| {
            let replicas =
                self.sites.values().filter(|other| other.takes_copies() && other.serves(&former.name));
            self.is_in_demand(former) && replicas.count() < SHARED_REPLICAS
        };
        let least_idle_s = if has_job { UNUSED_S } else { GRACE_S };
        if site.has_failed(model) {
            Some("it could not be loaded here")
        } else if replaced.iter().any(lacks_replicas) {
            Some("the model that it replaced has lost replicas elsewhere")
        } else {
            let is_unused = self.idle_s(site, &model.name).is_some_and(|idle_s| idle_s >= least_idle_s);
            is_unused.then_some("no batch job needs it here any more")
        }
    }

    /// Whether the evicted models would fit again, and no other rule would reload the job's model at once.
    fn would_stay_unloaded(&self, site: &Site<'a>, replica: &JobReplica<'a>) -> bool {
        let JobReplica { model, replaced, .. } = replica;
        let has_other_replica = self.other_shared_replicas(site, &model.name).next().is_some();
        let is_unwanted = !self.is_in_demand(model) || (has_other_replica && !site.is_requested(&model.name));
        if replaced.is_empty() {
            return is_unwanted && site.shortens_context(model);
        }

        replaced.iter().all(|former| site.fits(former, &[model]).is_ok())
            && (is_unwanted
                || site.has_failed(model)
                || (has_other_replica && replaced.iter().any(|former| self.is_in_demand(former))))
    }

    fn is_in_demand(&self, model: &ModelRecord) -> bool {
        self.state.placement.is_in_demand(&model.name, self.now_s)
    }

    fn has_running_job(&self, model: &ModelName) -> bool {
        let mut jobs = self.state.batches.jobs.values();
        jobs.any(|job| job.status == JobStatus::InProgress && job.spec.model.as_ref() == Some(model))
    }
}
