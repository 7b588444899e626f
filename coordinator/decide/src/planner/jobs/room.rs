//! Decides whether a node can take a batch job's model, and which of its models it evicts.

use pomona_common::{MachineRole, ModelName, ModelRecord};

use super::backlog::Backlog;
use super::obstacle::JobObstacle;
use crate::planner::Planning;
use crate::planner::copies::SHARED_REPLICAS;
use crate::planner::fit::Site;
use crate::planner::giving_way::minimal_victims;
use crate::planner::rejection::Rejected;
use crate::records::placement::{Replicas, USE_STEP_S};

/// Seconds without a request on a node after which a batch job may evict a model there.
pub(super) const UNUSED_S: u64 = 15 * 60;
/// Seconds for which a temporary replica is kept after its job ends, so that a script's next job can reuse it.
pub(super) const GRACE_S: u64 = 30;
/// A single long sequence cannot use one part in this many of the KV budget: the engine reserves some of the budget for
/// short requests, and each sequence also has a fixed-size overhead.
const BUDGET_MARGIN_DIVISOR: u64 = 8;

impl<'a> Planning<'a> {
    /// The models that a node has to evict for a job's replica, or the reason why it cannot take one.
    pub(super) fn room_for_job(
        &self,
        site: &Site<'a>,
        backlog: &Backlog<'a>,
    ) -> Result<Vec<&'a ModelRecord>, JobObstacle> {
        let model = backlog.model;
        let policy = self.state.placement.policy(&model.name);
        self.check_permitted(site, backlog)?;
        if let Some(victims) = self.room_for_first(site, backlog) {
            return Ok(victims);
        }

        let victims = match site.could_copy(model, &policy) {
            Ok(()) => Vec::new(),
            Err(
                Rejected::TooLarge { .. } | Rejected::TooLargeForGpu { .. } | Rejected::NoMemoryNow { .. },
            ) if site.could_ever_run(model) && !site.holds.is_empty() => {
                self.unused_victims(site, model).ok_or(JobObstacle::ModelsStay)?
            }
            Err(rejected) => return Err(JobObstacle::Rejected(rejected)),
        };
        if self.shortens_offered_context(site, model, &victims) {
            return Err(JobObstacle::ShortensContext);
        }

