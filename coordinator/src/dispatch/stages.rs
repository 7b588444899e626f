//! Shared prefills: the shell around `pomona_decide::stages`.

use std::sync::Arc;

use pomona_common::{Failure, NodeId, Request};
use pomona_decide::dispatch::Search;
use pomona_decide::stages::{StagePlan, may_share, stage_request};
use pomona_dispatch::{GrantedStream, StageEvent, StageGrant, Stages};

use super::{Dispatcher, GRANT_TIMEOUT};
use crate::nodes::connected::InFlight;
use crate::nodes::sessions::Sessions;

impl Dispatcher {
    /// Plans stages for a request that goes to `decoder`, and names them in `sent`. None runs until its engine asks.
    pub(super) fn offer_stages(
        &self,
        search: Search<'_>,
        decoder: NodeId,
        sent: &mut Request,
    ) -> Option<Stages> {
        // Only a coordinator chooses stages.
        sent.hints.stages.clear();
        may_share(self.shared_prefill, search.request).ok()?;
        let state = self.replica.known();
        let cluster = self.snapshot(&state, search.request);
        let plan = cluster
            .stage_plan(self.shared_prefill, search, decoder)
            .inspect_err(|reason| tracing::debug!(%reason, "the prefill is not shared"))
            .ok()?;
        plan.announce(search.request, sent);
        let mut grants: Vec<StageGrant> = Vec::new();
        for (node, stage) in &plan.stages {
            let request = stage_request(sent, *stage);
            let grant = ask_stage(self.sessions.clone(), self.ingress, *node, request, decoder);
            grants.push((*node, Box::pin(grant)));
        }
        let (dispatcher, tokens) = (self.clone(), sent.prompt.len());
        Some(Stages::new(grants, move |event| {
            dispatcher.note_stages(&plan, tokens, event);
        }))
    }

    fn note_stages(&self, plan: &StagePlan, tokens: usize, event: StageEvent) {
        let state = self.replica.known();
        match event {
            StageEvent::Started => {
                self.stats.count_shared_prefill();
                let stages = plan.stages.iter();
                let stages: Vec<String> = stages
                    .map(|(node, stage)| format!("{} {:?}", state.node_name(*node), stage.layers()))
                    .collect();
                tracing::info!(
                    tokens,
                    stages = stages.join(", "),
                    alone_s = plan.alone.as_secs(),
                    together_s = plan.together.as_secs(),
                    "replicas prefill a prompt together"
                );
            }
            StageEvent::Failed(node, failure) => {
                self.stats.count_failed_shared_prefill();
                let node = state.node_name(node);
                tracing::warn!(node, %failure, "a stage failed, so one node prefills the rest");
            }
        }
    }
}

async fn ask_stage(
    sessions: Arc<Sessions>,
    ingress: Option<NodeId>,
    node: NodeId,
    request: Request,
    decoder: NodeId,
) -> Result<GrantedStream, Failure> {
    let connected = sessions.get(node).ok_or(Failure::NodeLost)?;
    // Replicas are not reserved by a plan, since most plans are for prompts that turn out to be cached.
    if node != decoder && connected.in_flight().but_batch() > 0 {
        return Err(Failure::Overloaded {
            detail: "the machine is no longer idle".to_owned(),
            retry_after_s: 1,
        });
    }
    let (in_flight, class) = (InFlight::new(connected.clone(), &request), request.class);
    let granted =
        pomona_dispatch::request_from_node(&connected.session, node, request, GRANT_TIMEOUT).await?;
    Ok(granted.holding((in_flight, sessions.flows.begin((ingress, node, class)))))
}
