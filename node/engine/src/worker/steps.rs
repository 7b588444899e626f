//! Runs the scheduler's steps on the device, whole or in slices.

mod feeds;
mod lookahead;
mod pieces;
mod slices;
mod stage;
#[cfg(test)]
mod tests;
mod times;

use std::collections::BTreeMap;
use std::time::Duration;

use mlx_rs::Array;
use mlx_rs::error::Exception;
use pomona_common::machine::launch_limits::Launch;
use pomona_common::{Class, ModelName};
use pomona_sched::{RowWork, Scheduler, SequenceId, Step, Tier};

use super::lane::Lane;
use crate::checks::finite::FiniteCheck;
use crate::pass::pace::LayerTimings;
use crate::runtime::backend::Backend;
use crate::runtime::timeline;
use crate::worker::failure::{FailedStep, StepError};
use crate::worker::models::Models;
use crate::worker::running::{Finished, Outcome, Output, Outputs, Running, UnreadDrafts, not_loaded};
use crate::worker::sampling::Drawn;
use crate::worker::sequences::Sequences;
use crate::worker::vision::FeatureCache;
use crate::worker::{encodings, sampling, scores};
use lookahead::{QueuedStep, select};
use times::StepTimes;

/// Interactive steps that run before a part of a load may delay the next one.
const STEPS_PER_LOAD_PART: u32 = 4;

#[derive(Debug)]
pub(crate) struct Steps {
    backend: Backend,
    /// Passes of interrupted steps.
    passes: BTreeMap<Tier, Running>,
    queued: Option<QueuedStep>,
    pace: LayerTimings,
    /// Interactive steps since the last part of a load.
    interactive_steps: u32,
    pub(crate) times: StepTimes,
    /// The largest launch in the step of the latest slice, which is the suspect if the GPU fails.
    pub(crate) latest_launch: Option<Launch>,
}

/// The computed results of a pass that has been through all layers.
struct Head {
    /// Those of the rows that emit.
    logits: Option<Array>,
    drawn: Option<Drawn>,
    check: FiniteCheck,
}

impl Steps {
    pub(crate) fn new(backend: Backend) -> Self {
        Self {
            backend,
            passes: BTreeMap::new(),
            queued: None,
            pace: LayerTimings::default(),
            interactive_steps: 0,
            times: StepTimes::default(),
            latest_launch: None,
        }
    }

    /// Runs the first slice of a step, while none is queued.
    pub(crate) fn begin(
        &mut self,
        step: &mut Step,
        drafts: UnreadDrafts,
        features: &FeatureCache,
        models: &mut Models,
        sequences: &mut Sequences,
        scheduler: &mut Scheduler,
    ) -> Result<Outcome, StepError> {
        if step.tier == Tier::Stage {
            return self.stage_slice(step, Running::default(), models, sequences, scheduler);
        }
        let mut running = if let Some(encoder) = models.encoder(&step.model) {
            encodings::begin_encoder(step, encoder, sequences)?
        } else {
            let lane = models.lane(&step.model).ok_or_else(not_loaded)?;
            match lane.embeds {
                Some(_) => encodings::begin_embedding(step, lane, sequences)?,
                None => feeds::begin_decoder(step, drafts, lane, sequences, features)?,
            }
        };
        if let Some(pass) = &mut running.pass {
            pass.attention_part = scheduler.attention_part(step);
        }
        self.slice(step, running, models, sequences, scheduler)
    }

    /// Runs the next slice of an interrupted step, whose rows may have moved or ended, while none is queued.
    pub(crate) fn resume(
        &mut self,
        step: &mut Step,
        models: &mut Models,
        sequences: &mut Sequences,
        scheduler: &mut Scheduler,
    ) -> Result<Outcome, StepError> {
        let running = self.passes.remove(&step.tier);
        let mut running = running.ok_or_else(|| Exception::custom("an interrupted step has no pass"))?;
        if step.tier == Tier::Stage {
            return self.stage_slice(step, running, models, sequences, scheduler);
        }
        let rows = running.ids.iter().map(|id| row_of(step, *id));
        let slots: Vec<_> = rows.map(|row| row.map(|row| row.kv_slot)).collect();
        running.ids.retain(|id| row_of(step, *id).is_some());
        if running.ids.is_empty() {
            running.pass = None;
        }
        if let Some(pass) = &mut running.pass {
            let lane = models.lane(&step.model).ok_or_else(not_loaded)?;
            pass.relocate(&slots, &lane.decoder.backend)?;
        }
        self.slice(step, running, models, sequences, scheduler)
    }

