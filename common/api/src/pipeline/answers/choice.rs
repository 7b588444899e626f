//! The state of one of a request's answers: its tokens become deltas until something cuts it.

use futures_util::stream::AbortHandle;
use pomona_common::{Accounting, Energy, Request, Reuse};
use pomona_text::{AnswerText, ModelText};
use tokio::time::Instant;

use crate::backend::stop_handle::StopHandle;
use crate::pipeline::answers::check::AnswerCheck;
use crate::pipeline::answers::reader::{Delta, Reader};
use crate::pipeline::answers::reasoning_budget::ReasoningBudget;
use crate::pipeline::running::Running;
use crate::telemetry::usage::Cost;

/// Why the endpoint stopped a generation.
#[derive(Debug)]
pub(crate) enum Cut {
    StopString,
    /// The reasoning has spent its budget; this request continues the answer.
    Budget(Box<Request>),
}

pub(crate) struct Choice {
    pub(crate) text: Option<AnswerText>,
    pub(crate) reader: Reader,
    pub(crate) check: Option<AnswerCheck>,
    pub(crate) tokens: u32,
    /// Of those, the reasoning's.
    pub(crate) reasoning_tokens: u32,
    /// Their ids, where the answer returns them.
    pub(crate) token_ids: Option<Vec<u32>>,
    /// First token of a scored prompt, until it is sent.
    pub(crate) first_of_prompt: Option<u32>,
    budget: Option<ReasoningBudget>,
    /// Cost of the generation before the budget.
    first_part: Option<Cost>,
    /// Ends it, but for its last event.
    pub(crate) stop_handle: StopHandle,
    /// Aborting drops its events, which cancels its sequence wherever that is.
    pub(crate) cancel: AbortHandle,
    /// With the deadline for the accounting of the stopped generation.
    pub(crate) cut: Option<(Cut, Instant)>,
    pub(crate) energy: Option<Energy>,
    /// As reported; of the whole answer once that has ended.
    pub(crate) reuse: Reuse,
    /// Length of the cycle for which the loop guard ended it.
    pub(crate) cycle_tokens: Option<u32>,
    pub(crate) accounting: Option<Accounting>,
}

impl Choice {
    pub(crate) fn new(running: &Running, index: usize, stop_handle: StopHandle, cancel: AbortHandle) -> Self {
        let request = &running.request;
        let (stops, is_single) = (request.stops.clone(), request.tools.is_single);
        // Only messages have a budget, and they have one answer.
        let budget = request.thinking_budget.zip(running.first_work.clone());
        Self {
            text: running.text.as_deref().map(ModelText::answer),
            reader: Reader::new(running.parser(index), stops, is_single, request.stream)
                .with_line_limits(request.line_limits),
            // An adopted server applies schemas in its own way.
            check: AnswerCheck::new(request.output.as_ref().filter(|_| running.text.is_some())),
            tokens: 0,
            reasoning_tokens: 0,
            token_ids: request.returns_context.then(Vec::new),
            first_of_prompt: running.first_scored(index),
            budget: budget.map(|(tokens, work)| ReasoningBudget::new(tokens, work)),
            first_part: None,
            stop_handle,
            cancel,
            cut: None,
            energy: None,
            reuse: Reuse::default(),
            cycle_tokens: None,
            accounting: None,
        }
    }

    /// Ends the generation before the reasoning's budget; another one continues the answer.
    pub(crate) fn end_first_part(&mut self, accounting: Accounting) {
        self.first_part = Some(self.take_cost(accounting));
    }

    /// Ends the last generation, and returns the cost of the whole answer.
    pub(crate) fn end(&mut self, accounting: Accounting) -> Cost {
        let last = self.take_cost(accounting);
        let cost = match self.first_part.take() {
            Some(first) => first.continued_by(last),
            None => last,
        };
        self.accounting = Some(cost.accounting.clone());
        self.reuse = cost.reuse;
        cost
    }

    fn take_cost(&mut self, accounting: Accounting) -> Cost {
        Cost::new(accounting, self.energy.take(), std::mem::take(&mut self.reuse))
    }

    /// Reads a token. Returns the continuation too if it spent the reasoning's budget.
    pub(crate) fn read(&mut self, model: &ModelText, token: u32) -> (Vec<Delta>, Option<Request>) {
        let mut deltas = Vec::new();
        let is_whole_character = self.read_token(token, &mut deltas);
        if !is_whole_character || self.reader.stop().is_some() {
            return (deltas, None);
        }
        let rest = self.end_reasoning(model, &mut deltas);
        (deltas, rest)
    }

    /// Returns whether the token completed any text.
    fn read_token(&mut self, token: u32, deltas: &mut Vec<Delta>) -> bool {
        self.tokens += 1;
        if let Some(ids) = &mut self.token_ids {
            ids.push(token);
        }
        self.reasoning_tokens += u32::from(self.reader.parser().is_reasoning());
        if let Some(budget) = &mut self.budget {
            budget.push(token);
        }
        let text = self.text.as_mut().map(|text| text.push(token));
        let text = text.unwrap_or_default();
        deltas.extend(self.reader.push(&text));
        !text.is_empty()
    }

    /// Appends the mark that ends the reasoning, if its budget is spent.
    fn end_reasoning(&mut self, model: &ModelText, deltas: &mut Vec<Delta>) -> Option<Request> {
        let parser = self.reader.parser();
        let end = parser.reasoning_end().filter(|_| parser.is_reasoning())?;
        let spent = self.reasoning_tokens;
        let budget = self.budget.take_if(|budget| budget.is_spent(spent))?;
        let mark = model.encode(end).ok()?;
        let rest = budget.continuation(&mark)?;
        for token in mark {
            self.read_token(token, deltas);
        }
        Some(rest)
    }
}
