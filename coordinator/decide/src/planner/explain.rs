//! Explains why a model is placed on some nodes and not on the others.

use std::fmt;

use pomona_common::{ModelName, ModelRecord, NodeId};

use crate::planner::Planning;
use crate::planner::inventory::Inventory;
use crate::planner::obstacle::Obstacle;
use crate::planner::order::{Claim, Reason, STORED};
use crate::planner::rejection::Rejected;
use crate::planner::score::Score;
use crate::planner::site::Site;
use crate::records::placement::ModelPolicy;
use crate::state::ClusterState;

/// A model's placement policy, and the planner's verdict on each node for it.
#[derive(Debug, Clone, PartialEq)]
pub struct Explanation {
    pub policy: ModelPolicy,
    /// Unix time of the model's last request, in seconds; 0 if it had none.
    pub used_s: u64,
    /// A verdict for every node of the cluster.
    pub nodes: Vec<(NodeId, Verdict)>,
}

/// Whether a node holds, could hold or cannot hold a model.
#[derive(Debug, Clone, PartialEq)]
pub enum Verdict {
    /// The plan assigns the model to this node.
    Holds {
        /// Why the model was placed here.
        reason: String,
        /// Whether the model is loaded; `None` while the node is disconnected.
        loaded: Option<bool>,
        /// The node's current score for the model; `None` while the node is disconnected.
        score: Option<Score>,
        /// `None` while the node is disconnected.
        claim: Option<Claim>,
    },
    /// The node could hold the model, but others score higher or no more replicas are wanted.
    Could(Score),
    Cannot(Rejected),
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Verdict::Holds { reason, loaded, score, claim } => {
                let state = match loaded {
                    Some(true) => "loaded",
                    Some(false) => "not loaded yet",
                    None => "away",
                };
                write!(f, "holds it ({state}): {reason}")?;
                score.iter().try_for_each(|score| write!(f, "; now {score}"))?;
                claim.iter().try_for_each(|claim| write!(f, "; claim: {claim}"))
            }
            Verdict::Could(score) => write!(f, "could: {score}"),
            Verdict::Cannot(rejected) => write!(f, "cannot: {rejected}"),
        }
    }
}

/// Explains a model's placement at `now_s` (Unix seconds); `None` if the model is not in the catalogue.
pub fn explain(
    state: &ClusterState,
    inventory: &Inventory,
    model: &ModelName,
    now_s: u64,
) -> Option<Explanation> {
    let record = state.catalogue.get(model)?;
    let planning = Planning::new(state, inventory, now_s);
    let want = planning.want(record, STORED);

    let mut nodes = Vec::new();
    for (id, node) in &state.nodes {
        let site = planning.sites.get(id);
        let reason = state.plan.nodes.get(id).and_then(|target| target.models.get(model));
        let verdict = match (reason, site) {
            (Some(reason), site) => Verdict::Holds {
                reason: reason.clone(),
                loaded: site.map(|site| site.node.loaded.contains(model)),
                score: site.map(|site| planning.score(site, record, &want.policy)),
                claim: site.map(|site| planning.claim(site, record)),
            },
            (None, None) if !node.approved => Verdict::Cannot(Rejected::Unapproved),
            (None, None) => Verdict::Cannot(Rejected::Away),
            (None, Some(site)) => planning.why_lacks(site, record),
        };
        nodes.push((*id, verdict));
    }
    Some(Explanation { used_s: state.placement.used_s(model), policy: want.policy, nodes })
}

impl<'a> Planning<'a> {
    fn why_lacks(&self, site: &Site<'a>, model: &'a ModelRecord) -> Verdict {
        let wanted = self.strongest_want(site, model);
        let behind = match self.room(site, &wanted) {
            _ if wanted.claim < Claim::Needed => None,
            Err(Obstacle::HasFailed) => return Verdict::Cannot(Rejected::HasFailed),
            Err(Obstacle::ModelStays(name)) => self.state.catalogue.get(name),
            Err(Obstacle::IsPersonal) => site.held().max_by_key(|held| site.need(held)),
            _ => None,
        };
        if let Some(held) = behind {
            let claim = self.claim(site, held);
            return Verdict::Cannot(Rejected::Occupied { by: held.name.clone(), claim });
        }

        let want = self.want(model, STORED);
        match site.admits(&want, &[]) {
            Ok(()) => Verdict::Could(self.score(site, model, &want.policy)),
            Err(Rejected::NotCopied) if site.takes_copies() => {
                let copy = self.want(model, (Reason::Spare, Claim::Spare));
                let not_due = if want.is_in_demand { Rejected::CopyNotDue } else { Rejected::NotInDemand };
                Verdict::Cannot(site.admits(&copy, &[]).err().unwrap_or(not_due))
            }
            Err(rejected) => Verdict::Cannot(rejected),
        }
    }
}
