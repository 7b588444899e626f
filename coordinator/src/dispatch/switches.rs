//! Requests without a replica that they may use: the shell around `pomona_decide::planner::switch`.

use std::time::Duration;

use pomona_clocks::wall_s;
use pomona_common::{Failure, ModelName, NodeId, Request};
use pomona_decide::dispatch::Search;
use pomona_decide::planner::{Switch, awaits_turn, has_other_place, switch};
use pomona_decide::{Command, Reply};
use pomona_dispatch::GrantedStream;
use pomona_routing::PrefixHashes;

use super::Dispatcher;
use crate::nodes::inventory::inventory;

/// Time for a majority to confirm the leader, before a node is told to load a model by itself.
const MAJORITY_TIMEOUT: Duration = Duration::from_secs(2);
/// Commits of one switch, of which the leader's plans and other switches may overtake some.
const SWITCH_ATTEMPTS: usize = 4;
/// Nodes report once a second, so a parked request has no news sooner.
const PLACE_POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Room {
    /// A switch was committed, or other plans were faster.
    Made,
    /// The request has to wait until a more urgent class has left the models in its way unused.
    Awaited,
    Unchanged,
}

impl Dispatcher {
    /// Like [`expect_replica`](Self::expect_replica), but other models give way if there is no other place. Returns
    /// whether they did: a later switch may have overtaken this one already.
    pub(super) async fn expect_place(&self, request: &Request) -> bool {
        // A planned node that is not connected may be about to return.
        if self.is_planned(request) {
            self.expect_replica(request).await;
            return self.make_room(request).await == Room::Made;
        }

        let room = self.make_room(request).await;
        if room == Room::Unchanged {
            self.expect_replica(request).await;
        }
        room == Room::Made
    }

    /// Lets a request wait on a node whose models a more urgent class uses. `None` if it has no such node.
    pub(super) async fn park(
        &self,
        search: Search<'_>,
        hashes: &PrefixHashes,
    ) -> Option<Result<(NodeId, GrantedStream), Failure>> {
        if search.request.seek.is_optional() {
            return None;
        }
        let Switch::Wait(node) = self.switch(search.request)? else {
            return None;
        };

        let mut waiting = search.request.clone();
        waiting.hints.awaits_place = true;
        let answer = self.ask(Search { request: &waiting, ..search }, hashes, node).await?;
        Some(answer.map(|granted| (node, granted)))
    }

    /// Chooses again and again for a parked request, until another node has a place for its model.
    pub(super) async fn await_other_place(&self, request: &Request, parked_on: NodeId, has_returned: bool) {
        loop {
            tokio::time::sleep(PLACE_POLL_INTERVAL).await;
            self.make_room(request).await;

            let (state, nodes, now_s) = (self.replica.known(), inventory(&self.sessions), wall_s());
            let stays = has_returned && awaits_turn(&state, &nodes, request, parked_on, now_s);
            if !stays && has_other_place(&state, &nodes, request, parked_on, now_s) {
                return;
            }
        }
    }

    /// Without a quorum no plan can load the model. This refusal tells the asking node to load its own copy.
    pub(crate) async fn require_majority(&self, request: &Request) -> Result<(), Failure> {
        let model = &request.model;
        let ingress = self.ingress.and_then(|node| self.sessions.get(node));
        let needs_plan = !request.seek.is_optional()
            && !self.decide(request, |cluster| cluster.is_expected_for(request))
            && ingress.is_some_and(|node| node.snapshot().find(model, &request.digests).is_some());
        if !needs_plan {
            return Ok(());
        }
        match tokio::time::timeout(MAJORITY_TIMEOUT, self.replica.read()).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) | Err(_) => Err(Failure::unplanned(model)),
        }
    }

    /// Adds to a refusal why the models in its way stay.
    pub(super) fn with_obstacle(&self, request: &Request, mut refusal: Failure) -> Failure {
        if let Failure::ModelNotLoaded { detail, .. } = &mut refusal
            && let Some(Switch::Refused(why)) = self.switch(request)
        {
            *detail = format!("{detail}; {why}");
        }
        refusal
    }

    /// Has a model unloaded from this machine's node once its answers have ended, or says why it stays.
    pub(crate) async fn unload(&self, model: &ModelName) -> Result<(), String> {
        let state = self.replica.known();
        let own = self.own_node().filter(|node| state.is_planned_on(model, *node));
        let why = match own {
            None if self.sessions.all().keys().all(|node| !state.is_planned_on(model, *node)) => {
                return Ok(());
            }
            None => {
                return Err(format!("it is on other machines; `pomona stop {model} --all` unloads it"));
            }
            Some(node) if state.placement.policy(model).keeps_on(node) => "it is pinned or kept",
            Some(node) => {
                let stop = Command::StopModel { model: model.clone(), node: Some(node), now_s: wall_s() };
                return match self.replica.write(stop).await {
                    Ok(Reply::Done | Reply::Unchanged) => Ok(()),
                    Ok(Reply::Refused(why)) => Err(why),
                    Err(error) => Err(error.to_string()),
                };
            }
        };
        Err(format!("{why}; `pomona stop {model}` unloads it"))
    }

    /// Has a job's model loaded for lines that are not sent, because they wait for one of `line`'s permitted nodes.
    pub(crate) async fn place_for(&self, line: &Request) {
        self.make_room(line).await;
    }

    /// Commits a switch to the request's model, if it needs one and may have it now.
    pub(super) async fn make_room(&self, request: &Request) -> Room {
        for _ in 0..SWITCH_ATTEMPTS {
            let step = match self.switch(request) {
                Some(Switch::Step(step)) => step,
                Some(Switch::Wait(_)) => {
                    // The planner may copy a model in demand to another machine.
                    self.demand(request).await;
                    return Room::Awaited;
                }
                Some(Switch::Refused(_)) | None => return Room::Unchanged,
            };

            // First, or the planner could take the model for unused, and give the memory back.
            self.demand(request).await;
            let now_s = wall_s();
            match self.replica.write(Command::Replan { step, now_s }).await {
                Ok(Reply::Refused(_)) => {}
                Ok(Reply::Done | Reply::Unchanged) => {
                    tracing::info!(model = %request.model, "plan: switch to a requested model");
                    return Room::Made;
                }
                Err(error) => {
                    tracing::warn!(model = %request.model, %error, "failed to switch to a requested model");
                    return Room::Unchanged;
                }
            }
        }
        Room::Made
    }

    fn switch(&self, request: &Request) -> Option<Switch> {
        let own = self.ingress.or_else(|| self.own_node());
        switch(&self.replica.known(), &inventory(&self.sessions), request, own, wall_s())
    }
}
