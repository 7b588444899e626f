//! The answers to one request as they are made, whatever protocol they leave in.

mod check;
mod choice;
mod content_logprobs;
mod continuation;
pub(crate) mod deadline;
mod event;
mod finish;
pub(crate) mod reader;
mod readmission;

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, AbortHandle, Abortable, BoxStream, FuturesUnordered, SelectAll};
use futures_util::{FutureExt, StreamExt};
use pomona_common::failure::AnswerFault;
use pomona_common::protocol::generation::{Chunk, GenerationEvent, TokenLogprob};
use pomona_common::protocol::prefill::PrefillProgress;
use pomona_common::{Accounting, AnswerSource, Failure, Request, Reuse, TextPart, limits};
use pomona_text::{Call, Part};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::backend::GenerationStream;
use crate::pipeline::answer_plan::Starting;
use crate::pipeline::answers::choice::{Choice, Cut, PendingGeneration};
use crate::pipeline::answers::deadline::Deadline;
pub(crate) use crate::pipeline::answers::event::{AnswerUpdate, Ending, Event, Scored};
use crate::pipeline::answers::reader::{Delta, Piece};
use crate::pipeline::running::Running;
use crate::request::conversation::arguments as arguments_of;

/// Time to wait for the accounting of a stopped generation: an engine notices the stop after its current step.
const ACCOUNTING_TIMEOUT: Duration = Duration::from_millis(500);
/// Time for a queue timeout to arrive here: engines look at their queues between steps.
pub(crate) const REFUSAL_DELAY: Duration = Duration::from_secs(5);

type Events = BoxStream<'static, (usize, Option<GenerationEvent>)>;
/// An answer's number, with the outcome of its start.
type Started = (usize, Result<GenerationStream, Failure>);

/// Dropping it cancels all answers.
pub(crate) struct Answers {
    pub(crate) running: Running,
    events: SelectAll<Events>,
    choices: Vec<Choice>,
    /// Number of answers that have been started, in order.
    started: usize,
    /// Started answers that were refused as surplus, and start again in their turn.
    postponed: BTreeSet<usize>,
    starting: FuturesUnordered<BoxFuture<'static, Started>>,
    /// An answer that waits for its continuation.
    resuming: Option<(usize, Starting)>,
    /// Updates that were not returned yet.
    ready: VecDeque<AnswerUpdate>,
    deadline: Deadline,
    has_slot: bool,
    /// Whether any generation has sent a token, or has ended.
    has_output: bool,
    has_text: bool,
    /// The answer's text, if the next prompt may be prewarmed.
    text: String,
    is_done: bool,
}

impl Answers {
    pub(crate) fn new(mut running: Running) -> Self {
        running.tally.expect_late_prompts(running.plans.iter().map(|plan| plan.charged_tokens).sum());
        let streams = std::mem::take(&mut running.streams);
        let choices: Vec<_> = (0..running.plans.len()).map(|index| Choice::new(&running, index)).collect();
        let mut answers = Self {
            deadline: deadline(&running, choices.len()),
            started: streams.len(),
            postponed: BTreeSet::new(),
            starting: FuturesUnordered::new(),
            resuming: None,
            running,
            events: SelectAll::new(),
            choices,
            ready: VecDeque::new(),
            has_slot: false,
            has_output: false,
            has_text: false,
            text: String::new(),
            is_done: false,
        };

        // Other servers cannot take a slot back for another caller, so they get only the guaranteed answers.
        let is_on_engines =
            answers.running.text.is_some() && streams.iter().all(|stream| stream.source.node().is_some());
        for (index, stream) in streams.into_iter().enumerate() {
            answers.attach(index, stream);
        }
        if is_on_engines {
            (answers.started..limits::CHOICES_IN_FLIGHT).for_each(|_| answers.start_next());
        }
        answers
    }

    /// Accounting of finished answers.
    pub(crate) fn accountings(&self) -> Vec<&Accounting> {
        self.choices.iter().filter_map(|choice| choice.accounting.as_ref()).collect()
    }

    /// What the disk cache and speculation saved for a finished answer.
    pub(crate) fn reuse(&self, index: usize) -> Reuse {
        self.choices[index].reuse
    }

    /// Length of the cycle for which the loop guard ended an answer.
    pub(crate) fn cycle_tokens(&self, index: usize) -> Option<u32> {
        self.choices[index].cycle_tokens
    }

    /// The tokens of an answer so far; none unless the request returns its context.
    pub(crate) fn token_ids(&self, index: usize) -> &[u32] {
        self.choices[index].token_ids.as_deref().unwrap_or_default()
    }

    /// Log-probabilities of the tokens of an answer's prompt after the first; none without `prompt_logprobs`.
    pub(crate) fn prompt_logprobs(&self, index: usize) -> &[TokenLogprob] {
        &self.choices[index].prompt_logprobs
    }

