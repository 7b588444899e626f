//! Requests that end a `pomona stop`.

use std::time::Duration;

use futures_util::future::join_all;
use pomona_clocks::wall_s;
use pomona_common::{ModelName, NodeId, Request};
use pomona_decide::Command;

use super::{Dispatcher, PLAN_TIMEOUT, REPLICA_TIMEOUT, wait_until};

/// Longest delay of a request that another node can answer, as when the coordinators have no majority.
const RESUME_TIMEOUT: Duration = Duration::from_millis(500);

impl Dispatcher {
    /// Ends the stops in the way of a request, and waits for the plan. Returns whether there were any at first.
    pub(super) async fn resume_if_unserved(&self, request: &Request) -> bool {
        let in_the_way = || self.decide(request, |cluster| cluster.stops_in_the_way(request));
        let is_stopped = self.replica.known().stops.contains_key(&request.model);
        if !is_stopped || in_the_way().is_empty() {
            return false;
        }
        // Otherwise one request during a restart would end everybody's stops.
        let is_settled =
            || self.decide(request, |cluster| cluster.is_served(request) || !cluster.awaits_holder(request));
        wait_until(REPLICA_TIMEOUT, is_settled).await;
        let nodes = in_the_way();
        self.resume(&request.model, &nodes).await;
        wait_until(PLAN_TIMEOUT, || self.decide(request, |cluster| cluster.is_served(request))).await;
        true
    }

    /// Waits until a connected node stores a model, whose tokenizer a request needs. A request that finds none never
    /// reaches dispatch, so its demand is recorded here, unless it may be a job's line.
    pub(crate) async fn expect_copy(&self, model: &ModelName, is_stored: impl Fn() -> bool) {
        if is_stored() {
            return;
        }

        let (state, of_team) = (self.replica.known(), Request::new(model.clone()));
        let has_job = state.batches.jobs.values().any(|job| job.may_use(model));
        if has_job || state.stops.contains_key(model) || self.is_withheld(&of_team) {
            wait_until(REPLICA_TIMEOUT, is_stored).await;
        } else {
            self.expect_replica(&of_team).await;
        }
    }

    /// Ends the stop on the node whose own endpoint got a new request.
    pub(super) async fn resume_at_ingress(&self, request: &Request) {
        let model = &request.model;
        let is_new = request.resume.is_empty() && !request.seek.is_optional();
        let stopped = self.ingress.filter(|node| {
            let state = self.replica.known();
            is_new && state.is_stopped_on(model, *node) && !state.is_planned_on(model, *node)
        });
        if let Some(node) = stopped {
            // The next request tries again.
            let _ = tokio::time::timeout(RESUME_TIMEOUT, self.resume_on(model, node)).await;
        }
    }

    /// Ends a model's stops on these nodes.
    pub(crate) async fn resume(&self, model: &ModelName, nodes: &[NodeId]) {
        let mut writes = Vec::new();
        for node in nodes {
            writes.push(self.resume_on(model, *node));
        }
        join_all(writes).await;
    }

    async fn resume_on(&self, model: &ModelName, node: NodeId) {
        let command = Command::ResumeModel { model: model.clone(), node: Some(node), now_s: wall_s() };
        if let Err(error) = self.replica.write(command).await {
            tracing::warn!(%model, %error, "failed to resume a stopped model");
        }
    }
}
