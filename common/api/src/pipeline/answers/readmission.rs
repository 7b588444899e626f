//! Starts the refused answers of an accepted request again: its client cannot keep half of a response.

use std::time::Duration;

use futures_util::FutureExt;
use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::{AnswerPlace, Failure, limits};

use super::Answers;
use crate::pipeline::answer_plan::AnswerPlan;

/// Pause before a refused answer starts again. Each attempt carries the whole prompt.
const READMISSION_PAUSE: Duration = Duration::from_secs(1);

impl Answers {
    /// The plan of an answer's pending generation, for a request that has begun.
    pub(super) fn later_plan(&mut self, index: usize) -> AnswerPlan {
        let own = &self.running.plans[index];
        let rest = self.choices[index].pending.as_ref().and_then(|pending| pending.rest.clone());

        let mut plan = rest.map_or_else(|| own.clone(), |rest| own.again(rest));
        let is_surplus = self.is_surplus(index);
        plan.work.hints.place = if is_surplus { AnswerPlace::Surplus } else { AnswerPlace::Later };
        self.choices[index].is_surplus = is_surplus;
        if is_surplus {
            plan.for_clouds = Err("a list's further answers wait for a machine");
        }
        plan
    }

    /// Whether [`limits::GUARANTEED_CHOICES`] earlier answers are still running.
    fn is_surplus(&self, index: usize) -> bool {
        let unfinished = self.choices[..index].iter().filter(|choice| choice.accounting.is_none());
        unfinished.count() >= limits::GUARANTEED_CHOICES
    }

    /// Follows an answer's event. Returns true for a refusal after which the answer starts again: such an event is no
    /// progress, so the request's deadline ends these attempts.
    pub(super) fn readmit_after(&mut self, index: usize, event: &GenerationEvent) -> bool {
        let refusal = match event {
            GenerationEvent::Failed(refusal @ Failure::Overloaded { .. }) => refusal,
            // A cloud may take it once its turn has come.
            GenerationEvent::Failed(refusal) if refusal.may_spill() && self.choices[index].is_surplus => {
                refusal
            }
            GenerationEvent::Chunk(_)
            | GenerationEvent::Text(_)
            | GenerationEvent::Part(_)
            | GenerationEvent::Prompt(_)
            | GenerationEvent::Finished { .. } => {
                self.choices[index].pending = None;
                self.has_output = true;
                return false;
            }
            _ => return false,
        };

        let is_later = index >= limits::GUARANTEED_CHOICES;
        let is_accepted = is_later || self.has_output || (self.has_slot && self.choices.len() > 1);
        let waits_for_turn = self.is_surplus(index);
        let choice = &mut self.choices[index];
        let Some(pending) = choice.pending.as_mut().filter(|_| is_accepted) else {
            return false;
        };
        choice.cancel.abort();
        if waits_for_turn {
            self.postponed.insert(index);
            return true;
        }
        pending.refusal = Some(refusal.clone());

        let plan = self.later_plan(index);
        let starting = (self.running.start)(plan);
        let after_pause = async move {
            tokio::time::sleep(READMISSION_PAUSE).await;
            (index, starting.await)
        };
        self.starting.push(after_pause.boxed());
        true
    }

    /// The request's failure at its deadline. A refusal tells the client more than a timeout.
    pub(super) fn failure_at_deadline(&self) -> Failure {
        let refusal = self.choices.iter().find_map(|choice| choice.pending.as_ref()?.refusal.clone());
        refusal.unwrap_or_else(|| self.deadline.failure(self.running.tally.model()))
    }
}
