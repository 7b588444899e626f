//! Requests that end a `pomona stop`.

use std::time::Duration;

use pomona_clocks::wall_s;
use pomona_common::{ModelName, NodeId, Request};
use pomona_decide::Command;

use super::Dispatcher;

/// Longest delay of a request that another node can answer, as when the coordinators have no majority.
const RESUME_TIMEOUT: Duration = Duration::from_millis(500);

impl Dispatcher {
    /// Ends all stops of a model that no connected node is to hold.
    pub(super) async fn resume_if_unserved(&self, model: &ModelName) {
        let is_stopped = self.replica.known().stops.contains_key(model);
        if is_stopped && !self.is_expected(model) {
            self.resume(model, None).await;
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
        if stopped.is_some() {
            // The next request tries again.
            let _ = tokio::time::timeout(RESUME_TIMEOUT, self.resume(model, stopped)).await;
        }
    }

    async fn resume(&self, model: &ModelName, node: Option<NodeId>) {
        let command = Command::ResumeModel {
            model: model.clone(),
            node,
            now_s: wall_s(),
        };
        if let Err(error) = self.replica.write(command).await {
            tracing::warn!(%model, %error, "failed to resume a stopped model");
        }
    }
}