    /// Takes the results of a pass, and queues the next step.
    fn finish_pass(
        &mut self,
        step: &mut Step,
        mut running: Running,
        head: Head,
        lane: &mut Lane,
        sequences: &mut Sequences,
        scheduler: &Scheduler,
    ) -> Result<Outcome, StepError> {
        head.check.result(&running.ids)?;
        scores::score_prompts(step, &running, lane, sequences)?;
        encodings::pool_last_tokens(&running, lane, sequences)?;
        running.drafts.read(step);
        let rows = emitting_rows(step, &running.ids);
        let outputs = match head.logits {
            Some(logits) => sampling::sample(&rows, head.drawn.as_ref(), &logits, sequences),
            None => Outputs::new(),
        };
        commit_accepted(&mut running, &outputs, lane)?;
        let finished = timeline::now();
        if let Some(Drawn { tokens, is_complete: true, .. }) = &head.drawn
            && rows.len() == step.rows.len()
            && self.queues_next(step, lane, scheduler)
        {
            self.queued = QueuedStep::after(step, tokens, None, lane, sequences, scheduler, &self.backend)?;
        }
        running.ahead = timeline::now() - finished;
        Ok(running.finish(step, outputs, sequences))
    }

    /// Whether the step after this one is to be queued before the scheduler asks for it.
    fn queues_next(&self, step: &Step, lane: &Lane, scheduler: &Scheduler) -> bool {
        if !self.backend.pipelines {
            return false;
        }
        // More urgent work waits for the whole queued step, and a throttled machine rests after each.
        let is_short = self.layers_of_slice(step, step.rows.len(), scheduler) >= lane.decoder.layer_count();
        // In a burst, its tokens would lie unread while the prompts run.
        let rests = scheduler.rests_after(step) || scheduler.is_in_burst();
        // Drafts continue the last token, so the host has to read it first.
        let drafts = step.drafted() > 0 || scheduler.expects_drafts(step);
        step.rows.iter().all(|row| row.emits && row.len == 1) && is_short && !rests && !drafts
    }

    /// Whether the device may still be computing a step or a slice.
    pub(crate) fn has_queued(&self) -> bool {
        self.queued.is_some() || self.step_of_queued_slice().is_some()
    }

    fn step_of_queued_slice(&self) -> Option<&FailedStep> {
        self.passes.values().find_map(|running| running.queued.pending_step())
    }

    /// Whether the queued step is this one, but for sequences that have ended.
    pub(crate) fn is_queued(&self, step: &Step, sequences: &Sequences) -> bool {
        self.queued.as_ref().is_some_and(|queued| {
            let left = queued.ids.iter().filter(|id| sequences.contains(**id));
            left.eq(step.rows.iter().map(|row| &row.id))
        })
    }

    /// Ends a step that [was queued](Self::is_queued), after queueing the next.
    pub(crate) fn finish_queued(
        &mut self,
        step: &Step,
        models: &mut Models,
        sequences: &mut Sequences,
        scheduler: &Scheduler,
    ) -> Result<Outcome, StepError> {
        let queued = self.queued.take();
        let queued = queued.ok_or_else(|| Exception::custom("no step is queued"))?;
        let indices: Vec<usize> = step.rows.iter().filter_map(|row| queued.index_of(row.id)).collect();
        if let Some(lane) = models.lane_mut(&step.model)
            && self.queues_next(step, lane, scheduler)
        {
            let tokens = select(&queued.tokens, &indices)?;
            let halfway = Some(&queued.halfway);
            self.queued =
                QueuedStep::after(step, &tokens, halfway, lane, sequences, scheduler, &self.backend)?;
        }
        let tokens = queued.read()?;
        let rows = step.rows.iter().zip(indices);
        let outputs = rows.map(|(row, index)| (row.id, Output::plain(tokens[index]))).collect();
        let took = queued.started.map(|started| timeline::now() - started);
        Ok(Outcome::Done(Finished {
            outputs,
            spent: Duration::ZERO,
            computed: took.unwrap_or_default(),
            // Queueing blocks for most of a step, so only the time from one queueing to the next is a step's.
            is_whole: took.is_some() && self.queued.is_some(),
            ahead: Duration::ZERO,
        }))
    }

    /// Waits for the queued slice or step, and leaves a step's tokens with their sequences for later steps.
    pub(crate) fn settle_queued(&mut self, sequences: &mut Sequences) -> Result<(), StepError> {
        self.settle_others(None, sequences)
    }

    /// The same, but the slice of the tier that is `resumed` stays queued.
    pub(crate) fn settle_others(
        &mut self,
        resumed: Option<Tier>,
        sequences: &mut Sequences,
    ) -> Result<(), StepError> {
        for (_, running) in self.passes.iter_mut().filter(|(tier, _)| Some(**tier) != resumed) {
            running.queued.settle()?;
        }

        let Some(queued) = &self.queued else {
            return Ok(());
        };
        for (id, token) in queued.ids.iter().zip(queued.read()?) {
            if let Some(sequence) = sequences.get_mut(*id) {
                sequence.next_token = Some(*token);
            }
        }
        self.queued = None;
        Ok(())
    }