    /// The first answer that has not ended.
    pub(crate) fn unfinished(&self) -> Option<usize> {
        self.choices.iter().position(|choice| choice.accounting.is_none())
    }

    /// Tokens of reasoning so far.
    pub(crate) fn reasoning_tokens(&self) -> u32 {
        self.choices.iter().map(|choice| choice.reasoning_tokens).sum()
    }

    /// Returns when an answer has a slot, or when no slot refusal can come any more. Until then, a refusal still gets
    /// its own HTTP status, which tells clients when to retry.
    pub(crate) async fn admitted(&mut self) -> Result<(), Failure> {
        let until = Instant::now() + self.running.waits + REFUSAL_DELAY;
        while let Ok(Some(update)) = tokio::time::timeout_at(until, self.next()).await {
            match update {
                AnswerUpdate::Event(Event::KeepAlive) if self.has_slot => break,
                AnswerUpdate::Event(Event::KeepAlive) => {}
                AnswerUpdate::Event(Event::Failed(failure)) => return Err(failure),
                update => {
                    self.ready.push_front(update);
                    break;
                }
            }
        }
        Ok(())
    }

    /// The next update; `None` after the last one. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Option<AnswerUpdate> {
        loop {
            if let Some(update) = self.ready.pop_front() {
                return Some(update);
            }
            if self.is_done {
                return None;
            }
            let cut = self.choices.iter().enumerate().filter_map(|(index, choice)| {
                let (_, until) = choice.cut.as_ref()?;
                Some((*until, index))
            });
            // One answer is resumed at a time.
            let is_resuming = self.resuming.is_some();
            let accounting_deadline = cut.min().filter(|_| !is_resuming);
            let has_streams = !self.events.is_empty() || self.starting.is_empty();
            tokio::select! {
                // Received events go before late ones.
                biased;
                event = self.events.next(), if !is_resuming && has_streams => match event {
                    Some((index, event)) => self.on_received(index, event),
                    None if self.starting.is_empty() => self.fail(Failure::NodeLost),
                    None => {}
                },
                Some((index, stream)) = self.starting.next() => self.on_started(index, stream),
                (index, stream) = resumed(&mut self.resuming) => {
                    self.resuming = None;
                    self.on_started(index, stream);
                }
                () = until(accounting_deadline) => {
                    if let Some((_, index)) = accounting_deadline {
                        self.end_cut(index, None);
                    }
                }
                () = tokio::time::sleep_until(self.deadline.at()) => {
                    self.fail(self.failure_at_deadline());
                }
            }
        }
    }

    fn on_received(&mut self, index: usize, event: Option<GenerationEvent>) {
        if let Some(event) = &event {
            if self.readmit_after(index, event) {
                return;
            }
            self.deadline.observe(index, event);
            self.running.tally.observe(event);
        }
        self.on_event(index, event);
    }

    fn on_event(&mut self, index: usize, event: Option<GenerationEvent>) {
        let choice = &mut self.choices[index];
        if choice.accounting.is_some() {
            return;
        }
        let is_cut = choice.cut.is_some();
        match event {
            Some(GenerationEvent::Energy(energy)) => choice.energy = Some(energy),
            Some(GenerationEvent::Reuse(reuse)) => choice.reuse = reuse,
            // A stop string or the end of a budget does not make a spoiled answer right.
            Some(GenerationEvent::Failed(failure @ Failure::SpoiledAnswer)) => self.fail(failure),
            // A stopped answer is still being made for a moment.
            Some(GenerationEvent::Finished { accounting, .. }) if is_cut => {
                self.end_cut(index, Some(accounting));
            }
            Some(GenerationEvent::Failed(_)) | None if is_cut => self.end_cut(index, None),
            _ if is_cut => {}
            Some(GenerationEvent::Looped { cycle_tokens }) => choice.cycle_tokens = Some(cycle_tokens),
            Some(GenerationEvent::GrantedBy(node)) => self.running.source = AnswerSource::Node(node),
            // A wait behind another model may take minutes, for which a stream needs its keep-alives.
            Some(GenerationEvent::Granted | GenerationEvent::Parked { behind: Some(_) })
                if !self.has_slot =>
            {
                self.has_slot = true;
                self.emit(Event::KeepAlive);
            }
            Some(
                GenerationEvent::Granted
                | GenerationEvent::GrantedByCloud(_)
                | GenerationEvent::Progress
                | GenerationEvent::Parked { .. }
                | GenerationEvent::AwaitsStages,
            ) => {}
            Some(GenerationEvent::Prefill { progress, best_ms }) => self.on_prefill(progress, best_ms),
            Some(GenerationEvent::Text(text)) => {
                // Few servers send more than one token at a time; their final count replaces this.
                self.running.tally.took(1);
                choice.tokens += 1;
                choice.continuation = None;
                let deltas = choice.reader.push(&text);
                self.advance(index, deltas, Vec::new(), None);
            }
            Some(GenerationEvent::Part(part)) => self.on_part(index, part),
            // Only an encoding has vectors.
            Some(GenerationEvent::Vectors(_)) => self.fail(Failure::NodeLost),
            Some(GenerationEvent::Chunk(chunk)) => self.on_chunk(index, chunk),
            Some(GenerationEvent::Prompt(chunk)) => self.on_prompt(index, chunk),
            Some(GenerationEvent::Finished { reason, accounting }) => {
                self.on_finished(index, reason, accounting)
            }
            Some(GenerationEvent::Failed(failure)) => self.fail(failure),
            None => self.fail(Failure::NodeLost),
        }
    }

    fn on_prefill(&mut self, progress: PrefillProgress, best_ms: Option<u32>) {
        self.running.tally.note_best_prefill(best_ms);
        if !progress.is_complete() {
            self.ready.push_back(AnswerUpdate::Prefill(progress));
        }
    }

    fn on_prompt(&mut self, index: usize, chunk: Chunk) {
        let (request, choice) = (&self.running.request, &mut self.choices[index]);
        if let Some(top) = request.prompt_logprobs {
            // A restarted answer scores its prompt again.
            choice.prompt_logprobs.truncate((chunk.position as usize).saturating_sub(1));
            choice.prompt_logprobs.extend(chunk.logprobs.iter().map(|one| with_top(one.clone(), top)));
        }
        if let Some(top) = request.sampling.top_logprobs.filter(|_| request.echo) {
            let own = chunk.logprobs.into_iter().map(|one| with_top(one, top)).collect();
            let logprobs = after_first(&mut choice.first_of_prompt, scored(&chunk.tokens, own));
            self.tell(index, Vec::new(), logprobs);
        }
    }

    fn on_part(&mut self, index: usize, part: TextPart) {
        let choice = &mut self.choices[index];
        self.running.tally.took(1);
        choice.tokens += 1;
        choice.continuation = None;
        let part = match part {
            TextPart::Reasoning(text) => {
                choice.reasoning_tokens += 1;
                Part::Reasoning(text)
            }
            // Invalid JSON reaches the client unchanged.
            TextPart::Call { name, arguments } => {
                Part::Call(Call { name, arguments: arguments_of(&arguments.into()) })
            }
        };
        let deltas = choice.reader.push_part(part);
        self.advance(index, deltas, Vec::new(), None);
    }

    /// Takes tokens one by one, so that clients see the same events with and without speculation.
    fn on_chunk(&mut self, index: usize, chunk: Chunk) {
        let mut logprobs = chunk.logprobs.into_iter();
        for token in chunk.tokens {
            if self.is_done || self.choices[index].cut.is_some() {
                break;
            }
            let logprob = logprobs.next().zip(self.running.request.sampling.top_logprobs);
            self.on_token(index, token, logprob.map(|(logprob, top)| with_top(logprob, top)));
        }
    }

    fn on_token(&mut self, index: usize, token: u32, logprob: Option<TokenLogprob>) {
        let choice = &mut self.choices[index];
        let Some(model) = &self.running.text else {
            // A model at another program's server answers with text, not with tokens.
            return self.fail(Failure::NodeLost);
        };
        self.running.tally.took(1);
        if self.running.request.max_tokens == Some(0) {
            // Only the prompt was asked about.
            return;
        }
        let logprobs = after_first(&mut choice.first_of_prompt, std::iter::empty());
        let counted = choice.tokens as usize + 1;
        let (deltas, rest) = choice.read(model, token, logprob);
        // The mark that ended the reasoning counts too.
        self.running.tally.took((choice.tokens as usize).saturating_sub(counted));
        self.advance(index, deltas, logprobs, rest);
    }

    /// Passes deltas on, and stops the generation after a stop string, or where `rest` is to continue it.
    fn advance(&mut self, index: usize, deltas: Vec<Delta>, logprobs: Vec<Scored>, rest: Option<Request>) {
        self.tell(index, deltas, logprobs);
        let choice = &mut self.choices[index];
        if choice.reader.has_broken_call() {
            return self.fail(broken_call());
        }
        let cut = match (choice.reader.stop(), rest) {
            (Some(_), _) => Cut::StopString,
            (None, Some(rest)) => Cut::Budget(Box::new(rest)),
            (None, None) => return,
        };
        choice.stop_handle.stop();
        choice.cut = Some((cut, Instant::now() + ACCOUNTING_TIMEOUT));
    }

    /// Starts an answer's next generation: after its reasoning, or as a new turn.
    fn resume(&mut self, index: usize, of_first: Accounting, rest: Request) {
        let choice = &mut self.choices[index];
        choice.cancel.abort();
        choice.end_first_part(of_first);
        choice.pending = Some(PendingGeneration { rest: Some(rest), refusal: None });
        self.deadline = deadline(&self.running, self.choices.len());
        let plan = self.later_plan(index);
        self.resuming = Some((index, (self.running.start)(plan)));
    }

    /// Starts the next answer that waits for its turn, if any.
    fn start_next(&mut self) {
        let index = match self.postponed.pop_first() {
            Some(index) => index,
            None if self.started == self.choices.len() => return,
            None => {
                self.started += 1;
                self.started - 1
            }
        };

        let plan = self.later_plan(index);
        let starting = (self.running.start)(plan);
        self.starting.push(starting.map(move |stream| (index, stream)).boxed());
    }

    fn on_started(&mut self, index: usize, stream: Result<GenerationStream, Failure>) {
        match stream {
            Ok(stream) => {
                self.running.source = stream.source.clone();
                // A continuation or a restart must not charge the prompt again.
                let charged = std::mem::take(&mut self.running.plans[index].charged_tokens);
                self.running.tally.note_late_prompt(charged);
                self.attach(index, stream);
            }
            Err(failure) => {
                let event = GenerationEvent::Failed(failure);
                if !self.readmit_after(index, &event) {
                    self.on_event(index, Some(event));
                }
            }
        }
    }

    fn attach(&mut self, index: usize, stream: GenerationStream) {
        let (cancel, registration) = AbortHandle::new_pair();
        self.events.push(Abortable::new(numbered(index, stream.events), registration).boxed());

        let choice = &mut self.choices[index];
        (choice.stop_handle, choice.cancel) = (stream.stop_handle, cancel);
    }

    fn tell(&mut self, choice: usize, deltas: Vec<Delta>, mut logprobs: Vec<Scored>) {
        logprobs.extend(self.choices[choice].take_logprobs());
        if deltas.is_empty() && logprobs.is_empty() {
            return;
        }
        self.choices[choice].note_deltas(&deltas);
        if let Some(check) = &mut self.choices[choice].check {
            check.push(&deltas);
        }
        if self.running.prewarm.is_some() {
            self.text.extend(deltas.iter().filter_map(|delta| match delta {
                Delta::Piece(Piece::Text(text)) => Some(text.as_str()),
                _ => None,
            }));
        }
        if !self.has_text {
            self.has_text = true;
            self.running.has_first_text();
        }
        self.emit(Event::More { choice, deltas, logprobs });
    }

    fn emit(&mut self, event: Event) {
        self.ready.push_back(AnswerUpdate::Event(event));
    }

    fn fail(&mut self, failure: Failure) {
        self.is_done = true;
        self.events.clear();
        self.starting.clear();
        self.resuming = None;
        self.running.tally.failed(&failure);
        self.emit(Event::Failed(failure));
    }
}

