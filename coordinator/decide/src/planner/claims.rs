//! Finds the claims of held and wanted replicas, from present facts.
//!
//! A grant evicts only weaker claims, and a replica's claim is no weaker once it is held, so the plan comes to rest.

use std::cmp::Reverse;

use pomona_common::{Class, MachineRole, ModelName, ModelRecord, limits};

use crate::planner::Planning;
use crate::planner::order::{Claim, ORDER, Reason, STORED, Want};
use crate::planner::site::Site;
use crate::records::placement::{Replicas, USE_STEP_S};

/// Replicas on shared machines that a model in demand needs, so that it survives a machine's loss.
pub(super) const SHARED_REPLICAS: usize = 2;
/// Seconds without a request on a node after which people no longer need a replica there.
pub(super) const UNUSED_S: u64 = 15 * 60;
/// Seconds for which a replica is kept after its job, so that a script's next job can reuse it.
const GRACE_S: u64 = 30;
/// Seconds for which people must have kept a replica busy. Reports are up to a second old, so one client's requests
/// in a row can seem to run on two Macs at once.
const BUSY_S: u64 = 3;
// The state records a model's use with a delay.
const _: () = assert!(limits::MODEL_IN_USE.as_secs() >= 2 * USE_STEP_S);

impl<'a> Planning<'a> {
    pub(super) fn want(&self, model: &'a ModelRecord, (reason, claim): (Reason, Claim)) -> Want<'a> {
        let policy = self.state.placement.policy(&model.name);
        let is_in_demand = self.state.placement.is_in_demand(&model.name, self.now_s);
        Want { model, policy, is_in_demand, reason, claim, waiter: None }
    }

    /// The strongest claim of a replica that the node holds.
    pub(super) fn claim(&self, site: &Site<'a>, model: &'a ModelRecord) -> Claim {
        let want = self.want(model, STORED);
        if site.lacks_source(model) {
            Claim::Stored
        } else if want.policy.keeps_on(site.id) {
            Claim::Fixed
        } else if let Some(class) = self.most_urgent_user(site, &model.name) {
            Claim::InUse(Reverse(class))
        } else if site.has_failed(model) && site.is_for_job(&model.name) && !want.policy.copies_to(site.id) {
            Claim::Leftover
        } else {
            let strongest = ORDER.into_iter().find(|(reason, _)| self.applies(*reason, site, &want));
            strongest.map_or(Claim::Leftover, |(_, claim)| claim)
        }
    }

    /// The strongest want for a replica that the node lacks, or else that of a stored model.
    pub(super) fn strongest_want(&self, site: &Site<'a>, model: &'a ModelRecord) -> Want<'a> {
        let stored = self.want(model, STORED);
        let level = ORDER.into_iter().find(|(reason, _)| self.applies(*reason, site, &stored));
        self.want(model, level.unwrap_or(STORED))
    }

    /// Whether a reason speaks for a replica that the node holds, or else for a new one.
    pub(super) fn applies(&self, reason: Reason, site: &Site<'a>, want: &Want<'a>) -> bool {
        let Want { model, ref policy, is_in_demand, .. } = *want;
        let (name, is_team) = (&model.name, site.node.audience.is_team());
        let is_held = || site.holds.contains(name);
        let is_place = |site: &Site<'a>| site.node.audience.is_team() && site.stored(model).is_some();
        let others = || self.staying(model, policy).filter(|other| other.id != site.id);
        let of_team = || others().filter(|other| other.node.audience.is_team());

        match (reason, policy.replicas) {
            (Reason::Pin, _) => policy.pins.contains(&site.id),
            // `remove_excess` ends the replicas beyond the count.
            (Reason::Count, Replicas::Count(_)) if is_held() && !site.is_owners_copy(model, policy) => true,
            (Reason::Count, Replicas::Count(count)) => {
                // An owner's copy spares the team a further copy, but no load on a shared machine.
                let is_shared_load = site.record.role != MachineRole::Laptop && site.stored(model).is_some();
                let counted =
                    of_team().filter(|other| !(is_shared_load && other.is_owners_copy(model, policy)));
                is_team && counted.count() < count as usize
            }
            (Reason::CountForOwner, Replicas::Count(count)) => {
                !is_team && of_team().next().is_none() && others().count() < count as usize
            }
            (Reason::Stored, Replicas::Count(_)) => site.is_owners_copy(model, policy),
            (Reason::Count | Reason::CountForOwner, _) | (_, Replicas::Count(_)) => false,
            (Reason::Requested, _) => {
                is_in_demand && is_place(site) && !self.other_replicas(site, name).any(is_place)
            }
            (Reason::People, _) => self.is_needed_by_people(site, want),
            (Reason::OnlyForJob, _) => self.backlogs_of(name).any(|job| {
                (is_held() || self.check_permitted(site, job).is_ok()) && self.is_only_replica(site, job)
            }),
            (Reason::JobShare, _) if is_held() => {
                self.has_job(name) || (site.serves_only_jobs(name) && !self.is_idle_for(site, name, GRACE_S))
            }
            (Reason::JobShare, _) => self.backlogs_of(name).any(|job| self.wants_share(site, job)),
            (Reason::Spare, _) => {
                is_in_demand && (is_held() || (site.takes_copies() && !site.serves_demand(&[])))
            }
            (Reason::Stored, _) if is_held() => !site.is_for_job(name),
            (Reason::Stored, _) => site.stored(model).is_some(),
        }
    }

