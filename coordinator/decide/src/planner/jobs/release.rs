//! Removes a batch job's temporary replicas, so that the models they evicted are loaded again and the other models on
//! the node get their context length back.
//!
//! A replica that evicted nothing and leaves other models enough context stays, because the default policy would load
//! the stored model again.

use pomona_common::{MachineRole, ModelRecord, NodeId};

use super::backlog::backlogs;
use super::room::{GRACE_S, UNUSED_S};
use crate::planner::copies::SHARED_REPLICAS;
use crate::planner::fit::Site;
use crate::planner::{MAX_MOVES_PER_PLAN, Planning};
use crate::records::placement::Replicas;

/// Seconds for which people must have kept a replica busy. Reports are up to a second old, so one client's requests
/// in a row can seem to run on two Macs at once.
const BUSY_S: u64 = 3;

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

    /// Rented Macs come last, since people's requests prefer the rack.
    fn job_replicas(&self) -> Vec<JobReplica<'a>> {
        let mut sites: Vec<_> = self.sites.values().collect();
        sites.sort_by_key(|site| site.record.role == MachineRole::Rented);

        let mut replicas = Vec::new();
        for site in sites {
            for model in self.records(site.holds.iter().copied()) {
                if let Some(replaced) = self.replaced_by_job(site, &model.name) {
                    let mut replaced = self.records(replaced.iter());
                    replaced.retain(|former| self.may_return(site, former));
                    replicas.push(JobReplica { node: site.id, model, replaced });
                }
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

        let has_job = self.has_job(&model.name);
        if !has_job && site.awaits(model) {
            return Some("its batch job ended before the copy");
        }
        if !self.would_stay_unloaded(site, replica) {
            return None;
        }

        let mut jobs = backlogs(self.state, self.now_s);
        jobs.retain(|job| job.model.name == model.name);
        let has_other_replica =
            |job| self.other_shared_replicas(site, &model.name).any(|other| self.may_take_lines(other, job));
        let is_last = !jobs.iter().all(has_other_replica);
        // A job with several models has no backlog, so the nodes that it may use are unknown.
        let is_spare = !has_job || (!jobs.is_empty() && !is_last);

        let least_idle_s = if has_job { UNUSED_S } else { GRACE_S };
        if site.has_failed(model) {
            Some("it could not be loaded here")
        } else if is_spare && replaced.iter().any(|former| self.lacks_replicas(former)) {
            Some("the model that it replaced has too few replicas")
        } else if is_spare && replaced.iter().any(|former| self.is_busy_everywhere(former)) {
            Some("people keep all replicas of the model that it replaced busy")
        } else {
            let is_unused = self.idle_s(site, &model.name).is_some_and(|idle_s| idle_s >= least_idle_s);
            (is_unused && !is_last).then_some("no batch job needs it here any more")
        }
    }

    /// Whether the evicted models would fit again, and no other rule would reload the job's model at once.
    fn would_stay_unloaded(&self, site: &Site<'a>, replica: &JobReplica<'a>) -> bool {
        let JobReplica { model, replaced, .. } = replica;
        let is_unwanted = !self.is_in_demand(model);
        if replaced.is_empty() {
            return is_unwanted && site.shortens_context(model);
        }

        let has_other_replica = self.other_shared_replicas(site, &model.name).next().is_some();
        replaced.iter().all(|former| site.fits(former, &[model]).is_ok())
            && (is_unwanted
                || site.has_failed(model)
                || (has_other_replica && replaced.iter().any(|former| self.is_in_demand(former))))
    }

    fn lacks_replicas(&self, model: &ModelRecord) -> bool {
        self.is_in_demand(model) && self.shared_replicas(model).count() < SHARED_REPLICAS
    }

    fn is_busy_everywhere(&self, model: &ModelRecord) -> bool {
        let is_busy = |site: &Site<'a>| {
            site.node.loaded.contains(&model.name)
                && site.reported_use(&model.name).is_some_and(|used| used.busy_s >= BUSY_S)
        };
        let has_queue =
            self.shared_replicas(model).any(|site| is_busy(site) && site.node.queued.contains(&model.name));
        // A queue beside an idle rented Mac shows that the waiting requests may not use that Mac.
        let is_unusable = |site: &Site<'a>| {
            has_queue && site.record.role == MachineRole::Rented && site.node.loaded.contains(&model.name)
        };

        self.is_in_demand(model) && self.shared_replicas(model).all(|site| is_busy(site) || is_unusable(site))
    }

    /// Replicas that are still loading count too, so that a model returns to one node at a time.
    fn shared_replicas(&self, model: &ModelRecord) -> impl Iterator<Item = &Site<'a>> {
        self.sites.values().filter(|site| site.takes_copies() && site.serves(&model.name))
    }

    fn is_in_demand(&self, model: &ModelRecord) -> bool {
        self.state.placement.is_in_demand(&model.name, self.now_s)
    }
}
