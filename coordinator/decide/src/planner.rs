//! Decides which node holds which model. Pure: takes state, inventory and time, and returns the next plan, with the
//! reason for every move and for every unplaced model.
//!
//! Each plan builds on the previous plan: a node keeps a model while it may, and no stronger [`Claim`] wants the
//! memory. Scores only decide where a replica is added or which excess replica is removed. So the same inventory gives
//! the same plan, and planning again changes nothing. Disconnected nodes keep their assignments.
//!
//! | term | meaning |
//! |---|---|
//! | to hold a model | The plan assigns the model to the node. The node's *target* lists all that it holds. |
//! | to store a model | The weights are on the node's disk. |
//! | move | One load or unload in a plan. |
//! | site | A connected node, with the moves made so far. |
//! | in demand | Requested within the last hour, by anything but a batch job. |
//! | to serve the team | The node takes requests from other machines. Its owner may decline that (`node.share`). |
//! | shared machine | A rack or rented machine, as opposed to a laptop. |
//! | adopted server | Another program, such as Ollama, that serves as a node's engine. |

mod choice;
mod claims;
mod explain;
mod grants;
mod inventory;
mod jobs;
mod last_copies;
mod obstacle;
mod offers;
mod order;
mod own_copies;
mod rejection;
mod removals;
mod score;
mod site;
mod spare_copies;
mod switch;
mod unpublished;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use pomona_common::{ModelName, ModelRecord, NodeId};

use crate::records::placement::{Keep, Move, PlanStep, Replicas};
use crate::state::{ClusterState, NodeRecord};
pub use choice::MAX_CONCURRENT_COPIES;
pub use explain::{Explanation, Verdict, explain};
pub use inventory::{Inventory, NodeInventory, NodeSessionView};
pub use jobs::speed_limit;
use jobs::{Backlog, backlogs};
pub use last_copies::{LastCopy, copy_duration_s, last_copies, last_copies_on, perhaps_only_on};
pub use order::Claim;
use order::{ORDER, Reason, STORED};
pub use own_copies::{admit_own_copy, policy_allows_copy};
pub use rejection::Rejected;
pub use score::Score;
pub(crate) use site::RESERVE_DISK_BYTES;
use site::{Site, sites};
pub use spare_copies::{Kept, PRUNE_ACTION, claim_detail, latest_claim, spare_copy};
pub use switch::{Switch, awaits_turn, has_other_place, switch, switchable};
pub use unpublished::{is_unpublished, needs_operator};

/// Maximum number of loads and unloads in one plan; the next plan follows half a second later. The limit is low, so
/// that a mistake is noticed before it reaches every node.
pub const MAX_MOVES_PER_PLAN: usize = 16;

/// The result of planning.
#[derive(Debug, Clone, PartialEq)]
pub struct PlanOutcome {
    /// The changes that lead to the next plan; `None` if the current plan needs none.
    pub step: Option<PlanStep>,
    /// Models that no node holds, each with the reason.
    pub unplaced: BTreeMap<ModelName, String>,
}

/// Computes the next plan. `now_s` is Unix time in seconds.
pub fn plan(state: &ClusterState, inventory: &Inventory, now_s: u64) -> PlanOutcome {
    let mut planning = Planning::new(state, inventory, now_s);
    // Unloads come first, so that their memory is free for other models.
    planning.unload_where(Planning::why_impossible);
    planning.unload_overfull();
    planning.unload_where(Planning::why_unneeded);

    // Among equal claims, models earlier in this order get the memory.
    let mut models: Vec<_> = state.catalogue.values().filter(|model| !planning.has_expired(model)).collect();
    models.sort_by_key(|model| planning.rank(model));
    for level in ORDER {
        for &model in &models {
            planning.place(model, level);
        }
    }

    let unplaced = state.catalogue.values().filter(|model| planning.holders(&model.name).next().is_none());
    let unplaced = unplaced.map(|model| (model.name.clone(), planning.why_nowhere(model))).collect();
    PlanOutcome { step: planning.step(), unplaced }
}

/// A plan under construction. Each move updates `sites` at once, so later decisions see its effect.
struct Planning<'a> {
    state: &'a ClusterState,
    now_s: u64,
    sites: BTreeMap<NodeId, Site<'a>>,
    /// The sites that hold each model, since searching a thousand sites for every claim would take seconds.
    holders: BTreeMap<&'a ModelName, BTreeSet<NodeId>>,
    backlogs: Vec<Backlog<'a>>,
    moves: Vec<Move>,
    /// Models that only a departing node stores, and whose weights are being copied to another node.
    being_saved: BTreeSet<ModelName>,
}