        self.outlasts_copy(backlog, site)?;
        if site.stored(model).is_none() && !self.may_start_copy(model) {
            return Err(JobObstacle::OtherCopiesFirst);
        }
        Ok(victims)
    }

    /// The models to evict for a job's first replica on a rack or rented Mac, which even a short job gets, and even at
    /// the cost of a context: a laptop may shed batch work for hours. `None` if the job has one, or the node cannot.
    fn room_for_first(&self, site: &Site<'a>, backlog: &Backlog<'a>) -> Option<Vec<&'a ModelRecord>> {
        if self.replicas_for(backlog).iter().any(|other| other.takes_copies()) {
            return None;
        }

        let model = backlog.model;
        let policy = self.state.placement.policy(&model.name);
        if site.could_take_on_request(model, &policy).is_ok() {
            return Some(Vec::new());
        }
        self.room_for(site, model, &policy)
            .filter(|_| site.stored(model).is_some() || self.may_start_copy(model))
    }

    fn check_permitted(&self, site: &Site<'a>, backlog: &Backlog<'a>) -> Result<(), JobObstacle> {
        let model = backlog.model;
        let policy = self.state.placement.policy(&model.name);

        let obstacle = if site.is_barred_from(model) {
            JobObstacle::Rejected(Rejected::Private)
        } else if !site.node.audience.is_team() {
            JobObstacle::Rejected(Rejected::Declines)
        } else if site.record.role == MachineRole::Laptop || !self.may_take_lines(site, backlog) {
            JobObstacle::NotAllowed
        } else if !site.node.copy_on_demand {
            JobObstacle::CopiesAreOff
        } else if policy.replicas != Replicas::Everywhere {
            JobObstacle::ReplicaCount
        } else if site.has_given_up(model) {
            JobObstacle::HasFailed
        } else {
            return Ok(());
        };
        Err(obstacle)
    }

    /// Finds a minimal set of unused models whose eviction frees enough memory. The set must be minimal, because the
    /// planner would immediately reload a model that was evicted needlessly.
    fn unused_victims(&self, site: &Site<'a>, model: &ModelRecord) -> Option<Vec<&'a ModelRecord>> {
        let mut victims =
            self.records(site.holds.iter().copied().filter(|name| self.may_make_way(site, name)));
        site.fits(model, &victims).ok()?;

        victims.sort_by_key(|victim| self.rank(victim));
        Some(minimal_victims(victims, |others| site.fits(model, others).is_ok()))
    }

    fn may_make_way(&self, site: &Site<'a>, held: &ModelName) -> bool {
        let policy = self.state.placement.policy(held);
        let is_idle_for = |seconds| self.idle_s(site, held).is_some_and(|idle_s| idle_s >= seconds);
        let is_spare =
            is_idle_for(UNUSED_S) && self.other_shared_replicas(site, held).count() >= SHARED_REPLICAS;
        let is_left_by_job = self.replaced_by_job(site, held).is_some()
            && is_idle_for(GRACE_S)
            && !self.has_job(held)
            && !self.state.placement.is_in_demand(held, self.now_s);

        policy.replicas == Replicas::Everywhere && !policy.keeps_on(site.id) && (is_spare || is_left_by_job)
    }

    /// Seconds since a model's last request on a node; `None` while the model is busy or not loaded.
    pub(super) fn idle_s(&self, site: &Site<'a>, model: &ModelName) -> Option<u64> {
        if !site.node.loaded.contains(model) || site.node.busy.contains(model) {
            return None;
        }
        if site.node.uses.is_some() {
            return site.reported_use(model).map(|used| used.idle_s);
        }

        // Nodes up to version 0.5.0 do not report use per model, so fall back to the cluster-wide time of last use,
        // which may be up to `USE_STEP_S` seconds out of date, and says nothing about jobs.
        let idle_s = self.now_s.saturating_sub(self.state.placement.used_s(model) + USE_STEP_S);
        (!self.has_job(model)).then_some(idle_s)
    }

    /// The other rack and rented Macs that have a model loaded and will keep it.
    pub(in crate::planner) fn other_shared_replicas(
        &self,
        site: &Site<'a>,
        model: &ModelName,
    ) -> impl Iterator<Item = &Site<'a>> {
        self.sites.values().filter(move |other| {
            other.id != site.id
                && other.takes_copies()
                && other.serves(model)
                && other.node.loaded.contains(model)
        })
    }

    /// Whether loading `added` and evicting `victims` would reduce the context length advertised to clients for any
    /// model. The advertised length is the largest that any node offers.
    pub(in crate::planner) fn shortens_offered_context(
        &self,
        site: &Site<'a>,
        added: &ModelRecord,
        victims: &[&ModelRecord],
    ) -> bool {
        let budget_before = site.kv_budget_after(0, 0);
        let budget_after = site.kv_budget_after(site.need(added), site.need_of_all(victims));

        self.records(site.holds.iter().copied()).into_iter().any(|held| {
            let Some(&tokens) = site.node.contexts.get(&held.name) else {
                return false;
            };
            let bytes = held.kv_bytes_per_token.saturating_mul(tokens.into());
            let suffices = |budget: u64| {
                budget >= budget_before
                    || (tokens >= held.context && bytes <= budget - budget / BUDGET_MARGIN_DIVISOR)
            };

            let stays_here = suffices(budget_after) && victims.iter().all(|victim| victim.name != held.name);
            // Reported context lengths ignore planned loads, so check the planned KV budget too.
            let stays_elsewhere = self.other_shared_replicas(site, &held.name).any(|other| {
                other.node.contexts.get(&held.name) >= Some(&tokens) && suffices(other.kv_budget_after(0, 0))
            });
            !stays_here && !stays_elsewhere
        })
    }
}
