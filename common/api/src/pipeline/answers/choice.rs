//! The state of one of a request's answers: its tokens become deltas until something cuts it.

use futures_util::stream::AbortHandle;
use pomona_common::failure::AnswerFault;
use pomona_common::protocol::generation::TokenLogprob;
use pomona_common::{Accounting, Energy, Failure, Request, Reuse};
use pomona_text::{AnswerText, ModelText};
use tokio::time::Instant;

use crate::backend::stop_handle::StopHandle;
use crate::pipeline::answers::check::AnswerCheck;
use crate::pipeline::answers::content_logprobs::ContentLogprobs;
use crate::pipeline::answers::continuation::Continuation;
use crate::pipeline::answers::event::Scored;
use crate::pipeline::answers::reader::{Delta, Piece, Reader};
use crate::pipeline::running::Running;
use crate::request::output::Output;
use crate::telemetry::usage::Cost;

/// Why the endpoint stopped a generation.
#[derive(Debug)]
pub(crate) enum Cut {
    StopString,
    /// The reasoning has spent its budget; this request continues the answer.
    Budget(Box<Request>),
}

/// What becomes of an answer at the model's end token.
#[derive(Debug)]
pub(crate) enum AtEndToken {
    Ends,
    /// The reasoning was not closed; this request continues the answer.
    Continues(Box<Request>),
    /// The same, but `max_tokens` leaves no room for an answer.
    LacksRoom,
}

/// An answer's current generation, until that has any output.
#[derive(Debug, Default)]
pub(crate) struct PendingGeneration {
    /// `None` for the generation of the answer's own plan.
    pub(crate) rest: Option<Request>,
    /// The latest refusal for lack of slots.
    pub(crate) refusal: Option<Failure>,
}

/// The log-probabilities that wait to be sent.
#[derive(Debug)]
enum Logprobs {
    /// Every token's log-probability, as in plain completions.
    All(Vec<Scored>),
    Content(ContentLogprobs),
}

pub(crate) struct Choice {
    logprobs: Logprobs,
    pub(crate) text: Option<AnswerText>,
    pub(crate) reader: Reader,
    pub(crate) check: Option<AnswerCheck>,
    pub(crate) tokens: u32,
    /// The part of `tokens` that is reasoning.
    pub(crate) reasoning_tokens: u32,
    /// Their ids, where the answer returns them.
    pub(crate) token_ids: Option<Vec<u32>>,
    /// First token of a scored prompt, until it is sent.
    pub(crate) first_of_prompt: Option<u32>,
    /// Log-probabilities of the prompt's tokens after the first, where the answer lists them apart.
    pub(crate) prompt_logprobs: Vec<TokenLogprob>,
    /// `None` once it is used, and for text from another program's server.
    pub(crate) continuation: Option<Continuation>,
    /// Whether the model has ended within its reasoning, and neither text nor a call has come since.
    owes_answer: bool,
    /// Cost of the generation before the continuation.
    first_part: Option<Cost>,
    pub(crate) pending: Option<PendingGeneration>,
    /// Whether its generation was started beyond the request's guaranteed answers, and so without clouds.
    pub(crate) is_surplus: bool,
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
    /// An answer that has no stream yet.
    pub(crate) fn new(running: &Running, index: usize) -> Self {
        let request = &running.request;
        let (stops, is_single) = (request.stops.clone(), request.tools.is_single);
        let work = running.plans.get(index).map(|plan| &plan.work).filter(|_| running.text.is_some());
        let is_scored_chat = !request.messages().is_empty() && request.sampling.top_logprobs.is_some();
        Self {
            logprobs: if is_scored_chat {
                Logprobs::Content(ContentLogprobs::default())
            } else {
                Logprobs::All(Vec::new())
            },
            text: running.decoder(index),
            reader: Reader::new(running.parser(index), stops, is_single, request.stream)
                .with_line_limits(request.line_limits)
                .with_allowed_tools(request.tools.allowed_names()),
            // An adopted server applies schemas in its own way.
            check: AnswerCheck::new(request.output.as_ref().filter(|_| running.text.is_some())),
            tokens: 0,
            reasoning_tokens: 0,
            token_ids: request.returns_context.then(Vec::new),
            first_of_prompt: running.first_scored(index),
            prompt_logprobs: Vec::new(),
            continuation: work.map(|work| Continuation::new(request.thinking_budget, work.clone())),
            owes_answer: false,
            first_part: None,
            pending: Some(PendingGeneration::default()),
            is_surplus: false,
            stop_handle: StopHandle::default(),
            cancel: AbortHandle::new_pair().0,
            cut: None,
            energy: None,
            reuse: Reuse::default(),
            cycle_tokens: None,
            accounting: None,
        }
    }

    /// Reads an answer that has no token yet as that of its new plan.
    pub(crate) fn begin_again(&mut self, running: &Running, index: usize) {
        let Self { text, reader, continuation, .. } = Self::new(running, index);
        (self.text, self.reader, self.continuation) = (text, reader, continuation);
        self.prompt_logprobs.clear();
    }

    /// Ends a generation; another one continues the answer.
    pub(crate) fn end_first_part(&mut self, accounting: Accounting) {
        self.first_part = Some(self.cost_so_far(accounting));
    }

