//! Sends the results of steps to the node, ends answers, and counts both.

use std::collections::BTreeMap;
use std::time::Duration;

use pomona_common::machine::report::{EngineBuild, EngineReport};
use pomona_common::{Accounting, Chunk, FinishReason, GenerationEvent, ModelName, Reuse, Task};
use pomona_sched::{Scheduler, SequenceId, Step};

use super::stats::Stats;
use crate::worker::events::{Disconnected, Events};
use crate::worker::models::Models;
use crate::worker::running::{Output, Outputs, Sampled};
use crate::worker::sequence::Sequence;
use crate::worker::sequences::Sequences;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct Answers {
    build: EngineBuild,
    stats: Stats,
    /// When sequences without tokens were last told of progress.
    progress_sent: Duration,
}

impl Answers {
    pub(crate) fn new(build: EngineBuild) -> Self {
        Self { build, stats: Stats::default(), progress_sent: Duration::ZERO }
    }

    /// The build that computes them.
    pub(crate) fn build(&self) -> &EngineBuild {
        &self.build
    }

    pub(crate) fn report(
        &mut self,
        models: &Models,
        sequences: &Sequences,
        scheduler: &mut Scheduler,
    ) -> EngineReport {
        let weights = models.weights().map(|(model, bytes)| (model.clone(), bytes)).collect();
        let prewarm = scheduler.running_prewarm();
        let uncounted = sequences.iter().find(|(id, sequence)| sequence.is_canary() || Some(*id) == prewarm);
        let uncounted = uncounted.map(|(_, sequence)| (sequence.request.class, &sequence.request.model));
        self.stats.report(&self.build, scheduler, &weights, uncounted)
    }

    pub(crate) fn count_step(&mut self, step: &Step, took: Duration, sequences: &mut Sequences) {
        let tokens: u32 = step.rows.iter().map(|row| row.len).sum();
        let mut rows = BTreeMap::new();
        for row in &step.rows {
            if let Some(sequence) = sequences.get_mut(row.id).filter(|one| one.request.task != Task::Prewarm)
            {
                let share = f64::from(row.len) / f64::from(tokens.max(1));
                sequence.step_share_ms += took.as_secs_f64() * 1e3 * share;
                *rows.entry(sequence.request.class).or_default() += 1;
            }
        }
        let mut paused = BTreeMap::new();
        for id in &step.paused {
            if let Some(sequence) = sequences.get(*id) {
                *paused.entry(sequence.request.class).or_default() += 1;
            }
        }
        self.stats.step(took, &rows, paused);
    }

    fn count_token(&mut self, sequence: &Sequence, now: Duration) {
        if !sequence.is_counted() {
            return;
        }
        let class = sequence.request.class;
        self.stats.token(class, &sequence.request.model);
        if sequence.first_token.is_none() {
            let ttft_ms = (now - sequence.arrived).as_secs_f64() * 1e3;
            self.stats.class(class).ttft_ms.record(ttft_ms);
        }
    }

    fn count_end(&mut self, sequence: &Sequence, reason: &FinishReason, accounting: &Accounting) {
        if !sequence.is_counted() || sequence.stage.is_some() {
            return;
        }
        let class = sequence.request.class;
        if *reason == FinishReason::Cancelled {
            self.stats.class(class).cancelled += 1;
        } else {
            self.stats.finished(class, accounting);
        }
    }

    /// Tells the sequences that get no tokens that the engine is working toward them, so that they do not time out.
    pub(crate) fn send_progress(
        &mut self,
        now: Duration,
        sequences: &Sequences,
        scheduler: &Scheduler,
        share_of_step: impl Fn(SequenceId, &ModelName) -> f64,
        events: &Events,
    ) -> Result<(), Disconnected> {
        if now < self.progress_sent + PROGRESS_INTERVAL {
            return Ok(());
        }
        self.progress_sent = now;
        for (id, sequence) in sequences.iter() {
            let is_silent = sequence.last_token.unwrap_or(sequence.arrived) + PROGRESS_INTERVAL <= now;
            if is_silent && (scheduler.is_served(id) || scheduler.is_preempted(id)) {
                let so_far = sequence.prefill_so_far(share_of_step(id, &sequence.request.model), now);
                let prefill = so_far.and_then(|so_far| scheduler.prefill_event(id, so_far, now));
                let awaited =
                    || scheduler.awaited_prefill_event(id, now).filter(|_| sequence.shows_prefill());
                events.send_for(id, prefill.or_else(awaited).unwrap_or(GenerationEvent::Progress))?;
            }
        }
        Ok(())
    }
}

/// The worker's parts that advance and end answers together, at one time.
pub(crate) struct Delivery<'a> {
    pub(crate) answers: &'a mut Answers,
    pub(crate) sequences: &'a mut Sequences,
    pub(crate) scheduler: &'a mut Scheduler,
    pub(crate) events: &'a Events,
    pub(crate) now: Duration,
}