    fn is_needed_by_people(&self, site: &Site<'a>, want: &Want<'a>) -> bool {
        let Want { model, is_in_demand, .. } = *want;
        let name = &model.name;
        let lacks_replicas = || {
            self.other_shared_replicas(site, name).nth(SHARED_REPLICAS - 1).is_none()
                || (site.stored(model).is_some() && self.are_others_busy(site, name))
        };

        // An evicted copy would lose what has arrived, and a slow line may outlast the demand.
        let is_theirs =
            site.serves(name) && (is_in_demand || site.awaits(model)) && !site.serves_only_jobs(name);
        (is_theirs && !self.is_idle_for(site, name, UNUSED_S))
            || (is_in_demand && site.takes_copies() && lacks_replicas())
    }

    /// Whether people keep all other shared replicas busy. A loading one is not busy, so a model gains one at a time.
    fn are_others_busy(&self, site: &Site<'a>, model: &ModelName) -> bool {
        let others = || self.other_shared_replicas(site, model);
        let is_busy = |other: &Site<'a>| other.reported_use(model).is_some_and(|used| used.busy_s >= BUSY_S);
        // A queue beside an idle rented Mac shows that the waiting requests may not use that Mac.
        let is_unusable = |other: &Site<'a>| {
            let is_rented_replica =
                other.record.role == MachineRole::Rented && other.node.loaded.contains(model);
            is_rented_replica && others().any(|busy| is_busy(busy) && busy.node.queued.contains(model))
        };

        others().all(|other| (other.node.loaded.contains(model) && is_busy(other)) || is_unusable(other))
    }

    /// The most urgent class of the clients that used a model on this node within `MODEL_IN_USE`.
    pub(super) fn most_urgent_user(&self, site: &Site<'a>, model: &ModelName) -> Option<Class> {
        let unused_s = self.now_s.saturating_sub(self.state.placement.used_s(model));
        let is_requested = unused_s < limits::MODEL_IN_USE.as_secs();
        let is_busy = site.node.busy.contains(model);

        match site.reported_use(model) {
            Some(used) if used.has_only_jobs => used.class.filter(|class| *class != Class::Batch),
            Some(used) => used.class.or(is_busy.then_some(Class::Batch)),
            // A newly planned model has no reported use yet, and must not be evicted at once.
            None => (is_requested && site.serves(model)).then_some(Class::Interactive),
        }
    }

    /// Whether a model is loaded on a node, and has had no request there for so many seconds.
    pub(super) fn is_idle_for(&self, site: &Site<'a>, model: &ModelName, seconds: u64) -> bool {
        let is_idle = site.reported_use(model).is_some_and(|used| used.idle_s >= seconds);
        is_idle && site.node.loaded.contains(model) && !site.node.busy.contains(model)
    }

    pub(super) fn other_shared_replicas(
        &self,
        site: &Site<'a>,
        model: &ModelName,
    ) -> impl Iterator<Item = &Site<'a>> {
        self.other_replicas(site, model).filter(|other| other.takes_copies())
    }

    /// A replica that is still loading stands in for a wanted one, but makes no held one spare.
    pub(super) fn other_replicas(
        &self,
        site: &Site<'a>,
        model: &ModelName,
    ) -> impl Iterator<Item = &Site<'a>> {
        let is_held = site.holds.contains(model);
        self.holders(model).filter(move |other| {
            let is_ready = !is_held || other.node.loaded.contains(model);
            other.id != site.id && other.serves(model) && is_ready && other.stands_in(model)
        })
    }
}
