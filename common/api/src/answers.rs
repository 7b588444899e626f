//! The answers to one request as they are made, whatever protocol they leave in.

use std::collections::VecDeque;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::{self, AbortHandle, Abortable, BoxStream, SelectAll};
use pomona_common::protocol::generation::{Chunk, GenerationEvent, TokenLogprob};
use pomona_common::{Accounting, AnswerSource, Energy, Failure, FinishReason, TextPart, limits};
use pomona_text::{AnswerParser, AnswerText, Call, Part};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::completions::Running;
use crate::context_limit::in_tokens;
use crate::conversation::arguments as arguments_of;
use crate::deadline::Deadline;
use crate::error;
use crate::stop_handle::StopHandle;

/// Time to wait for the accounting after a stop string: an engine notices the stop after its current step.
const ACCOUNTING_TIMEOUT: Duration = Duration::from_millis(500);
/// Time for a queue timeout to arrive here: engines look at their queues between steps.
const REFUSAL_DELAY: Duration = Duration::from_secs(5);

type Events = BoxStream<'static, (usize, Option<GenerationEvent>)>;

/// A complete part of an answer.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Piece {
    Reasoning(String),
    Text(String),
    /// With its number among the calls of the answer.
    Call(usize, Call),
}

/// Why an answer ended.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Ending {
    /// The model ended it.
    Stop,
    /// It ended with calls.
    Calls,
    StopString(String),
    Length,
}

/// A token with its log-probability; the first of a text has none.
pub(crate) type Scored = (u32, Option<TokenLogprob>);

#[derive(Debug)]
pub(crate) enum Event {
    /// More of an answer, with the log-probabilities of the tokens that were read.
    More {
        choice: usize,
        pieces: Vec<Piece>,
        logprobs: Vec<Scored>,
    },
    /// An answer is complete.
    End(usize, Ending),
    Complete,
    /// Nothing has come for a while.
    KeepAlive,
    /// The rest is lost.
    Failed(Failure),
}

/// One of the answers.
struct Choice {
    text: Option<AnswerText>,
    parser: AnswerParser,
    calls: usize,
    tokens: u32,
    /// Of those, the reasoning's.
    reasoning_tokens: u32,
    /// First token of a scored prompt, until it is sent.
    first_of_prompt: Option<u32>,
    /// Ends it, but for its last event.
    stop_handle: StopHandle,
    /// Aborting drops its events, which cancels its sequence wherever that is.
    cancel: AbortHandle,
    /// Stop string that ended it, and the deadline for its accounting.
    cut: Option<(String, Instant)>,
    energy: Option<Energy>,
    accounting: Option<Accounting>,
}

/// Dropping it cancels all answers.
pub(crate) struct Answers {
    pub(crate) running: Running,
    events: SelectAll<Events>,
    choices: Vec<Choice>,
    /// Events that were not returned yet.
    ready: VecDeque<Event>,
    deadline: Deadline,
    has_slot: bool,
    has_text: bool,
    is_done: bool,
}

impl Answers {
    pub(crate) fn new(mut running: Running) -> Self {
        let mut events = SelectAll::new();
        let mut choices = Vec::new();
        for (index, generation) in std::mem::take(&mut running.streams).into_iter().enumerate() {
            let (cancel, registration) = AbortHandle::new_pair();
            events.push(Abortable::new(numbered(index, generation.events), registration).boxed());
            choices.push(Choice {
                text: running.answer(),
                parser: running.parser(index),
                calls: 0,
                tokens: 0,
                first_of_prompt: running.first_scored(index),
                reasoning_tokens: 0,
                stop_handle: generation.stop_handle,
                cancel,
                cut: None,
                energy: None,
                accounting: None,
            });
        }
        let detectors = (0..choices.len()).map(|index| running.stall_detector(index));
        Self {
            deadline: Deadline::new(detectors, running.waits + REFUSAL_DELAY),
            running,
            events,
            choices,
            ready: VecDeque::new(),
            has_slot: false,
            has_text: false,
            is_done: false,
        }
    }

    /// Accounting of finished answers.
    pub(crate) fn accountings(&self) -> Vec<&Accounting> {
        self.choices
            .iter()
            .filter_map(|choice| choice.accounting.as_ref())
            .collect()
    }

    /// Tokens of reasoning so far.
    pub(crate) fn reasoning_tokens(&self) -> u32 {
        self.choices.iter().map(|choice| choice.reasoning_tokens).sum()
    }

