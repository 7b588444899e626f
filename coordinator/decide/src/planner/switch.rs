//! Places a request's model if the request has no replica that it may use: on a node with room, or else in place of
//! other models (a model *switch*).
//!
//! The coordinator that received the request commits the resulting plan change itself, and repeats the choice while the
//! request waits. The node decides when exactly the models are swapped, so until then the plan is only a *promise*.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use pomona_common::{Class, ModelName, NodeId, Request};
use pomona_routing::{Drawback, Effect};

use crate::fallback::RequestScope;
use crate::planner::Planning;
use crate::planner::choice::Grant;
use crate::planner::inventory::Inventory;
use crate::planner::order::{Claim, Reason, STORED, Waiter, Want};
use crate::planner::site::{Site, sites};
use crate::records::placement::{Move, PlanStep, Replicas};
use crate::state::ClusterState;

/// The outcome for a request without a replica that it may use.
#[derive(Debug, Clone, PartialEq)]
pub enum Switch {
    Step(PlanStep),
    /// More urgent requests are using the models that would be evicted. The request waits on this node, and the plan is
    /// not changed until those models are unused.
    Wait(NodeId),
    /// The reason why the other models cannot be evicted.
    Refused(String),
}

/// Decides where a request's model is loaded, and which models it evicts. `own` is the node whose endpoint received the
/// request. Returns `None` if the request has a replica, or if no node can take the model.
pub fn switch(
    state: &ClusterState,
    inventory: &Inventory,
    request: &Request,
    own: Option<NodeId>,
    now_s: u64,
) -> Option<Switch> {
    let mut planning = Planning::new(state, inventory, now_s);
    let mut want = planning.want_of(Waiter { request, ingress: own })?;
    if !planning.places(&want).all(|site| is_blocked(site, request)) {
        return None;
    }

    let promised: Vec<_> = planning.places(&want).map(|site| site.id).collect();
    // Unless its promise is void, a parked request moves only to an idle node, or requests of one class would hop.
    let needs_idle = !planning.places(&want).all(|site| is_outranked(site, request.class));
    // A job share beyond the policy's count would be removed at once.
    let may_replace = want.claim != Claim::JobShare;
    let is_switch = |grant: &Grant<'_>| may_replace && !grant.victims.is_empty();
    let grant = match planning.nearby(&want, needs_idle) {
        Some(grant) if is_switch(&grant) || !promised.is_empty() || planning.may_add(&want) => grant,
        None if promised.is_empty() => {
            // A job retries a refused line, so only other requests wait for more urgent ones.
            if !request.hints.is_job_line {
                want.claim = Claim::InUse(Reverse(Class::Interactive));
            }
            match (planning.nearby(&want, false), planning.distant(&want)) {
                (Some(later), _) => return Some(Switch::Wait(later.node)),
                (None, Some(grant)) => grant,
                (None, None) => return planning.refusal(&want).map(Switch::Refused),
            }
        }
        None if request.hints.is_job_line && !needs_idle => planning.distant(&want)?,
        Some(_) | None => return None,
    };

    planning.carry_out(&want, &grant).then_some(())?;
    for node in promised {
        planning.undo_switch(node, &want);
    }
    planning.step().map(Switch::Step)
}

/// Whether a request that is waiting on the node `parked_on` could be served by another node, where its model's load
/// would not have to wait for other models' requests.
pub fn has_other_place(
    state: &ClusterState,
    inventory: &Inventory,
    request: &Request,
    parked_on: NodeId,
    now_s: u64,
) -> bool {
    let planning = Planning::new(state, inventory, now_s);
    planning.want_of(Waiter { request, ingress: None }).is_some_and(|want| {
        let can_load = |site: &Site<'_>| site.stores_same(want.model) && !site.has_failed(want.model);
        planning
            .places(&want)
            .any(|site| site.id != parked_on && can_load(site) && !is_blocked(site, request))
    })
}

