//! Connects the stages that run here with their neighbours, and with the engine that answers their request.

mod streams;

use std::collections::BTreeMap;
use std::time::Duration;

use pomona_common::limits::KV_TRANSFERS;
use pomona_common::{FinishReason, ModelName, Request};
use pomona_sched::{Scheduler, SequenceId};
use pomona_store::transfer::{StageOutput, StageRequest, Upload};

use super::blocks::layout;
use super::join::ask_stages;
use super::restore::Restores;
use crate::worker::models::Models;
use crate::worker::sequence::Sequence;
use crate::worker::sequences::Sequences;
use streams::{StageFailure, Streams};

/// Time for which a caller waits for its stage, whose request comes another way and may have been refused.
const MAX_CALLER_WAIT: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(crate) struct Stages {
    running: BTreeMap<SequenceId, Streams>,
    /// Callers whose stages have not arrived.
    waiting: Vec<Caller>,
}

/// An engine that asks a stage for activations or KV, with a ticket for this model and its request's weights and salt.
#[derive(Debug)]
pub(crate) struct Caller {
    pub(super) upload: Upload,
    pub(super) model: ModelName,
    pub(super) request: StageRequest,
    pub(super) arrived: Duration,
}

impl Caller {
    fn asks_for(&self, stage: &Request) -> bool {
        let asked = &self.request;
        (asked.stage_of, asked.salt) == (stage.id, stage.cache_salt)
            && (&self.model, &asked.weights) == (&stage.model, &stage.digests.weights)
            && stage.prompt.starts_with(&asked.tokens)
    }
}

impl Stages {
    pub(crate) fn is_empty(&self) -> bool {
        self.running.is_empty() && self.waiting.is_empty()
    }

    /// Closes the streams of stages that have ended, and connects new ones with the stages before them.
    pub(crate) fn track(
        &mut self,
        sequences: &Sequences,
        restores: &mut Restores,
        models: &Models,
        now: Duration,
    ) {
        self.running.retain(|id, _| sequences.contains(*id));
        for (id, sequence) in sequences.iter() {
            let Some(work) = sequence.stage.as_ref().filter(|_| !self.running.contains_key(&id)) else {
                continue;
            };
            let request = &sequence.request;
            let sockets = restores.take_stage_sockets(id).filter(|_| !work.is_first());
            let upstream = sockets.zip(models.lane(&request.model)).and_then(|(sockets, lane)| {
                let layer = work.layers().start as u32;
                let tokens = &request.prompt[..work.tokens() as usize];
                ask_stages(&sockets, StageOutput::Activations { layer }, tokens, request, lane)
            });
            self.running.insert(id, Streams::new(upstream, now));
        }
    }

    /// Hands new and waiting callers to their stages.
    pub(crate) fn connect(
        &mut self,
        new: Vec<Caller>,
        sequences: &Sequences,
        models: &Models,
        now: Duration,
    ) {
        for caller in std::mem::take(&mut self.waiting).into_iter().chain(new) {
            let mut stages = self.running.iter_mut();
            let stage = stages.find_map(|(id, streams)| {
                let sequence = sequences.get(*id).filter(|one| caller.asks_for(&one.request))?;
                Some((sequence, streams))
            });
            match stage {
                Some((sequence, streams)) => attach(caller, sequence, streams, models),
                None if now < caller.arrived + MAX_CALLER_WAIT && self.waiting.len() < KV_TRANSFERS => {
                    self.waiting.push(caller);
                }
                None => tracing::info!("another node asked for a stage that does not run here"),
            }
        }
    }

    /// Does what needs no device: moves activations, and lets each stage compute as far as its streams allow. Returns the
    /// stages that are over. One that fails ends as cancelled, because its request only has a cache miss.
    pub(crate) fn poll(
        &mut self,
        sequences: &mut Sequences,
        scheduler: &mut Scheduler,
        now: Duration,
    ) -> Vec<(SequenceId, FinishReason)> {
        let mut ended = Vec::new();
        for (id, streams) in &mut self.running {
            let Some(Sequence { stage: Some(work), phases, .. }) = sequences.get_mut(*id) else {
                continue;
            };
            let computed = scheduler.stage_progress(*id).unwrap_or(0);
            match streams.poll(work, computed, now) {
                Ok(Some(limit)) => scheduler.limit_stage(*id, limit),
                Ok(None) => ended.push((*id, FinishReason::Stop)),
                Err(reason) => {
                    let _in_request = phases.enter();
                    tracing::info!(?reason, "a stage is given up");
                    ended.push((*id, FinishReason::Cancelled));
                }
            }
        }
        self.running.retain(|id, _| ended.iter().all(|(other, _)| other != id));
        ended
    }

    /// Whether a stage has computed a block that its target has room for.
    pub(crate) fn has_due_block(&self, scheduler: &Scheduler) -> bool {
        self.running.iter().any(|(id, streams)| {
            let computed = scheduler.stage_progress(*id);
            computed.is_some_and(|computed| streams.has_due_block(computed))
        })
    }

    /// Copies a batch of each stage's due blocks, while no step is queued.
    pub(crate) fn export(&mut self, sequences: &Sequences, scheduler: &Scheduler) {
        for (id, streams) in &mut self.running {
            let work = sequences.get(*id).and_then(|sequence| sequence.stage.as_ref());
            if let (Some(work), Some(slot), Some(computed)) =
                (work, scheduler.kv_slot(*id), scheduler.stage_progress(*id))
                && let Err(error) = streams.export(&work.kv, slot, computed)
            {
                tracing::warn!(error = %error.what(), "the KV of a stage could not be copied");
                streams.fail(StageFailure::Export);
            }
        }
    }
}

fn attach(caller: Caller, sequence: &Sequence, streams: &mut Streams, models: &Models) {
    let own = models.lane(&caller.model).map(|lane| layout(&lane.kv));
    let has_layout = own.is_some_and(|own| caller.request.layouts.contains(&own));
    match sequence.stage.as_ref().filter(|_| has_layout) {
        Some(work) => streams.attach(caller.upload, caller.request.output, work),
        None => streams.fail(StageFailure::OtherLayout),
    }
}
