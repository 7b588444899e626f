//! Chooses the node for a wanted replica, and the models that it evicts there.

use std::cmp::Reverse;

use pomona_common::{MachineRole, ModelRecord, NodeId};
use pomona_routing::{Drawback, Drawbacks, Effect};

use crate::planner::Planning;
use crate::planner::claims::{SHARED_REPLICAS, UNUSED_S};
use crate::planner::obstacle::Obstacle;
use crate::planner::order::{Claim, Reason, Want};
use crate::planner::rejection::Rejected;
use crate::planner::site::Site;
use crate::records::placement::Replicas;

/// Maximum number of nodes that may be copying weights at once. No automatic copy starts at this limit.
pub const MAX_CONCURRENT_COPIES: usize = 4;
/// Maximum number of concurrent transfers of one model, since all of them may read from a single laptop.
const MAX_RUNNING_PER_MODEL: usize = 2;
/// Maximum number of unfinished transfers of one model, including failed transfers, so that damaged weights do not
/// spread to every node.
const MAX_UNFINISHED_PER_MODEL: usize = 4;

pub(super) struct Grant<'a> {
    pub(super) node: NodeId,
    pub(super) victims: Vec<&'a ModelRecord>,
    /// Number of nodes that could take the replica.
    pub(super) candidates: usize,
}

/// The cost of a grant. Compared field by field; the smallest wins.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Cost {
    last: Drawbacks,
    strongest_victim: Option<Claim>,
    awaits_answers: bool,
    latest_use_s: Option<u64>,
    victims: usize,
    is_laptop: bool,
    last_of_kind: Drawbacks,
    shortens_offered_context: bool,
    points: Reverse<i64>,
}

impl<'a> Planning<'a> {
    /// The cheapest grant among the eligible nodes that lack the model. Among equal costs the lowest id wins.
    pub(super) fn choose(
        &self,
        want: &Want<'a>,
        is_eligible: impl Fn(&Site<'a>) -> bool,
    ) -> Option<Grant<'a>> {
        let lacking =
            self.sites.values().filter(|site| is_eligible(site) && !site.holds.contains(&want.model.name));
        let able: Vec<_> = lacking.filter_map(|site| Some((site, self.room(site, want).ok()?))).collect();

        let (site, victims) = able.iter().min_by_key(|(site, victims)| self.cost(site, want, victims))?;
        Some(Grant { node: site.id, victims: victims.clone(), candidates: able.len() })
    }