    /// Tells the scheduler the results of a step, and the rows that the queued step has written to.
    pub(crate) fn complete(&self, step: &mut Step, outputs: &Outputs, scheduler: &mut Scheduler) {
        scheduler.accept_drafts(step, |id| outputs[&id].accepted_drafts());
        // The scheduler takes a token where a prompt ends. An encoding ends there, so its token is never fed.
        scheduler.complete(step, |id| outputs[&id].last_token().unwrap_or_default());
        for id in self.queued.iter().flat_map(|queued| &queued.ids) {
            scheduler.note_ahead(*id);
        }
    }

    /// Keeps the pass of a step whose last slice `took` so long, until the scheduler resumes it.
    pub(crate) fn interrupt(
        &mut self,
        step: Step,
        mut running: Running,
        took: Duration,
        scheduler: &mut Scheduler,
    ) {
        running.spent += took;
        self.passes.insert(step.tier, running);
        scheduler.interrupt(step);
    }

    /// Finds out which step has failed: this one, or the queued one that it has waited for.
    pub(crate) fn fail(&self, step: Step, scheduler: &mut Scheduler) -> FailedStep {
        let failed = self.failed_queued_step().unwrap_or_else(|| FailedStep::of(&step));
        if failed.model != step.model && self.passes.contains_key(&step.tier) {
            scheduler.interrupt(step);
        }
        failed
    }

    /// Describes the queued step or slice after an error. One that is still there then is the one that has failed.
    pub(crate) fn failed_queued_step(&self) -> Option<FailedStep> {
        let of_step = self.queued.as_ref().map(|queued| FailedStep {
            model: queued.model.clone(),
            ids: queued.ids.clone(),
            rows: vec![1; queued.ids.len()],
        });
        of_step.or_else(|| self.step_of_queued_slice().cloned())
    }

    pub(crate) fn drop_queued(&mut self, model: &ModelName) {
        self.queued.take_if(|queued| queued.model == *model);
    }

    /// Drops interrupted steps that have no rows left.
    pub(crate) fn drop_ended_passes(&mut self, scheduler: &Scheduler) {
        self.passes.retain(|tier, _| scheduler.is_interrupted(*tier));
    }

    /// Share of the layers that a sequence's interrupted step has passed; 0 without one.
    pub(crate) fn share_of_step(&self, id: SequenceId, lane: &Lane) -> f64 {
        let running = self.passes.values().find(|running| running.ids.contains(&id));
        let layer = running.and_then(|running| running.pass.as_ref()).map_or(0, |pass| pass.layer);
        layer as f64 / lane.decoder.layer_count() as f64
    }

    /// Whether any step rests between two slices.
    pub(crate) fn is_interrupted(&self) -> bool {
        !self.passes.is_empty()
    }

    /// Forgets the times of a model that is gone.
    pub(crate) fn forget(&mut self, model: &ModelName) {
        self.pace.forget(model);
        self.times.forget(model);
    }

    /// Notes that there is no step to run. The queued one is then not read when it ends, so its time is unknown.
    pub(crate) fn rest(&mut self) {
        if let Some(queued) = &mut self.queued {
            queued.started = None;
        }
        self.interactive_steps = 0;
    }

    /// Counts a slice of a step of this class.
    pub(crate) fn count(&mut self, class: Class, is_interrupted: bool) {
        self.interactive_steps = match class {
            // A long prompt is one step, however many slices it takes.
            Class::Interactive if is_interrupted => self.interactive_steps.max(1),
            Class::Interactive => self.interactive_steps.saturating_add(1),
            Class::Background | Class::Batch => 0,
        };
    }

    pub(crate) fn are_interactive(&self) -> bool {
        self.interactive_steps > 0
    }

    /// Returns whether it is the turn of a load: after every step, but only after some when they are interactive.
    pub(crate) fn yield_to_load(&mut self) -> bool {
        if (1..STEPS_PER_LOAD_PART).contains(&self.interactive_steps) {
            return false;
        }
        self.interactive_steps = 0;
        true
    }
}

#[cfg(test)]
impl Steps {
    pub(crate) fn passes(&self) -> &BTreeMap<Tier, Running> {
        &self.passes
    }
}

fn row_of(step: &Step, id: SequenceId) -> Option<&RowWork> {
    step.rows.iter().find(|row| row.id == id)
}

/// The rows that have logits in a pass over the sequences `ids`.
fn emitting_rows<'a>(step: &'a Step, ids: &[SequenceId]) -> Vec<&'a RowWork> {
    step.rows.iter().filter(|row| row.emits && ids.contains(&row.id)).collect()
}

/// Writes the states of a pass with drafts, as they are after the accepted ones.
fn commit_accepted(running: &mut Running, outputs: &Outputs, lane: &mut Lane) -> Result<(), Exception> {
    let Some(pass) = running.pass.as_mut().filter(|pass| pass.has_drafts) else {
        return Ok(());
    };
    let kept: Vec<u32> = running.ids.iter().map(|id| 1 + outputs[id].accepted_drafts() as u32).collect();
    lane.decoder.commit_first(pass, &mut lane.kv, &kept)
}
