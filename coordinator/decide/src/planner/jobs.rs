//! Adds temporary replicas for batch jobs, and restores the evicted models afterwards. A *line* is one request of a job.
//!
//! Lines put no model in demand. Every job gets one replica on a rack or rented Mac with room, and a long job gets
//! further ones. A line that still has no replica gets one from `switch`.
//!
//! | module | decides |
//! |---|---|
//! | `backlog` | whether a job lasts long enough for a further replica |
//! | `room` | whether a node can take that replica, and which models it evicts |
//! | `release` | when those models return |
//! | `speed_limit` | what a job's owner is told about its speed |

mod backlog;
mod obstacle;
mod release;
mod replica_reason;
mod room;
mod speed_limit;

use pomona_common::{ModelName, ModelRecord, NodeId};

use crate::planner::fit::Site;
use crate::planner::{MAX_MOVES_PER_PLAN, Planning};
use crate::records::batch_jobs::JobStatus;
use backlog::{Backlog, backlogs};
pub use speed_limit::speed_limit;

impl<'a> Planning<'a> {
    pub(super) fn add_job_replicas(&mut self) {
        for backlog in backlogs(self.state, self.now_s) {
            let model = backlog.model;
            while let Some((id, victims)) = self.next_job_replica(&backlog) {
                // The evictions and the load must fit into the same plan.
                if self.moves.len() + victims.len() >= MAX_MOVES_PER_PLAN {
                    return;
                }

                let victims: Vec<_> = victims.iter().map(|victim| victim.name.clone()).collect();
                self.replace_for_job(id, &victims, model);
            }
        }
    }

    /// Loads a job's model in place of the `victims`, with a reason that names the models to bring back. A victim that
    /// was itself loaded for a job passes its own list on.
    pub(super) fn replace_for_job(&mut self, id: NodeId, victims: &[ModelName], model: &'a ModelRecord) {
        let mut replaced = Vec::new();
        for victim in victims {
            let inherited = self.sites.get(&id).and_then(|site| self.replaced_by_job(site, victim));
            replaced.extend(inherited.unwrap_or_else(|| vec![victim.clone()]));
            self.unload(id, victim, format!("a batch job of `{}` needs the memory", model.name));
        }

        replaced.retain(|former| *former != model.name);
        self.load(id, model, replica_reason::write(&self.records(replaced.iter())));
    }

    /// The models that a job's replica has evicted; `None` if the node does not hold the model for a job.
    pub(super) fn replaced_by_job(&self, site: &Site<'a>, model: &ModelName) -> Option<Vec<ModelName>> {
        let reason = self.state.plan.nodes.get(&site.id)?.models.get(model)?;
        replica_reason::read(reason).filter(|_| site.holds.contains(model))
    }

    /// Whether a running job may need a model. The state does not list the models of a job that has several, so such a
    /// job counts for every model that was loaded for a job.
    pub(super) fn has_job(&self, model: &ModelName) -> bool {
        let mut running = self.state.batches.jobs.values().filter(|job| job.status == JobStatus::InProgress);
        running.any(|job| match &job.spec.model {
            Some(own) => own == model,
            None => self.sites.values().any(|site| self.replaced_by_job(site, model).is_some()),
        })
    }

    /// Picks the node for one more replica of a job's model, and the models to evict there. Prefers the fewest
    /// evictions, then the fewest drawbacks.
    fn next_job_replica(&self, backlog: &Backlog<'a>) -> Option<(NodeId, Vec<&'a ModelRecord>)> {
        let lacking = self.sites.values().filter(|site| !site.holds.contains(&backlog.model.name));
        let able = lacking.filter_map(|site| Some((site, self.room_for_job(site, backlog).ok()?)));

        let best = able.min_by_key(|(site, victims)| (victims.len(), self.drawbacks(site, backlog.model)));
        best.map(|(site, victims)| (site.id, victims))
    }
}