    fn cost(&self, site: &Site<'a>, want: &Want<'a>, victims: &[&'a ModelRecord]) -> Cost {
        // A policy's replicas go by score alone, as `remove_excess` does.
        let is_automatic = want.reason >= Reason::Requested;
        Cost {
            last: site.against_replica(&want.model.name, Effect::Last),
            strongest_victim: victims.iter().map(|victim| self.claim(site, victim)).max(),
            awaits_answers: site.awaits_answers(victims),
            latest_use_s: victims.iter().map(|victim| self.state.placement.used_s(&victim.name)).max(),
            victims: victims.len(),
            is_laptop: is_automatic && site.record.role == MachineRole::Laptop,
            last_of_kind: site.against_replica(&want.model.name, Effect::LastOfKind),
            shortens_offered_context: is_automatic && self.shortens_offered_context(site, want.model, &[]),
            points: Reverse(self.score(site, want.model, &want.policy).points),
        }
    }

    /// The models that a node evicts for a want, which may be none, or else what stands in its way.
    pub(super) fn room(
        &self,
        site: &Site<'a>,
        want: &Want<'a>,
    ) -> Result<Vec<&'a ModelRecord>, Obstacle<'a>> {
        let victims = match site.admits(want, &[]) {
            Ok(()) => Vec::new(),
            Err(
                shortage @ (Rejected::TooLarge { .. }
                | Rejected::TooLargeForGpu { .. }
                | Rejected::NoMemoryNow { .. }),
            ) => self.victims(site, want, shortage)?,
            Err(rejected) => return Err(Obstacle::Rejected(rejected)),
        };
        // A counted replica that fails is unloaded, and must not come back at once.
        let is_counted = want.policy.replicas != Replicas::Everywhere;
        if site.has_given_up(want.model) && (want.waiter.is_some() || !victims.is_empty() || is_counted) {
            return Err(Obstacle::HasFailed);
        }
        if want.waiter.is_some() {
            return Ok(victims);
        }

        site.admits(want, &victims).map_err(Obstacle::Rejected)?;
        if !victims.is_empty() && want.reason != Reason::Pin && self.loads_nowhere(want.model) {
            return Err(Obstacle::HasFailed);
        }
        if want.claim == Claim::JobShare && self.shortens_offered_context(site, want.model, &victims) {
            return Err(Obstacle::ShortensContext);
        }
        if site.needs_automatic_copy(want) && !self.may_start_copy(want.model) {
            return Err(Obstacle::OtherCopiesFirst);
        }
        Ok(victims)
    }

    /// The fewest and weakest models whose eviction ends a `shortage` of memory. A needless victim would be loaded again.
    fn victims(
        &self,
        site: &Site<'a>,
        want: &Want<'a>,
        shortage: Rejected,
    ) -> Result<Vec<&'a ModelRecord>, Obstacle<'a>> {
        let Want { model, policy, waiter, .. } = want;
        let may_compress = waiter.is_some() && site.may_compress();
        let suffice = |victims: &[&ModelRecord]| match site.fits(model, victims) {
            Err(Rejected::NoMemoryNow { .. }) => may_compress,
            Ok(()) | Err(Rejected::Pressure(_)) => true,
            Err(_) => false,
        };
        let held: Vec<_> = site.held().collect();
        let is_last_resort = site.quarantines(&model.name) || site.relocates(&model.name, policy);
        if is_last_resort || suffice(&[]) || !suffice(&held) {
            return Err(Obstacle::Rejected(shortage));
        }

        let is_personal = self.is_personal(site, want);
        let (mut victims, staying): (Vec<_>, Vec<_>) = held.into_iter().partition(|other| {
            let claim = self.claim(site, other);
            claim == Claim::Leftover || (!is_personal && self.may_evict(site, want, other, claim))
        });
        if !suffice(&victims) {
            let largest = staying.into_iter().max_by_key(|other| site.need(other)).filter(|_| !is_personal);
            return Err(largest.map_or(Obstacle::IsPersonal, |other| Obstacle::ModelStays(&other.name)));
        }

        let is_idle = |other: &ModelRecord| !site.node.busy.contains(&other.name);
        victims
            .sort_by_cached_key(|other| (Reverse(self.claim(site, other)), is_idle(other), self.rank(other)));
        for spared in victims.clone() {
            let others: Vec<_> = victims.iter().copied().filter(|other| other.name != spared.name).collect();
            if suffice(&others) {
                victims = others;
            }
        }

        // Two replicas might count on the same room.
        let mut moving =
            victims.iter().filter(|victim| want.reason == Reason::Pin && self.must_move(site, victim));
        match moving.nth(1) {
            Some(second) => Err(Obstacle::ModelStays(&second.name)),
            None => Ok(victims),
        }
    }

    fn may_evict(&self, site: &Site<'a>, want: &Want<'a>, held: &'a ModelRecord, claim: Claim) -> bool {
        let (name, is_in_use) = (&held.name, matches!(claim, Claim::InUse(_)));
        let Some(is_line) = want.waiter.map(|waiter| waiter.request.hints.is_job_line) else {
            let is_within_floor = || {
                !self.is_idle_for(site, name, UNUSED_S)
                    || self.other_shared_replicas(site, name).count() < SHARED_REPLICAS
            };
            let is_spared = want.claim == Claim::JobShare && !site.lacks_source(held) && is_within_floor();
            let yields_to_pin =
                || claim == Claim::Needed && (!self.must_move(site, held) || self.new_place(held).is_some());
            return (claim < want.claim && !is_spared) || (want.reason == Reason::Pin && yields_to_pin());
        };

        // Requests of one class take turns, which the node times.
        let has_turn = claim < want.claim || (is_in_use && claim == want.claim);
        has_turn && !(is_line && site.awaits_first_line(held))
    }

    /// Whether a needed replica has to be placed elsewhere if it is evicted. Without a count, another shared one will do.
    pub(super) fn must_move(&self, site: &Site<'a>, model: &'a ModelRecord) -> bool {
        let is_counted = self.state.placement.policy(&model.name).replicas != Replicas::Everywhere;
        self.claim(site, model) == Claim::Needed
            && (is_counted || !self.other_replicas(site, &model.name).any(Site::is_shared))
    }

    /// The rack or rented Mac that would take over a replica which a pin evicts.
    pub(super) fn new_place(&self, model: &'a ModelRecord) -> Option<(Want<'a>, Grant<'a>)> {
        let is_counted = self.state.placement.policy(&model.name).replicas != Replicas::Everywhere;
        let moved =
            self.want(model, (if is_counted { Reason::Count } else { Reason::People }, Claim::Needed));
        let grant = self.choose(&moved, |site| {
            site.is_shared()
                && site.stands_in(&model.name)
                && (site.takes_copies() || !site.needs_automatic_copy(&moved))
        })?;
        Some((moved, grant))
    }

    /// Whether a node evicts only leftovers for a want, because the want may not be its owner's.
    pub(super) fn is_personal(&self, site: &Site<'a>, want: &Want<'a>) -> bool {
        let is_laptop = site.record.role == MachineRole::Laptop;
        if let Some(waiter) = want.waiter {
            return is_laptop && waiter.ingress != Some(site.id);
        }

        // The state does not record where demand came from, but a lone laptop has only its own.
        let coordinators = &self.state.coordinators;
        let is_lone = self.state.nodes.len() == 1
            && coordinators.len() <= 1
            && coordinators.values().all(|record| record.laptop);
        (is_laptop || !site.node.audience.is_team()) && !(is_lone && want.is_in_demand)
    }

    /// Whether a model has failed on two nodes and runs on none. Such a model would empty one node after another. An
    /// engine that keeps failing counts, since the model may be the cause.
    pub(super) fn loads_nowhere(&self, model: &ModelRecord) -> bool {
        let holders = || self.holders(&model.name);
        let is_failing = |site: &Site<'a>| site.drawbacks(&model.name).contains(Drawback::Failing);
        holders().filter(|site| site.has_failed(model) || is_failing(site)).nth(1).is_some()
            && !holders().any(|site| site.node.loaded.contains(&model.name) && !is_failing(site))
    }

    fn may_start_copy(&self, model: &ModelRecord) -> bool {
        let unfinished = || self.holders(&model.name).filter(|site| site.awaits(model));
        unfinished().filter(|site| site.serves(&model.name)).count() < MAX_RUNNING_PER_MODEL
            && unfinished().count() < MAX_UNFINISHED_PER_MODEL
            && self.sites.values().filter(|site| site.is_copying()).nth(MAX_CONCURRENT_COPIES - 1).is_none()
    }
}
