//! Gives a long batch job the rack and rented Macs that lack its model, and gives them back afterwards.
//!
//! | module | decides |
//! |---|---|
//! | `sole_demand` | which models the rules for demand leave to these rules |
//! | `backlog` | whether a job lasts long enough for a further replica |
//! | `room` | whether a node can take that replica, and which models make way |
//! | `release` | when those models return |
//! | `speed_limit` | what a job's owner is told |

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
                // The unloads and the load go into one plan, or none of them.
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

    /// The node with the fewest unloads and then the best score, and the models that it unloads.
    fn next_job_replica(&self, backlog: &Backlog<'a>) -> Option<(NodeId, Vec<&'a ModelRecord>)> {
        let lacking = self.sites.values().filter(|site| !site.holds.contains(&backlog.model.name));
        let able = lacking.filter_map(|site| Some((site, self.room_for_job(site, backlog).ok()?)));

        let best = able
            .min_by_key(|(site, victims)| (victims.len(), -score(site, backlog.model, None).points, site.id));
        best.map(|(site, victims)| (site.id, victims))
    }
}
