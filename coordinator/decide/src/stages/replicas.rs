//! The requests that may be shared, the replicas that may take part, and what they are sent.

use pomona_common::machine::report::EngineReport;
use pomona_common::request::context_fit::ContextFit;
use pomona_common::request::stage::{SharedPrefill, Stage};
use pomona_common::{Class, Hints, Line, MachineRole, NodeId, Request, Task};
use pomona_routing::Purpose;

use super::split::{MIN_SHARED_TOKENS, StageNode, StagePlan, StagePrompt, Unshared, plan_stages};
use crate::dispatch::{Cluster, NodeSnapshot, Search, sequences_but_batch};

/// An engine keeps this part of its KV budget for short prompts.
const SHORT_ROWS_DIVISOR: u64 = 16;
/// A long row is rounded up, and reserves room for its answer.
const ROW_SLACK_TOKENS: u64 = 3072;

/// The checks that need no snapshot of the cluster.
///
/// # Errors
/// The reason for which no cluster would share this request's prefill.
pub fn may_share(mode: SharedPrefill, request: &Request) -> Result<(), Unshared> {
    // Batch wants throughput, and stages only add work.
    let is_suited = request.task == Task::Generate
        && request.class != Class::Batch
        && request.images.is_empty()
        && request.resume.is_empty();
    if mode == SharedPrefill::Off {
        Err(Unshared::Off)
    } else if !is_suited {
        Err(Unshared::Unsuited)
    } else if request.prompt.len() < MIN_SHARED_TOKENS as usize {
        Err(Unshared::Short)
    } else {
        Ok(())
    }
}

/// The request for one stage of `answer`, as its decoder got it.
pub fn stage_request(answer: &Request, stage: Stage) -> Request {
    Request {
        id: answer.id,
        choice: answer.choice,
        digests: answer.digests.clone(),
        class: Class::Background,
        class_reason: answer.class_reason,
        task: Task::Stage(stage),
        prompt: answer.prompt.clone(),
        cache_salt: answer.cache_salt,
        pools: answer.pools.clone(),
        hints: Hints {
            boundaries: answer.hints.boundaries.clone(),
            stages: answer.hints.stages.clone(),
            origin: answer.hints.origin,
            ..Hints::default()
        },
        ..Request::new(answer.model.clone())
    }
}

impl StagePlan {
    /// Names the stages in `sent`, the form of `request` that goes to the decoder.
    pub fn announce(&self, request: &Request, sent: &mut Request) {
        sent.hints.stages = self.stages.iter().map(|(node, _)| *node).collect();
        sent.hints.stages_below = self.worth_below;
        // Nodes need them to ask for tickets.
        sent.pools.clone_from(&request.pools);
    }
}

impl Cluster<'_> {
    /// Plans the stages of a cold prompt that `decoder` is about to be asked for.
    ///
    /// # Errors
    /// The reason for which the decoder prefills it alone.
    pub fn stage_plan(
        &self,
        mode: SharedPrefill,
        search: Search<'_>,
        decoder: NodeId,
    ) -> Result<StagePlan, Unshared> {
        let request = search.request;
        may_share(mode, request)?;
        // The conditions of a transfer of KV: rented machines hold no keys, so they may not name a salt.
        let is_vouched = search.ingress.is_none_or(|node| self.state.keys_for(node).is_some());
        let record = self.state.catalogue.get(&request.model);
        if !is_vouched || record.is_none_or(|record| record.digests.weights != request.digests.weights) {
            return Err(Unshared::Unsuited);
        }
        let mut idle = Vec::new();
        let mut last = None;
        for node in &self.nodes {
            let is_near = node.report_age.line == Line::Lan || mode == SharedPrefill::Always;
            let Some(engine) = self.stage_engine(search, node).filter(|_| is_near) else {
                continue;
            };
            let replica = StageNode { node: node.id, speed: node.speed.unwrap_or_default() };
            // Batch work yields to a stage.
            let reported = sequences_but_batch(engine);
            // The decoder's report may still count the agent's previous turn.
            if node.id == decoder && reported <= 1 {
                last = Some((replica, engine.knobs.kv_budget_bytes));
            } else if reported == 0 {
                idle.push(replica);
            }
        }
        let (last, kv_budget_bytes) = last.ok_or(Unshared::DecoderUnfit)?;
        let prompt =
            StagePrompt { tokens: u32::try_from(request.prompt.len()).unwrap_or(u32::MAX), cached: 0 };
        let plan = plan_stages(mode, prompt, &last, &idle)?;
        if decoder_bytes(&plan, &last, prompt.tokens) > kv_budget_bytes - kv_budget_bytes / SHORT_ROWS_DIVISOR
        {
            return Err(Unshared::NoMemory);
        }
        Ok(plan)
    }

    /// A node's engine, if the node may see the prompt, is fit for work, and runs only batch work for this coordinator.
    fn stage_engine<'a>(&self, search: Search<'_>, node: &'a NodeSnapshot) -> Option<&'a EngineReport> {
        let (state, request, id) = (self.state, search.request, node.id);
        let engine = node.report.as_ref()?.engine.as_ref()?;
        let is_allowed = state.nodes.get(&id)?.role == MachineRole::Rack
            && self.rank(request, node).is_some()
            && !search.avoid.contains(&id);
        let is_able = engine.models.contains_key(&request.model)
            && ContextFit::of(request, node.context).refusal().is_none();
        let is_free =
            node.in_flight.but_batch() == 0 && self.drawbacks(node, &request.model).allow(Purpose::Stage);
        (is_allowed && is_able && is_free).then_some(engine)
    }
}

/// KV that the decoder holds at once: the answer's row, and that of its own stage.
fn decoder_bytes(plan: &StagePlan, decoder: &StageNode, tokens: u32) -> u64 {
    let (Some(staging), Some((_, own))) = (decoder.speed.staging, plan.stages.last()) else {
        return 0;
    };
    let row = staging.kv_bytes_per_token.saturating_mul(u64::from(tokens) + ROW_SLACK_TOKENS);
    let share = own.layers().len() as f64 / f64::from(staging.layers);
    row.saturating_add((row as f64 * share) as u64)
}
