//! Unloads a model for a client on this machine, as `pomona stop` does.

use std::time::Duration;

use pomona_admin::placement::STOP_ON_NODE;
use pomona_common::ModelName;
use pomona_common::protocol::admin::AdminCall;
use pomona_common::protocol::stream_request::StreamRequest;
use pomona_dispatch::AcceptedCall;

use super::Ingress;

/// Time that a coordinator has to accept a stop, and again to commit it.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

impl Ingress {
    /// Has a model unloaded once its answers have ended, or says why it stays.
    pub(crate) async fn unload(&self, model: &ModelName) -> Result<(), String> {
        if !self.supervisor.view().borrow().wanted.contains(model) {
            return Ok(());
        }
        let is_kept = self.instructions.borrow().kept.as_ref().map(|kept| kept.contains(model));
        // A node outside any cluster has no pins.
        let why = match is_kept.or((!self.coordinators.any()).then_some(false)) {
            Some(false) => {
                // First, because the planner does not see an answer that has just begun. It also needs no majority.
                self.supervisor.unload_alone(model.clone()).await;
                self.record_stop(model).await;
                return Ok(());
            }
            Some(true) => "it is pinned or kept",
            None => "no coordinator has said yet whether it is pinned",
        };
        Err(format!("{why}; `pomona stop {model}` unloads it"))
    }

    /// Without the stop, the model returns with the coordinators' next target.
    async fn record_stop(&self, model: &ModelName) {
        let request = StreamRequest::Admin(Box::new(AdminCall {
            method: STOP_ON_NODE.route.method.as_str().to_owned(),
            ..AdminCall::get(STOP_ON_NODE.path([&self.id, model]))
        }));
        for session in self.coordinators.open_sessions() {
            if let Some(call) = AcceptedCall::offer(&session, &request, STOP_TIMEOUT).await
                && let Ok(response) = call.confirm(STOP_TIMEOUT).await
            {
                tracing::debug!(%model, status = %response.status(), "asked for a stop");
                return;
            }
        }
    }
}