fn deadline(running: &Running, choices: usize) -> Deadline {
    let detectors = (0..choices).map(|index| running.stall_detector(index));
    Deadline::new(detectors, running.waits + REFUSAL_DELAY)
}

/// No protocol can take a call back, and some clients would complete its arguments and run it.
fn broken_call() -> Failure {
    Failure::BadAnswer(AnswerFault::MalformedCall)
}

async fn resumed(resuming: &mut Option<(usize, Starting)>) -> Started {
    match resuming {
        Some((index, stream)) => (*index, stream.await),
        None => std::future::pending().await,
    }
}

/// Prepends the first token of the prompt if it is still due.
fn after_first(first: &mut Option<u32>, rest: impl Iterator<Item = Scored>) -> Vec<Scored> {
    let first = first.take().map(|token| (token, None));
    first.into_iter().chain(rest).collect()
}

/// An engine lists as many tokens as the larger of `logprobs` and `prompt_logprobs` asks for, the likeliest first.
fn with_top(mut logprob: TokenLogprob, top: u32) -> TokenLogprob {
    logprob.top.truncate(top as usize);
    logprob
}

fn scored(tokens: &[u32], logprobs: Vec<TokenLogprob>) -> impl Iterator<Item = Scored> {
    tokens.iter().copied().zip(logprobs.into_iter().map(Some))
}

async fn until(accounting_deadline: Option<(Instant, usize)>) {
    match accounting_deadline {
        Some((until, _)) => tokio::time::sleep_until(until).await,
        None => std::future::pending().await,
    }
}

/// The events of one answer under its number; after the last one, `None` once.
fn numbered(index: usize, events: mpsc::Receiver<GenerationEvent>) -> Events {
    stream::unfold(Some(events), move |events| async move {
        let mut events = events?;
        let event = events.recv().await;
        let rest = event.is_some().then_some(events);
        Some(((index, event), rest))
    })
    .boxed()
}
