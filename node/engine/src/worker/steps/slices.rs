//! Takes a pass through the layers of one slice, and learns how many layers fit the next.

use std::time::Duration;

use mlx_rs::error::Exception;
use pomona_sched::{Scheduler, SequenceId, Step};

use super::{Head, Steps, emitting_rows, pieces};
use crate::checks::finite::FiniteCheck;
use crate::pass::Pass;
use crate::runtime::timeline;
use crate::worker::failure::StepError;
use crate::worker::lane::Lane;
use crate::worker::models::Models;
use crate::worker::running::{EncoderStep, Outcome, Outputs, Running, UnreadDrafts, not_loaded};
use crate::worker::sampling::Drawn;
use crate::worker::sequences::Sequences;
use crate::worker::{encodings, sampling};

impl Steps {
    /// Runs a step on the device, to its end or for a slice.
    pub(super) fn slice(
        &mut self,
        step: &mut Step,
        mut running: Running,
        models: &mut Models,
        sequences: &mut Sequences,
        scheduler: &mut Scheduler,
    ) -> Result<Outcome, StepError> {
        self.latest_launch = running.pass.as_ref().and_then(|pass| step.largest_launch(pass.attention_part));
        if let Some(work) = running.encoder.take() {
            return Ok(self.encoder_slice(step, running, work, models, sequences, scheduler)?);
        }
        let began = timeline::now();
        let Some(pass) = &mut running.pass else {
            return Ok(running.finish(step, Outputs::new(), sequences));
        };
        let needs_states = needs_states(&running.ids, sequences);
        let lane = models.lane_mut(&step.model).ok_or_else(not_loaded)?;
        let (tokens, left) = (pass.tokens(), lane.decoder.needed_layers(pass, needs_states));
        running.spent += running.queued.waited;

        // Two overlapped slices take as long as one other: half of its layers each, or a piece of its only one.
        let overlaps = scheduler.overlaps_slices(step);
        let layers = self.layers_of_slice(step, tokens, scheduler) / if overlaps { 2 } else { 1 };
        if pieces::runs_in_pieces(pass, layers == 0, left, needs_states || pass.wants_logits()) {
            let (decoder, queued) = (&lane.decoder, &mut running.queued);
            running.computed += self.run_pieces(step, pass, queued, decoder, &mut lane.kv, scheduler)?;
            return Ok(Outcome::Interrupted(Box::new(running)));
        }

        let (first, layers, is_first_slice) = (pass.layer, layers.max(1).min(left), pass.is_fresh());
        lane.decoder.advance(pass, &mut lane.kv, layers)?;
        // The head takes as long as several layers: after more than one slice it gets its own.
        let head_is_next = layers > 0 && !is_first_slice && pass.wants_logits();
        let rests = layers < left || (step.is_interruptible() && head_is_next);

        // The time of this turn is that of the layers that it waits for.
        let earlier = std::mem::take(&mut running.queued);
        let mut timed_layers = earlier.layers;
        let mut head = None;
        if rests && overlaps {
            let written = pass.written_in(&lane.kv, first..pass.layer);
            running.queued = earlier.queue_next(step, layers, pass.x(), written)?;
        } else if rests {
            timeline::wait(pass.written(&lane.kv).chain([pass.x()]))?;
            timed_layers += layers;
        } else {
            head = Some(self.compute_head(step, pass, &running.ids, &running.drafts, lane, sequences)?);
            // A slice of the last layer alone may have computed nearly nothing.
            timed_layers += if layers > 1 || pass.wants_logits() { layers } else { 0 };
        }

        let took = timeline::now() - began + earlier.waited;
        running.computed += took;
        if layers > 0 && timed_layers > 0 {
            // With the head, where the whole step fitted one slice: that errs on the safe side.
            self.pace.record(&step.model, tokens, timed_layers, took);
            scheduler.note_layer(step, took / timed_layers as u32);
        }
        match head {
            Some(head) => self.finish_pass(step, running, head, lane, sequences, scheduler),
            None => Ok(Outcome::Interrupted(Box::new(running))),
        }
    }

    /// Computes the rest of a pass that has been through its layers: its states, logits and tokens, and their check.
    fn compute_head(
        &self,
        step: &Step,
        pass: &mut Pass,
        ids: &[SequenceId],
        drafts: &UnreadDrafts,
        lane: &mut Lane,
        sequences: &mut Sequences,
    ) -> Result<Head, Exception> {
        let needs_states = needs_states(ids, sequences);
        if !pass.has_drafts {
            pass.commit(&mut lane.kv)?;
        }
        let logits = lane.decoder.logits(pass)?;
        let check = FiniteCheck::new(pass, logits.as_ref(), needs_states)?;

        let rows = emitting_rows(step, ids);
        let drafts = |index: usize| Ok(drafts.of_row(rows[index]));
        let logits =
            logits.map(|logits| sampling::penalize(&logits, &rows, drafts, sequences)).transpose()?;
        let draw = |logits| Drawn::of(logits, &rows, sequences, &self.backend, &lane.decoder.backend);
        let drawn = logits.as_ref().map(draw).transpose()?.flatten();

        // Without logits, the last layer only has to write its KV.
        let for_host = logits.as_ref().filter(|_| !drawn.as_ref().is_some_and(|drawn| drawn.is_complete));
        let tokens = drawn.as_ref().map(|drawn| &drawn.tokens);
        let results = needs_states.then(|| pass.x()).into_iter().chain(tokens).chain(for_host);
        timeline::wait(pass.written(&lane.kv).chain(results).chain(check.arrays()))?;
        Ok(Head { logits, drawn, check })
    }

    fn encoder_slice(
        &mut self,
        step: &Step,
        mut running: Running,
        mut work: Box<EncoderStep>,
        models: &Models,
        sequences: &mut Sequences,
        scheduler: &Scheduler,
    ) -> Result<Outcome, Exception> {
        let began = timeline::now();
        let tokens = work.pass.tokens();
        let encoder = models.encoder(&step.model).ok_or_else(not_loaded)?;
        let left = encoder.layers_left(&work.pass);
        let layers = self.layers_of_slice(step, tokens, scheduler).min(left);
        encoder.advance(&mut work.pass, layers)?;
        self.pace.record(&step.model, tokens, layers, timeline::now() - began);
        if layers < left {
            running.encoder = Some(work);
            return Ok(Outcome::Interrupted(Box::new(running)));
        }
        encodings::finish_encoder(step, *work, encoder, sequences)?;
        Ok(running.finish(step, Outputs::new(), sequences))
    }

    /// Most layers of a step over so many tokens that run without a look for more urgent work.
    pub(super) fn layers_of_slice(&self, step: &Step, tokens: usize, scheduler: &Scheduler) -> usize {
        if !step.is_interruptible() {
            return usize::MAX;
        }
        let slice = Duration::from_millis(scheduler.knobs().slice_ms.into());
        self.pace.layers(&step.model, tokens, slice)
    }
}

fn needs_states(ids: &[SequenceId], sequences: &Sequences) -> bool {
    ids.iter().any(|id| sequences[*id].needs_states())
}