/// Whether a request's model is promised to a node that will load it within the evicted models' turn.
pub fn awaits_turn(
    state: &ClusterState,
    inventory: &Inventory,
    request: &Request,
    node: NodeId,
    now_s: u64,
) -> bool {
    let sites = sites(state, inventory, now_s);
    sites.get(&node).is_some_and(|site| site.serves(&request.model) && !is_outranked(site, request.class))
}

/// Returns the `models` that are not placed, but that a request could get loaded by evicting other models. Assumes the
/// best case, in which the request arrives at the evicting node's own endpoint.
pub fn switchable<'m>(
    state: &ClusterState,
    inventory: &Inventory,
    models: impl IntoIterator<Item = &'m ModelName>,
    now_s: u64,
) -> BTreeSet<ModelName> {
    let planning = Planning::new(state, inventory, now_s);
    let switches_on = |site: &Site<'_>, model: &ModelName| {
        let mut request = Request::new(model.clone());
        request.hints.origin = (!site.node.audience.is_team()).then_some(site.id);
        planning.want_of(Waiter { request: &request, ingress: Some(site.id) }).is_some_and(|want| {
            let evicts = || planning.room(site, &want).is_ok_and(|victims| !victims.is_empty());
            can_answer_from_store(site, &want) && planning.places(&want).next().is_none() && evicts()
        })
    };

    let found =
        models.into_iter().filter(|model| planning.sites.values().any(|site| switches_on(site, model)));
    found.cloned().collect()
}

