//! The end of a generation: its answer is accounted, checked and closed, or another generation continues it.

use pomona_common::{Accounting, FinishReason};
use pomona_text::AnswerText;

use super::choice::{AtEndToken, Cut};
use super::event::{Ending, Event};
use super::{Answers, after_first, broken_call};
use crate::pipeline::running::Running;

impl Answers {
    pub(super) fn on_finished(&mut self, index: usize, reason: FinishReason, accounting: Accounting) {
        let is_mute = reason == FinishReason::Stop && self.choices[index].tokens == 0;
        if is_mute
            && self.running.source.node().is_some()
            && let Some(work) = self.running.begin_new_turn(index)
        {
            self.choices[index].begin_again(&self.running, index);
            return self.resume(index, Accounting { completion_tokens: 0, ..accounting }, work);
        }

        let choice = &mut self.choices[index];
        let (counted, mut deltas) = (choice.tokens, Vec::new());
        let at_end = match (&self.running.text, reason) {
            (Some(model), FinishReason::Stop) => choice.read_end(model, &mut deltas),
            _ => AtEndToken::Ends,
        };
        let ending = match (at_end, reason) {
            (AtEndToken::Continues(rest), _) => {
                // The mark that ends the reasoning counts too.
                self.running.tally.took((choice.tokens - counted) as usize);
                self.tell(index, deltas, Vec::new());
                return self.resume(index, accounting, *rest);
            }
            (AtEndToken::LacksRoom, _) | (AtEndToken::Ends, FinishReason::Length) => Ending::Length,
            (AtEndToken::Ends, FinishReason::Stop | FinishReason::Cancelled) => Ending::Stop,
        };

        let rest = choice.text.as_ref().map_or_default(AnswerText::finish);
        let first = after_first(&mut choice.first_of_prompt, std::iter::empty());
        self.tell(index, Vec::new(), first);
        self.note_filled_context(index, reason);
        self.account(index, accounting);
        self.end(index, &rest, ending);
    }

    /// Notes an answer that is shorter than its request and its model allow, and is no loop.
    fn note_filled_context(&self, index: usize, reason: FinishReason) {
        let running = &self.running;
        let choice = &self.choices[index];
        let tokens = running.prompt(index).tokens.saturating_add(choice.tokens);
        let asked = running.request.max_tokens.unwrap_or(u32::MAX);
        let is_short = choice.tokens < asked && tokens < running.model.context;
        let is_by_length = matches!(reason, FinishReason::Length) && choice.cycle_tokens.is_none();
        if is_by_length && is_short && running.text.is_some() {
            running.tally.context_filled(tokens);
        }
    }

    /// Ends a stopped generation, and with it the answer unless that continues.
    pub(super) fn end_cut(&mut self, index: usize, reported: Option<Accounting>) {
        let choice = &mut self.choices[index];
        let Some((cut, _)) = choice.cut.take() else {
            return;
        };
        choice.cancel.abort();
        let accounting = self.running.cut(index, reported, choice.tokens);
        match cut {
            Cut::StopString => {
                self.account(index, accounting);
                self.end(index, "", Ending::Stop);
            }
            Cut::Budget(rest) => self.resume(index, accounting, *rest),
        }
    }

    fn account(&mut self, index: usize, accounting: Accounting) {
        let choice = &mut self.choices[index];
        let cost = choice.end(accounting);
        self.running.finished(cost, choice.tokens);
    }

    fn end(&mut self, index: usize, rest: &str, ending: Ending) {
        let deltas = self.choices[index].read_rest(rest, ending == Ending::Length);
        let reader = &self.choices[index].reader;
        let is_broken = reader.has_broken_call();
        let ending = match (reader.stop(), ending) {
            (Some(stop), _) => Ending::StopString(stop.to_owned()),
            (None, Ending::Stop) if reader.has_calls() => Ending::Calls,
            (None, other) => other,
        };
        self.tell(index, deltas, Vec::new());
        if is_broken {
            return self.fail(broken_call());
        }

        let (running, choice) = (&self.running, &mut self.choices[index]);
        if choice.reader.has_dropped_call() {
            // The tool's name is the model's output, which stays out of the log.
            tracing::warn!(id = %running.id, model = %running.model.name, "dropped a call that `tool_choice` forbids");
        }
        if ending == Ending::Stop
            && let Err(failure) = choice.check_answer(running.request.output.as_ref())
        {
            return self.fail(failure);
        }

        if ending == Ending::Stop
            && let Some((prewarm, node)) = self.running.prewarm.take().zip(self.running.source.node())
        {
            let Running { request, plans, .. } = &self.running;
            prewarm.start(request, &plans[index].work, std::mem::take(&mut self.text), node);
        }

        self.running.tally.note_finish_reason(ending.finish_reason());
        self.emit(Event::End(index, ending));
        self.start_next();
        if self.choices.iter().all(|choice| choice.accounting.is_some()) {
            self.is_done = true;
            self.emit(Event::Complete);
        }
    }
}