impl<'a> Planning<'a> {
    fn new(state: &'a ClusterState, inventory: &'a Inventory, now_s: u64) -> Self {
        let copies = last_copies(state, inventory, now_s).into_iter();
        let being_saved = copies.filter(|copy| copy.blocked.is_none()).map(|copy| copy.model).collect();

        let sites = sites(state, inventory, now_s);
        let mut holders = BTreeMap::<_, BTreeSet<_>>::new();
        for (site, name) in sites.values().flat_map(|site| site.holds.iter().map(move |name| (site, *name))) {
            holders.entry(name).or_default().insert(site.id);
        }

        let backlogs = backlogs(state, &sites, now_s);
        Self { state, now_s, sites, holders, backlogs, moves: Vec::new(), being_saved }
    }

    /// Sort key among equal claims: `Keep::Always` first, then the most recently used, then by name.
    fn rank(&self, model: &'a ModelRecord) -> (bool, Reverse<u64>, &'a ModelName) {
        let placement = &self.state.placement;
        let kept = placement.policy(&model.name).keep == Keep::Always;
        (!kept, Reverse(placement.used_s(&model.name)), &model.name)
    }

    fn place(&mut self, model: &'a ModelRecord, level: (Reason, Claim)) {
        let want = self.want(model, level);
        self.grant_all(&want);
        if want.reason == Reason::Requested {
            // Add before removing: old replicas are unloaded only once enough others are loaded.
            self.let_go(model, &want.policy);
            self.remove_excess(model, &want.policy);
        }

        // By then a model has been offered every node that stores it.
        let last_chance = if want.is_in_demand { Reason::Requested } else { Reason::Stored };
        if want.reason == last_chance && self.allow_last_resort(model) {
            for earlier in ORDER.into_iter().filter(|(reason, _)| *reason <= last_chance) {
                self.grant_all(&self.want(model, earlier));
            }
        }
    }

    /// The connected nodes to which the plan assigns a model.
    fn holders(&self, model: &ModelName) -> impl Iterator<Item = &Site<'a>> {
        self.holders.get(model).into_iter().flatten().filter_map(|id| self.sites.get(id))
    }

    fn why_nowhere(&self, model: &'a ModelRecord) -> String {
        let want = self.want(model, STORED);
        if self.has_expired(model) {
            return "not requested within its time to live; the next request loads it".into();
        }
        if want.policy.replicas == Replicas::Count(0) {
            return "its policy asks for no replica".into();
        }
        if let Some(node) = self.offline_holder(&model.name) {
            return format!("it is on {}, which is not connected", node.name);
        }

        // Report the node that came closest to taking the model, since its reason is the most useful.
        let rejections = self.sites.values().filter_map(|site| Some((site, site.admits(&want, &[]).err()?)));
        match rejections.max_by_key(|(site, rejected)| (rejection::rank(rejected), Reverse(site.id))) {
            None | Some((_, Rejected::NotStored | Rejected::NotCopied)) => {
                "no connected node stores it".into()
            }
            Some((site, rejected)) => format!("{}: {rejected}", site.record.name),
        }
    }

    /// A disconnected node to which the plan assigns a model.
    fn offline_holder(&self, model: &ModelName) -> Option<&'a NodeRecord> {
        let mut targets = self.state.plan.nodes.iter();
        let (id, _) =
            targets.find(|(id, target)| !self.sites.contains_key(id) && target.models.contains_key(model))?;
        self.state.nodes.get(id)
    }

    fn unload(&mut self, node: NodeId, model: &ModelName, reason: String) -> bool {
        self.make_move(Move { model: model.clone(), node, load: false, reason })
    }

    /// Returns `false`, and does nothing, if the plan has reached its limit of moves.
    fn make_move(&mut self, next: Move) -> bool {
        if self.moves.len() >= MAX_MOVES_PER_PLAN {
            return false;
        }

        if let Some((site, model)) = self.sites.get_mut(&next.node).zip(self.state.catalogue.get(&next.model))
        {
            site.assign(model, next.load);
            let holders = self.holders.entry(&model.name).or_default();
            let _ = if next.load { holders.insert(site.id) } else { holders.remove(&site.id) };
        }
        self.moves.push(next);
        true
    }

    /// Returns the changes to the current plan: the moves, and the newly connected nodes. `None` if there are neither.
    fn step(self) -> Option<PlanStep> {
        let present = &self.state.plan;
        let ids = self.sites.keys().copied();
        let welcome: Vec<NodeId> = ids.filter(|id| !present.nodes.contains_key(id)).collect();
        if self.moves.is_empty() && welcome.is_empty() {
            return None;
        }
        Some(PlanStep { parent: present.id, moves: self.moves, welcome })
    }
}
