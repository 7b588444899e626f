//! Requests whose model needs the memory of another one: the shell around `pomona_decide::planner::switch`.

use std::path::Path;
use std::time::Duration;

use pomona_clocks::wall_s;
use pomona_common::{Failure, ModelName, NodeId, Request};
use pomona_decide::planner::{Switch, switch};
use pomona_decide::{Command, Reply};

use super::Dispatcher;
use crate::nodes::inventory::inventory;

/// Time for a majority to confirm the leader, before a node is told to load a model by itself.
const MAJORITY_TIMEOUT: Duration = Duration::from_secs(2);
/// Commits of one switch, of which the leader's plans and other switches may overtake some.
const SWITCH_ATTEMPTS: usize = 4;

impl Dispatcher {
    /// Like [`expect_replica`](Self::expect_replica), but other models give way if there is no other place. Returns
    /// whether they did: a later switch may have overtaken this one already.
    pub(super) async fn expect_place(&self, request: &Request) -> bool {
        let (model, decliners) = (&request.model, self.decliners(request.hints.origin));
        // A planned node that is not connected may be about to return.
        if self.is_planned(model, &decliners) {
            self.expect_replica(model, &decliners).await;
            return self.make_room(request).await;
        }
        let has_switched = self.make_room(request).await;
        if !has_switched {
            self.expect_replica(model, &decliners).await;
        }
        has_switched
    }

    /// Refuses a request for a model that its own node stores, if that needs a plan and none can be made.
    pub(super) async fn require_majority(&self, request: &Request) -> Result<(), Failure> {
        let model = &request.model;
        let ingress = self.ingress.and_then(|node| self.sessions.get(node));
        let needs_plan = !request.seek.is_optional()
            && !self.is_expected(model, &[])
            && ingress.is_some_and(|node| node.snapshot().find(model, &request.digests).is_some());
        if !needs_plan {
            return Ok(());
        }
        match tokio::time::timeout(MAJORITY_TIMEOUT, self.replica.read()).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) | Err(_) => Err(pomona_dispatch::unplanned(model)),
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
            None if !self.is_expected(model, &[]) => return Ok(()),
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

    /// Commits a switch to the request's model, if it needs one. Returns whether it did, or other plans were faster.
    async fn make_room(&self, request: &Request) -> bool {
        for _ in 0..SWITCH_ATTEMPTS {
            let Some(Switch::Step(step)) = self.switch(request) else {
                return false;
            };
            // First, or the planner could take the model for unused, and give the memory back.
            self.demand(&request.model).await;
            let now_s = wall_s();
            match self.replica.write(Command::Replan { step, now_s }).await {
                Ok(Reply::Refused(_)) => {}
                Ok(Reply::Done | Reply::Unchanged) => {
                    tracing::info!(model = %request.model, "plan: switch to a requested model");
                    return true;
                }
                Err(error) => {
                    tracing::warn!(model = %request.model, %error, "failed to switch to a requested model");
                    return false;
                }
            }
        }
        true
    }

    fn switch(&self, request: &Request) -> Option<Switch> {
        let (state, model) = (self.replica.known(), &request.model);
        let decliners = self.decliners(request.hints.origin);
        // A node that is still copying the model is no place for a request.
        let has_place = self.sessions.all().iter().any(|(id, node)| {
            !decliners.contains(id)
                && state.is_planned_on(model, *id)
                && node.snapshot().find(model, &request.digests).is_some()
        });
        if has_place {
            return None;
        }
        let own = self.ingress.or_else(|| self.own_node());
        switch(&state, &inventory(&self.sessions), request, own, wall_s())
    }
}

/// The node that shares this state folder. It may be created after the coordinator's start.
pub(crate) fn own_node(state_folder: &Path) -> Option<NodeId> {
    let read = |name: &str| {
        let id = std::fs::read_to_string(state_folder.join("node").join(name));
        id.ok()?.trim().parse().ok()
    };
    read("membership/node").or_else(|| read("id"))
}