    /// Ends the last generation, and returns the cost of the whole answer.
    pub(crate) fn end(&mut self, accounting: Accounting) -> Cost {
        let cost = self.cost_so_far(accounting);
        self.accounting = Some(cost.accounting.clone());
        self.reuse = cost.reuse;
        cost
    }

    fn cost_so_far(&mut self, accounting: Accounting) -> Cost {
        let last = Cost::new(accounting, self.energy.take(), std::mem::take(&mut self.reuse));
        match self.first_part.take() {
            Some(first) => first.continued_by(last),
            None => last,
        }
    }

    /// Reads a token. Returns the continuation too if it spent the reasoning's budget.
    pub(crate) fn read(
        &mut self,
        model: &ModelText,
        token: u32,
        logprob: Option<TokenLogprob>,
    ) -> (Vec<Delta>, Option<Request>) {
        let mut deltas = Vec::new();
        let is_whole_character = self.read_token(token, logprob, &mut deltas);
        if !is_whole_character || self.reader.stop().is_some() {
            return (deltas, None);
        }
        let rest = self.end_reasoning(model, &mut deltas);
        (deltas, rest)
    }

    /// Returns whether the token completed any text.
    fn read_token(&mut self, token: u32, logprob: Option<TokenLogprob>, deltas: &mut Vec<Delta>) -> bool {
        self.tokens += 1;
        if let Some(ids) = &mut self.token_ids {
            ids.push(token);
        }
        self.reasoning_tokens += u32::from(self.reader.parser().is_reasoning());
        if let Some(continuation) = &mut self.continuation {
            continuation.push(token);
        }
        let text = self.text.as_mut().map(|text| text.push(token));
        let text = text.unwrap_or_default();
        let own = self.reader.push(&text);
        self.note_logprob(logprob.map(|logprob| (token, Some(logprob))), &text, &own);
        deltas.extend(own);
        !text.is_empty()
    }

    /// Reads the last text of the answer; `is_cut` unless the model has ended it.
    pub(crate) fn read_rest(&mut self, rest: &str, is_cut: bool) -> Vec<Delta> {
        let mut deltas = self.reader.push(rest);
        deltas.extend(self.reader.finish(is_cut));
        self.note_logprob(None, rest, &deltas);
        deltas
    }

    fn note_logprob(&mut self, token: Option<Scored>, text: &str, deltas: &[Delta]) {
        match &mut self.logprobs {
            Logprobs::All(all) => all.extend(token),
            Logprobs::Content(content) => {
                content.push(token, text, deltas);
                if self.reader.parser().is_reasoning() {
                    content.skip();
                }
            }
        }
    }

    pub(crate) fn take_logprobs(&mut self) -> Vec<Scored> {
        match &mut self.logprobs {
            Logprobs::All(all) => std::mem::take(all),
            Logprobs::Content(content) => content.take(),
        }
    }

    /// Appends the mark that ends the reasoning, if its budget is spent.
    fn end_reasoning(&mut self, model: &ModelText, deltas: &mut Vec<Delta>) -> Option<Request> {
        let parser = self.reader.parser();
        let end = parser.reasoning_end().filter(|_| parser.is_reasoning())?;
        let spent = self.reasoning_tokens;
        let continuation = self.continuation.take_if(|continuation| continuation.is_budget_spent(spent))?;
        self.append_mark(continuation, end, model, deltas)
    }

    /// Takes the end token of a model. If that came within the reasoning, closes it and returns the continuation.
    pub(crate) fn read_end(&mut self, model: &ModelText, deltas: &mut Vec<Delta>) -> AtEndToken {
        let is_reasoning = self.reader.parser().is_reasoning();
        let Some(continuation) = self.continuation.take_if(|_| is_reasoning) else {
            return AtEndToken::Ends;
        };

        self.owes_answer = true;
        let Some(end) = self.reader.parser().unclosed_reasoning_end() else {
            return AtEndToken::Ends;
        };
        match self.append_mark(continuation, end, model, deltas) {
            Some(rest) => AtEndToken::Continues(Box::new(rest)),
            None => AtEndToken::LacksRoom,
        }
    }

    /// Notes whether these deltas have some of the answer itself.
    pub(crate) fn note_deltas(&mut self, deltas: &[Delta]) {
        self.owes_answer &= deltas.iter().all(|delta| matches!(delta, Delta::Piece(Piece::Reasoning(_))));
    }

    /// Checks an answer that the model has ended. Agents take an empty one for the end of their task.
    pub(crate) fn check_answer(&mut self, output: Option<&Output>) -> Result<(), Failure> {
        if self.reader.has_only_dropped_calls() {
            return Err(Failure::BadAnswer(AnswerFault::ForbiddenCall));
        }
        if self.owes_answer {
            return Err(Failure::BadAnswer(AnswerFault::OnlyReasoning));
        }
        match (self.check.take(), output) {
            (Some(check), Some(output)) => check.finish(output),
            _ => Ok(()),
        }
    }

    fn append_mark(
        &mut self,
        continuation: Continuation,
        mark: &str,
        model: &ModelText,
        deltas: &mut Vec<Delta>,
    ) -> Option<Request> {
        let mark = model.encode(mark).ok()?;
        let rest = continuation.after(&mark)?;
        for token in mark {
            self.read_token(token, None, deltas);
        }
        Some(rest)
    }
}
