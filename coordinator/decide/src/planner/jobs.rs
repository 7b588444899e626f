//! Adds temporary replicas for a long batch job on rack and rented Macs, and restores the evicted models afterwards. A
//! *line* is one request of a job.
//!
//! | module | decides |
//! |---|---|
//! | `sole_demand` | which models are in demand only because of jobs |
//! | `backlog` | whether a job lasts long enough for a further replica |
//! | `room` | whether a node can take that replica, and which models it evicts |
//! | `release` | when those models return |
//! | `speed_limit` | what a job's owner is told about its speed |

mod backlog;
mod obstacle;
mod release;
mod replica_reason;
mod room;
mod sole_demand;
mod speed_limit;

use pomona_common::{ModelRecord, NodeId};

use crate::planner::score::score;
use crate::planner::{MAX_MOVES_PER_PLAN, Planning};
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

                for victim in &victims {
                    self.unload(
                        id,
                        &victim.name,
                        format!("a long batch job of `{}` needs the memory", model.name),
                    );
                }
                self.load(id, model, replica_reason::write(&victims));
            }
        }
    }

    /// Picks the node for one more replica of a job's model, and the models to evict there. Prefers the fewest
    /// evictions, then the best score.
    fn next_job_replica(&self, backlog: &Backlog<'a>) -> Option<(NodeId, Vec<&'a ModelRecord>)> {
        let lacking = self.sites.values().filter(|site| !site.holds.contains(&backlog.model.name));
        let able = lacking.filter_map(|site| Some((site, self.room_for_job(site, backlog).ok()?)));

        let best = able
            .min_by_key(|(site, victims)| (victims.len(), -score(site, backlog.model, None).points, site.id));
        best.map(|(site, victims)| (site.id, victims))
    }
}
