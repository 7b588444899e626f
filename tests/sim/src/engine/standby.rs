//! The target's side of a standby copy, as `node/engine/src/worker/transfers/copy.rs`.

use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::{Accounting, Failure, FinishReason, NodeId, Request};
use pomona_sched::{BLOCK_TOKENS, CopiedTurn, CopyPlan, CopyVerdict, plan_copy};

use super::disk::Origin;
use super::downloads::{Download, Source};
use super::{Engine, Requester};
use crate::models::row_cost;

impl Engine {
    /// Grants a copy, or ends it at once.
    pub(super) fn begin_copy(
        &mut self,
        asked: (Requester, u64),
        request: Request,
        source: NodeId,
    ) -> GenerationEvent {
        let (Some(disk), Some(record)) = (&self.disk, self.models.get(&request.model)) else {
            return refused();
        };
        let cost = row_cost(record);
        let tokens = [&request.prompt[..], &request.resume[..]].concat();
        let turn = CopiedTurn {
            model: &request.model,
            scope: request.cache_scope(),
            tokens: &tokens,
            prompt_len: request.prompt.len() as u32,
            boundaries: &request.hints.boundaries,
            cost,
            is_final: request.hints.is_final_copy,
        };
        let plan = match plan_copy(turn, disk.find(&request.model, &tokens).prefix()) {
            CopyVerdict::Complete => return finished(FinishReason::Stop),
            CopyVerdict::Deferred => return finished(FinishReason::Length),
            CopyVerdict::Fetch(plan) => plan,
        };
        if !disk.has_room(u64::from(BLOCK_TOKENS) * cost.token, Origin::Copy) {
            return refused();
        }
        let download = Download {
            request,
            source: Source::Peer(source),
            tokens,
            ends: plan.ends.clone(),
            is_offered: false,
            from: plan.from,
            cost,
            began: self.now,
            heard: self.now,
            received: 0,
            empty_until: self.now,
            copy: Some((asked, plan)),
        };
        self.last_id += 1;
        self.downloads.insert(self.last_id, download);
        GenerationEvent::Granted
    }

    /// Writes what has arrived.
    pub(super) fn end_copy(&mut self, asked: (Requester, u64), plan: &CopyPlan, download: &Download) {
        let tails = download.reached();
        let event = match (tails.iter().copied().max(), &mut self.disk) {
            (Some(end), Some(disk)) => match disk.write(&plan.save, end, &tails, download.cost, Origin::Copy)
            {
                false => refused(),
                true if tails == download.ends => finished(FinishReason::Stop),
                true => GenerationEvent::Failed(Failure::NodeLost),
            },
            _ => GenerationEvent::Failed(Failure::NodeLost),
        };
        self.unsent.push((asked, event));
    }

    /// Drops the matching copies, and returns their senders.
    pub(super) fn cancel_copies(
        &mut self,
        is_its: impl Fn((Requester, u64)) -> bool,
    ) -> Vec<(Requester, u64)> {
        let mut cancelled = Vec::new();
        self.downloads.retain(|_, download| {
            let asked = download.copy.as_ref().map(|(asked, _)| *asked);
            let asked = asked.filter(|asked| is_its(*asked));
            cancelled.extend(asked);
            asked.is_none()
        });
        cancelled
    }
}

fn finished(reason: FinishReason) -> GenerationEvent {
    let accounting = Accounting::default();
    GenerationEvent::Finished { reason, accounting }
}

fn refused() -> GenerationEvent {
    GenerationEvent::Failed(Failure::Overloaded {
        detail: "this disk takes no copy".into(),
        retry_after_s: 60,
    })
}