impl Delivery<'_> {
    /// Sends the scores and outputs of a completed step, and ends the answers that are done.
    pub(crate) fn deliver(&mut self, step: &Step, mut outputs: Outputs) -> Result<(), Disconnected> {
        for row in &step.rows {
            let id = row.id;
            let Some(sequence) = self.sequences.get_mut(id) else {
                continue;
            };
            for scores in std::mem::take(&mut sequence.scores) {
                self.events.send_for(id, GenerationEvent::Prompt(scores))?;
            }
            match outputs.remove(&id) {
                None => {}
                Some(Output::Vectors) => {
                    if let Some(encoded) = sequence.encoded.take().filter(|_| !sequence.is_canary()) {
                        self.events.send_for(id, GenerationEvent::Vectors(encoded.vectors()))?;
                    }
                    self.finish(id, FinishReason::Stop)?;
                }
                Some(Output::Tokens { accepted, last }) => {
                    let mut drafts = accepted.into_iter();
                    while let Some(draft) = drafts.next() {
                        self.emit_draft(id, draft)?;
                        self.end_if_looping(id, drafts.len() as u32)?;
                    }
                    self.emit(id, last)?;
                }
            }
        }
        Ok(())
    }

    fn emit_draft(&mut self, id: SequenceId, draft: Sampled) -> Result<(), Disconnected> {
        let Some(sequence) = self.sequences.get_mut(id) else {
            return Ok(());
        };
        self.answers.stats.token(sequence.request.class, &sequence.request.model);
        let position = sequence.answer.len() as u32;
        sequence.answer.push(draft.token);
        self.events.send_for(id, chunk(position, draft))
    }

    /// Adds the last token of a step to an answer, which may end with it.
    fn emit(&mut self, id: SequenceId, sampled: Sampled) -> Result<(), Disconnected> {
        let Some(sequence) = self.sequences.get_mut(id) else {
            return Ok(());
        };
        self.answers.count_token(sequence, self.now);
        if sequence.first_token.is_none() {
            // The endpoint needs the best time of every prefill, and the first one since a load has only now measured it.
            let so_far = sequence.prefill_so_far(0.0, self.now);
            if let Some(prefill) =
                so_far.and_then(|so_far| self.scheduler.prefill_event(id, so_far, self.now))
            {
                self.events.send_for(id, prefill)?;
            }
            sequence.note_first_token(self.now);
        }
        if let Some(failure) = sequence.failure.take() {
            self.scheduler.end(id);
            return self.sequences.fail(id, failure, self.events);
        }
        let stops = sequence.request.stop_tokens.contains(&sampled.token);
        let position = sequence.answer.len() as u32;
        sequence.answer.push(sampled.token);
        sequence.last_token = Some(self.now);
        let is_full =
            sequence.answer.len() as u32 >= sequence.request.max_tokens || self.scheduler.left(id) == 0;
        if !stops {
            self.events.send_for(id, chunk(position, sampled))?;
        }
        if stops || sequence.has_complete_grammar() {
            return self.finish(id, FinishReason::Stop);
        }
        self.end_if_looping(id, 0)?;
        if is_full && self.sequences.contains(id) {
            self.finish(id, FinishReason::Length)?;
        }
        Ok(())
    }

    /// Ends an answer that repeats itself, without the `unsent` drafts that were accepted after its last token.
    pub(crate) fn end_if_looping(&mut self, id: SequenceId, unsent: u32) -> Result<(), Disconnected> {
        let Some(sequence) = self.sequences.get_mut(id) else {
            return Ok(());
        };
        let guard = sequence.loop_guard.as_mut();
        let Some(cycle_tokens) = guard.and_then(|guard| guard.cycle(&sequence.answer)) else {
            return Ok(());
        };
        sequence.last_token = Some(self.now);
        sequence.reuse.accepted_tokens = sequence.reuse.accepted_tokens.saturating_sub(unsent);
        {
            let _in_request = sequence.phases.enter();
            tracing::info!(cycle_tokens, "ended an answer that repeats itself");
        }
        self.events.send_for(id, GenerationEvent::Looped { cycle_tokens })?;
        self.finish(id, FinishReason::Length)
    }

    pub(crate) fn finish(&mut self, id: SequenceId, reason: FinishReason) -> Result<(), Disconnected> {
        self.scheduler.end(id);
        let Some(sequence) = self.sequences.remove(id) else {
            return Ok(());
        };
        let accounting =
            sequence.accounting(self.now, self.scheduler.knobs().version, &self.answers.build.build);
        self.answers.count_end(&sequence, &reason, &accounting);
        if sequence.reuse != Reuse::default() {
            self.events.send_for(id, GenerationEvent::Reuse(sequence.reuse))?;
        }
        self.events.send_for(id, GenerationEvent::Finished { reason, accounting })
    }
}

fn chunk(position: u32, sampled: Sampled) -> GenerationEvent {
    GenerationEvent::Chunk(Chunk {
        position,
        tokens: vec![sampled.token],
        logprobs: sampled.logprob.into_iter().collect(),
    })
}

#[cfg(test)]
mod tests {
    use pomona_common::{Request, Sampling};

    use crate::worker::harness::{Answer, Engine, letters, request, with_long_context};

    const MAX_TOKENS: u32 = 2070;

    /// Continues `resumed` copies of one token with the same token.
    fn repeat(engine: &mut Engine, resumed: usize, is_guarded: bool) -> Answer {
        let sampling = Sampling { logit_bias: vec![(5, 100.0)], ..Sampling::greedy() };
        let mut request =
            Request { resume: vec![5; resumed], max_tokens: MAX_TOKENS, ..request(&letters(8), sampling) };
        request.hints.loop_guard = is_guarded;
        engine.run(vec![request]).remove(0)
    }

    #[test]
    fn a_loop_ends_at_the_same_token_with_drafts_and_after_a_move() {
        let folder = with_long_context("plain");
        for (speculates, pipelines) in [(false, false), (false, true), (true, false)] {
            let mut engine = Engine::new(folder.path(), speculates, pipelines);
            let mut accepted = 0;
            for resumed in [2020, 2021, 2022, 2048, 2049] {
                let answer = repeat(&mut engine, resumed, true);
                assert_eq!(answer.tokens.len(), 2049, "from {resumed}, drafts: {speculates}");
                accepted += answer.reuse.accepted_tokens;
            }
            assert_eq!(accepted > 0, speculates);
            assert_eq!(repeat(&mut engine, 2040, false).tokens.len(), MAX_TOKENS as usize);
        }
    }
}