    /// Returns when an answer has a slot, or when no slot refusal can come any more. Until then, a refusal still gets
    /// its own HTTP status, which tells clients when to retry.
    pub(crate) async fn admitted(&mut self) -> Result<(), Failure> {
        let until = Instant::now() + self.running.waits + REFUSAL_DELAY;
        while let Ok(Some(event)) = tokio::time::timeout_at(until, self.next()).await {
            match event {
                Event::KeepAlive if self.has_slot => break,
                Event::KeepAlive => {}
                Event::Failed(failure) => return Err(failure),
                event => {
                    self.ready.push_front(event);
                    break;
                }
            }
        }
        Ok(())
    }

    /// The next event; `None` after the last one.
    pub(crate) async fn next(&mut self) -> Option<Event> {
        // Also while a tool call is held back.
        let keep_alive = Instant::now() + limits::SSE_KEEP_ALIVE;
        loop {
            if let Some(event) = self.ready.pop_front() {
                return Some(event);
            }
            if self.is_done {
                return None;
            }
            let cut = self.choices.iter().enumerate().filter_map(|(index, choice)| {
                let (_, until) = choice.cut.as_ref()?;
                Some((*until, index))
            });
            let accounting_deadline = cut.min();
            tokio::select! {
                // Received events go before late ones.
                biased;
                event = self.events.next() => match event {
                    Some((index, event)) => {
                        if let Some(event) = &event {
                            self.deadline.observe(index, event);
                        }
                        self.on_event(index, event);
                    }
                    None => self.fail(Failure::NodeLost),
                },
                () = until(accounting_deadline) => {
                    if let Some((_, index)) = accounting_deadline {
                        self.end_cut(index, None);
                    }
                }
                () = tokio::time::sleep_until(self.deadline.at()) => {
                    let limit_s = self.deadline.limit().as_secs();
                    self.fail(Failure::TimedOut { limit_s });
                }
                () = tokio::time::sleep_until(keep_alive) => return Some(Event::KeepAlive),
            }
        }
    }

    fn on_event(&mut self, index: usize, event: Option<GenerationEvent>) {
        let choice = &mut self.choices[index];
        if choice.accounting.is_some() {
            return;
        }
        let is_cut = choice.cut.is_some();
        match event {
            Some(GenerationEvent::Energy(energy)) => choice.energy = Some(energy),
            // An answer that a stop string ended is still being made for a moment.
            Some(GenerationEvent::Finished { accounting, .. }) if is_cut => {
                self.end_cut(index, Some(accounting));
            }
            Some(GenerationEvent::Failed(_)) | None if is_cut => self.end_cut(index, None),
            _ if is_cut => {}
            Some(GenerationEvent::GrantedBy(node)) => self.running.source = AnswerSource::Node(node),
            Some(GenerationEvent::Granted) if !self.has_slot => {
                self.has_slot = true;
                self.ready.push_back(Event::KeepAlive);
            }
            Some(
                GenerationEvent::Granted | GenerationEvent::GrantedByCloud(_) | GenerationEvent::Progress,
            ) => {}
            Some(GenerationEvent::Text(text)) => {
                // Few servers send more than one token at a time; their final count replaces this.
                self.running.tally.took(1);
                choice.tokens += 1;
                let parts = choice.parser.push(&text);
                self.tell(index, parts, Vec::new());
            }
            Some(GenerationEvent::Part(part)) => {
                self.running.tally.took(1);
                choice.tokens += 1;
                let part = match part {
                    TextPart::Reasoning(text) => {
                        choice.reasoning_tokens += 1;
                        Part::Reasoning(text)
                    }
                    // Invalid JSON reaches the client unchanged.
                    TextPart::Call { name, arguments } => Part::Call(Call {
                        name,
                        arguments: arguments_of(&arguments.into()),
                    }),
                };
                self.tell(index, vec![part], Vec::new());
            }
            Some(GenerationEvent::Chunk(chunk)) => self.on_chunk(index, chunk),
            Some(GenerationEvent::Prompt(chunk)) => {
                let logprobs =
                    after_first(&mut choice.first_of_prompt, scored(&chunk.tokens, chunk.logprobs));
                self.tell(index, Vec::new(), logprobs);
            }
            Some(GenerationEvent::Finished { reason, accounting }) => {
                let rest = choice.text.as_mut().map(AnswerText::finish).unwrap_or_default();
                let first = after_first(&mut choice.first_of_prompt, std::iter::empty());
                self.tell(index, Vec::new(), first);
                self.account(index, accounting);
                let ending = match reason {
                    FinishReason::Length => Ending::Length,
                    FinishReason::Stop | FinishReason::Cancelled => Ending::Stop,
                };
                self.end(index, &rest, ending);
            }
            Some(GenerationEvent::Failed(failure)) => {
                let tokens = self.running.prompt(index).tokens + choice.tokens;
                self.fail(in_tokens(failure, tokens));
            }
            None => self.fail(Failure::NodeLost),
        }
    }

