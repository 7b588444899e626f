//! Explains why a model is placed on some nodes and not on the others.

use std::collections::BTreeMap;
use std::fmt;

use pomona_common::{ModelName, ModelRecord, NodeId};

use crate::planner::fit::Site;
use crate::planner::inventory::Inventory;
use crate::planner::rejection::Rejected;
use crate::planner::score::{Score, score};
use crate::planner::{Planning, pools_of};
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
    },
    /// The node could hold the model, but others score higher or no more replicas are wanted.
    Could(Score),
    Cannot(Rejected),
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Verdict::Holds { reason, loaded, score } => {
                let state = match loaded {
                    Some(true) => "loaded",
                    Some(false) => "not loaded yet",
                    None => "away",
                };
                write!(f, "holds it ({state}): {reason}")?;
                score.iter().try_for_each(|score| write!(f, "; now {score}"))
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
    let policy = state.placement.policy(model);
    let planning = Planning::new(state, inventory, now_s);
    let sites = planning.sites;

    let mut nodes = Vec::new();
    for (id, node) in &state.nodes {
        let site = sites.get(id);
        let reason = state.plan.nodes.get(id).and_then(|target| target.models.get(model));
        let verdict = match (reason, site) {
            (Some(reason), site) => Verdict::Holds {
                reason: reason.clone(),
                loaded: site.map(|site| site.node.loaded.contains(model)),
                score: site.map(|site| score_among(site, &sites, record, &policy)),
            },
            (None, None) if !node.approved => Verdict::Cannot(Rejected::Unapproved),
            (None, None) => Verdict::Cannot(Rejected::Away),
            (None, Some(site)) => match site.could_take(record, &policy) {
                Ok(()) => Verdict::Could(score_among(site, &sites, record, &policy)),
                Err(Rejected::NotCopied) if site.takes_copies() => {
                    let is_in_demand = state.placement.is_in_demand(model, now_s);
                    Verdict::Cannot(why_no_copy(site, record, &policy, is_in_demand))
                }
                Err(rejected) => Verdict::Cannot(rejected),
            },
        };
        nodes.push((*id, verdict));
    }
    Some(Explanation { used_s: state.placement.used_s(model), policy, nodes })
}

/// A node's score for a model, given the replicas on all other nodes.
fn score_among(
    site: &Site<'_>,
    sites: &BTreeMap<NodeId, Site<'_>>,
    model: &ModelRecord,
    policy: &ModelPolicy,
) -> Score {
    let others = sites.values().filter(|other| other.id != site.id);
    let pools = policy.spread.then(|| pools_of(others, &model.name));
    score(site, model, pools.as_deref())
}

/// Explains why a model was not copied to a node that accepts automatic copies of recently requested models.
fn why_no_copy(site: &Site<'_>, model: &ModelRecord, policy: &ModelPolicy, is_in_demand: bool) -> Rejected {
    match site.could_copy(model, policy) {
        Err(rejected) => rejected,
        Ok(()) if is_in_demand => Rejected::CopyNotDue,
        Ok(()) => Rejected::NotInDemand,
    }
}