impl<'a> Planning<'a> {
    /// `None` if the model is unknown, or its policy asks for no replica.
    fn want_of(&self, waiter: Waiter<'a>) -> Option<Want<'a>> {
        let Request { model, class, hints, .. } = waiter.request;
        let model = self.state.catalogue.get(model)?;
        let reason = if hints.is_job_line { Reason::OnlyForJob } else { Reason::Requested };
        // Lines that are set aside for a larger Mac get a further replica, whose claim will be no stronger when held.
        let is_further = hints.is_job_line && !hints.only_nodes.is_empty() && self.has_place(model);
        let claim = if is_further { Claim::JobShare } else { Claim::InUse(Reverse(*class)) };

        let want = Want { waiter: Some(waiter), ..self.want(model, (reason, claim)) };
        (want.policy.replicas != Replicas::Count(0)).then_some(want)
    }

    /// A grant on a permitted node that stores the model. With `needs_idle`, the node has no answers to wait for.
    fn nearby(&mut self, want: &Want<'a>, needs_idle: bool) -> Option<Grant<'a>> {
        // Demand for a model without any replica loads it on colleagues' laptops anyway.
        let takes_any_laptop = want.reason == Reason::Requested && !self.has_place(want.model);
        let choose = |planning: &Self| {
            planning.choose(want, |site| {
                let is_near = takes_any_laptop || !planning.is_personal(site, want);
                // An unwell node is idle because requests avoid it.
                let is_no_better = || {
                    !site.against_replica(&want.model.name, Effect::Last).is_empty()
                        || planning.room(site, want).is_ok_and(|victims| site.awaits_answers(&victims))
                };
                is_near && can_answer_from_store(site, want) && !(needs_idle && is_no_better())
            })
        };

        let grant = choose(self);
        let has_room = grant.as_ref().is_some_and(|grant| grant.victims.is_empty());
        if !has_room && self.allow_last_resort(want.model) { choose(self) } else { grant }
    }

    /// A shared machine that copies the weights, or else, for a job, a colleague's laptop that has them.
    fn distant(&self, want: &Want<'a>) -> Option<Grant<'a>> {
        let name = &want.model.name;
        let is_coming =
            |site: &Site<'a>| site.serves(name) && site.awaits(want.model) && may_answer(site, want);
        if self.holders(name).any(is_coming) || !self.may_add(want) {
            return None;
        }

        let copy = self.want(want.model, (want.reason, want.claim.min(Claim::Needed)));
        let may_copy = |site: &Site<'a>| {
            let is_able =
                site.takes_copies() && site.needs_automatic_copy(&copy) && !site.has_given_up(want.model);
            is_able && may_answer(site, want)
        };
        let has_weights =
            |site: &Site<'a>| want.reason == Reason::OnlyForJob && can_answer_from_store(site, want);
        self.choose(&copy, may_copy).or_else(|| self.choose(want, has_weights))
    }

    fn refusal(&self, want: &Want<'a>) -> Option<String> {
        let mut storing = self.sites.values().filter(|site| can_answer_from_store(site, want));
        storing.find_map(|site| self.room(site, want).err()?.refusal(site))
    }

    /// Whether the model's policy allows one more replica than the plan has. Disconnected nodes count, because the
    /// leader may still reach them, and would remove the excess at once.
    fn may_add(&self, want: &Want<'a>) -> bool {
        let counts = |site: &Site<'a>| {
            site.stands_in(&want.model.name) && !site.is_owners_copy(want.model, &want.policy)
        };
        let targets = self.state.plan.nodes.iter().filter(|(id, _)| self.sites.get(id).is_none_or(counts));
        let planned = targets.filter(|(_, target)| target.models.contains_key(&want.model.name)).count();
        !matches!(want.policy.replicas, Replicas::Count(count) if planned >= count as usize)
    }

    /// Cancels a promise, because a better node was found. The evicted models that are still loaded are assigned again.
    fn undo_switch(&mut self, node: NodeId, want: &Want<'a>) {
        let leaving: Vec<_> = self.sites.get(&node).into_iter().flat_map(Site::leaving).collect();
        if want.policy.keeps_on(node)
            || !self.unload(node, &want.model.name, "another node takes it instead".into())
        {
            return;
        }

        for other in leaving {
            if self.sites.get(&node).is_some_and(|site| site.admits(&self.want(other, STORED), &[]).is_ok()) {
                let reason = "it is in use, and need not give way any more".into();
                self.make_move(Move { model: other.name.clone(), node, load: true, reason });
            }
        }
    }

    /// The nodes on which a request's model is placed, and that may serve the request. Those that keep failing count
    /// only once two do, or for a request that may be the cause.
    fn places(&self, want: &Want<'a>) -> impl Iterator<Item = &Site<'a>> {
        let has_lost_engine = |waiter: Waiter<'_>| {
            !waiter.request.hints.lost_on.is_empty() || !waiter.request.resume.is_empty()
        };
        let (model, may_be_cause) =
            (want.model, want.waiter.is_some_and(has_lost_engine) || self.loads_nowhere(want.model));
        self.holders(&model.name).filter(move |site| {
            let is_failing = site.drawbacks(&model.name).contains(Drawback::Failing);
            site.is_place_of(model) && may_answer(site, want) && (may_be_cause || !is_failing)
        })
    }
}

fn may_answer(site: &Site<'_>, want: &Want<'_>) -> bool {
    let scope = want.waiter.map(|waiter| RequestScope::of(waiter.request));
    scope.is_some_and(|scope| site.state.rank_for(scope, site.id, site.node.audience).is_some())
}

fn can_answer_from_store(site: &Site<'_>, want: &Want<'_>) -> bool {
    site.stored(want.model).is_some() && may_answer(site, want)
}

/// Whether a request's model is promised to a node, and waits there for evicted models.
fn is_blocked(site: &Site<'_>, request: &Request) -> bool {
    !site.node.loaded.contains(&request.model)
        && (site.awaits_answers(&[]) || is_outranked(site, request.class))
}

/// Whether a node keeps an evicted model for a more urgent class, which may go on for hours.
fn is_outranked(site: &Site<'_>, class: Class) -> bool {
    site.leaving().filter_map(|other| site.reported_use(&other.name)?.class).any(|user| user < class)
}