    fn on_chunk(&mut self, index: usize, chunk: Chunk) {
        let choice = &mut self.choices[index];
        let Some(answer) = &mut choice.text else {
            // A model at another program's server answers with text, not with tokens.
            return self.fail(Failure::NodeLost);
        };
        self.running.tally.took(chunk.tokens.len());
        if self.running.request.max_tokens == Some(0) {
            // Only the prompt was asked about.
            return;
        }
        let logprobs = after_first(&mut choice.first_of_prompt, scored(&chunk.tokens, chunk.logprobs));
        let (mut text, mut stop) = (String::new(), None);
        for token in chunk.tokens {
            choice.tokens += 1;
            choice.reasoning_tokens += u32::from(choice.parser.is_reasoning());
            let piece = answer.push(token);
            text.push_str(&piece.text);
            if piece.stop.is_some() {
                stop = piece.stop;
                break;
            }
        }
        if let Some(stop) = stop {
            choice.stop_handle.stop();
            choice.cut = Some((stop, Instant::now() + ACCOUNTING_TIMEOUT));
        }
        let parts = choice.parser.push(&text);
        self.tell(index, parts, logprobs);
    }

    /// Ends an answer that a stop string cut.
    fn end_cut(&mut self, index: usize, reported: Option<Accounting>) {
        let choice = &mut self.choices[index];
        let Some((stop, _)) = choice.cut.take() else {
            return;
        };
        choice.cancel.abort();
        let accounting = self.running.cut(index, reported, choice.tokens);
        self.account(index, accounting);
        self.end(index, "", Ending::StopString(stop));
    }

    fn account(&mut self, index: usize, accounting: Accounting) {
        let choice = &mut self.choices[index];
        self.running
            .finished(&accounting, choice.energy.take(), choice.tokens);
        choice.accounting = Some(accounting);
    }

    fn end(&mut self, index: usize, rest: &str, ending: Ending) {
        let choice = &mut self.choices[index];
        let mut parts = choice.parser.push(rest);
        parts.extend(choice.parser.finish());
        self.tell(index, parts, Vec::new());
        let has_calls = self.choices[index].calls > 0;
        let ending = match ending {
            Ending::Stop if has_calls => Ending::Calls,
            other => other,
        };
        self.ready.push_back(Event::End(index, ending));
        if self.choices.iter().all(|choice| choice.accounting.is_some()) {
            self.is_done = true;
            self.ready.push_back(Event::Complete);
        }
    }

    fn tell(&mut self, choice: usize, parts: Vec<Part>, logprobs: Vec<Scored>) {
        let is_single = self.running.request.tools.is_single;
        let calls = &mut self.choices[choice].calls;
        let piece = |part: Part| match part {
            // Only signals progress.
            Part::Reasoning(text) if text.is_empty() => None,
            Part::Reasoning(text) => Some(Piece::Reasoning(text)),
            Part::Text(text) => Some(Piece::Text(text)),
            Part::Call(_) if is_single && *calls > 0 => None,
            Part::Call(call) => {
                *calls += 1;
                Some(Piece::Call(*calls - 1, call))
            }
        };
        let pieces: Vec<Piece> = parts.into_iter().filter_map(piece).collect();
        if pieces.is_empty() && logprobs.is_empty() {
            return;
        }
        if !self.has_text {
            self.has_text = true;
            self.running.has_first_text();
        }
        self.ready.push_back(Event::More {
            choice,
            pieces,
            logprobs,
        });
    }

    fn fail(&mut self, failure: Failure) {
        self.is_done = true;
        self.events.clear();
        self.running.tally.failed(error::code(&failure));
        self.ready.push_back(Event::Failed(failure));
    }
}

/// Prepends the first token of the prompt if it is still due.
fn after_first(first: &mut Option<u32>, rest: impl Iterator<Item = Scored>) -> Vec<Scored> {
    let first = first.take().map(|token| (token, None));
    first.into_iter().chain(rest).collect()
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
