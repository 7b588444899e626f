//! Runs the step of a stage in slices. It has one row, stays within the stage's layers and KV, and samples nothing.

#[cfg(test)]
mod tests;

use mlx_rs::Array;
use mlx_rs::error::Exception;
use pomona_sched::{Scheduler, Step};

use super::Steps;
use super::pieces::runs_in_pieces;
use crate::checks::finite::FiniteCheck;
use crate::pass::{Feed, Pass};
use crate::runtime::timeline;
use crate::worker::failure::StepError;
use crate::worker::models::Models;
use crate::worker::running::{Outcome, Outputs, Running, not_loaded};
use crate::worker::sequences::Sequences;

impl Steps {
    /// Runs the first slice, or the next one of a step that was interrupted.
    pub(super) fn stage_slice(
        &mut self,
        step: &Step,
        mut running: Running,
        models: &Models,
        sequences: &mut Sequences,
        scheduler: &mut Scheduler,
    ) -> Result<Outcome, StepError> {
        let began = timeline::now();
        let decoder = &models.lane(&step.model).ok_or_else(not_loaded)?.decoder;
        let row = step.rows.first().ok_or_else(no_stage)?;
        let sequence = sequences.get_mut(row.id).ok_or_else(no_stage)?;
        let feed = Feed {
            slot: row.kv_slot,
            start: row.start,
            tokens: sequence.known_tokens(row.start, row.len),
            wants_logits: false,
        };
        let stage = sequence.stage.as_mut().ok_or_else(no_stage)?;
        let mut pass = match running.pass.take() {
            Some(pass) => pass,
            None => {
                decoder.read_ahead(&sequence.request.prompt, row.start, row.len);
                Pass { attention_part: scheduler.attention_part(step), ..stage.begin_pass(decoder, feed)? }
            }
        };
        running.ids = vec![row.id];
        self.latest_launch = step.largest_launch(pass.attention_part);
        let (tokens, left) = (pass.tokens(), stage.layers().end - pass.layer);
        if runs_in_pieces(&pass, false, left, !stage.is_last()) {
            running.computed +=
                self.run_pieces(step, &mut pass, &mut running.queued, decoder, &mut stage.kv, scheduler)?;
            running.pass = Some(pass);
            return Ok(Outcome::Interrupted(Box::new(running)));
        }
        let layers = self.layers_of_slice(step, tokens, scheduler).min(left);
        decoder.advance(&mut pass, &mut stage.kv, layers)?;
        let (mut check, mut output) = (None, None);
        if layers == left {
            pass.commit(&mut stage.kv)?;
            check = Some(FiniteCheck::new(&pass, None, !stage.is_last())?);
            output = (!stage.is_last()).then(|| decoder.activations(&pass)).transpose()?;
        }
        // The model's last layer only has to write its KV.
        let x = output.as_ref().or((layers < left).then_some(pass.x()));
        let sums = check.iter().flat_map(FiniteCheck::arrays);
        timeline::wait(pass.written(&stage.kv).chain(x).chain(sums))?;
        let took = timeline::now() - began;
        running.computed += took;
        if layers > usize::from(x.is_none()) {
            self.pace.record(&step.model, tokens, layers, took);
            scheduler.note_layer(step, took / layers as u32);
        }
        let Some(check) = check else {
            running.pass = Some(pass);
            return Ok(Outcome::Interrupted(Box::new(running)));
        };
        check.result(&running.ids)?;
        let bytes = output.as_ref().map(Array::try_as_slice::<u8>).transpose();
        let bytes = bytes.map_err(|error| Exception::custom(error.to_string()))?;
        stage.end_pass(bytes.unwrap_or_default());
        Ok(running.finish(step, Outputs::new(), sequences))
    }
}

fn no_stage() -> Exception {
    Exception::custom("the step of a stage has no stage")
}
