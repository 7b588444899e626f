//! Failover of one answer's stream: what to pass on to the client, and when to continue on another target. Sans-IO: the
//! caller feeds it the events of a target and does what it returns.
//!
//! A coordinator's targets are nodes. Those of a node's own endpoint are its engine and the coordinators, each of which
//! has a relay of its own.
//!
//! Each token is a function of prompt, seed and position, so another replica can continue where the last one stopped:
//! it prefills the prompt and the emitted tokens, and its first token has the next position. No token is lost or
//! repeated. The tokens are those of an undisturbed run as far as design and rounding allow (docs/reference/api.md).
//!
//! An encoding is repeated as a whole until its vectors have been passed on.

use pomona_common::failure::GpuRefusal;
use pomona_common::protocol::generation::{Chunk, GenerationEvent};
use pomona_common::{
    Accounting, Energy, Failure, FinishReason, NodeId, Request, Reuse, Seek, Task, Vectors, limits,
};

use crate::handover::with_restored;

/// Limit on the failovers of one answer without a new token between them, and on all that the request may have caused.
pub const MAX_FAILOVERS: u32 = 3;
/// Nodes whose GPU one request may fail on. Each such failure interrupts everybody's answers there.
const MAX_FAILED_DEVICES: u32 = 2;

/// What the caller does next.
#[derive(Debug, Clone, PartialEq)]
pub enum Next {
    /// Pass this on; it is not the last event.
    Pass(GenerationEvent),
    /// Pass this on; nothing follows.
    Last(GenerationEvent),
    /// Nothing to pass on.
    Wait,
    /// Ask another target to continue with [`FailoverStream::rest`].
    Move,
}

#[derive(Debug, Clone)]
pub struct FailoverStream<P> {
    request: Request,
    /// Target that answers now.
    target: P,
    /// Node that generates the answer now.
    node: NodeId,
    /// The same, unless the target has moved the answer on by itself.
    latest_node: NodeId,
    /// Targets that failed it; asked again when no others are left.
    failed: Vec<P>,
    /// Failovers that count against the limit.
    failovers: u32,
    /// The part of `failovers` that followed an engine's failure. A new token does not reset these.
    engine_failures: u32,
    /// Whether the last target left because the request exceeds its context.
    was_too_small: bool,
    /// The latest failed step, which is the client's error if no other target answers.
    step_failure: Option<Failure>,
    /// Whether the current target has sent a token, known before or not.
    has_begun: bool,
    is_behind_model: bool,
    /// Whether the current target has generated it from its first token on.
    is_whole: bool,
    /// Whether any target has sent text.
    said_text: bool,
    /// Whether the vectors of an encoding were passed on.
    has_vectors: bool,
    /// Number of migrations from a target that was still generating.
    migrations: u32,
    /// Energy that the current target has reported for it.
    energy: Option<Energy>,
    reuse: Reuse,
    /// Reuse of the warm-ups at the current target.
    warm_up_reuse: Reuse,
    /// Length of the cycle for which the current target ends the answer.
    cycle_tokens: Option<u32>,
    /// Tokens of the prompt whose log-probabilities were passed on; the first has none.
    scored: u32,
}

impl<P: Copy + Eq> FailoverStream<P> {
    /// An answer that `target` has granted and `node` generates. Tokens that another router has emitted are in
    /// `request.resume` already.
    pub fn new(request: Request, target: P, node: NodeId) -> Self {
        // A warm-up is of no use at an arbitrary node, so its sender decides what follows a failure.
        let moves = if request.task.is_warm_up() { MAX_FAILOVERS } else { 0 };
        Self {
            is_whole: request.resume.is_empty(),
            request: Request {
                // The previous target stops now, so the next one need not be better.
                seek: Seek::Any,
                ..request
            },
            target,
            node,
            latest_node: node,
            failed: Vec::new(),
            failovers: moves,
            engine_failures: moves,
            was_too_small: false,
            step_failure: None,
            has_begun: false,
            is_behind_model: false,
            said_text: false,
            has_vectors: false,
            migrations: moves,
            energy: None,
            reuse: Reuse::default(),
            warm_up_reuse: Reuse::default(),
            cycle_tokens: None,
            scored: 1,
        }
    }

    /// What is to be generated; the answer so far is in `resume`, and the node with its KV in `kv_source`.
    pub fn rest(&self) -> &Request {
        &self.request
    }

    pub fn target(&self) -> P {
        self.target
    }

    pub fn has_begun(&self) -> bool {
        self.has_begun
    }

    /// Whether the last target left because the request exceeds its context.
    pub fn was_too_small(&self) -> bool {
        self.was_too_small
    }

    /// The latest failure of a step or of the GPU at any target.
    pub fn step_failure(&self) -> Option<&Failure> {
        self.step_failure.as_ref()
    }

    /// Whether no target has sent any token yet.
    pub fn is_silent(&self) -> bool {
        !self.has_begun && self.request.resume.is_empty()
    }

    /// Whether the accounting is of one machine that generated the whole answer: the one that the current target named.
    pub fn is_whole(&self, accounting: &Accounting) -> bool {
        self.is_whole && accounting.node == Some(self.node)
    }

    /// Whether it may migrate while the current target still generates. Not after too many migrations, and not once
    /// text was sent, which no other target can continue, or vectors.
    pub fn may_migrate(&self) -> bool {
        self.migrations < MAX_FAILOVERS && !self.said_text && !self.has_vectors
    }

    /// Records such a migration.
    pub fn migrate(&mut self) {
        self.migrations += 1;
    }

    /// Whether the request may leave an engine that has fallen silent. A prompt that hangs engines must not hang them all.
    pub fn may_leave_silence(&self) -> bool {
        !self.request.hints.has_left_silent_engine
    }

    pub fn leave_silence(&mut self) {
        self.request.hints.has_left_silent_engine = true;
    }

    /// Whether it waits at the current target for the memory of another model.
    pub fn is_behind_model(&self) -> bool {
        self.is_behind_model
    }

    /// Whether the answer has left its current target before. Leaving again would only use up its moves.
    pub fn has_returned(&self) -> bool {
        self.failed.contains(&self.target)
    }

    /// Gives up such a wait. Nothing runs there, so it moves as after a loss, but uses up its migrations first.
    pub fn leave_parking(&mut self) -> Next {
        if !self.may_migrate() {
            let why = "other models were in use on every node that was to load it; send the request again";
            return self.leave(Failure::not_loaded(&self.request.model, why));
        }

        self.migrate();
        self.avoid_target()
    }

    /// Follows the start and the end of such a wait, also in events that [`Self::on_event`] does not get.
    pub fn note_parking(&mut self, event: &GenerationEvent) {
        match event {
            GenerationEvent::Parked { behind } => self.is_behind_model = behind.is_some(),
            other => self.is_behind_model &= !other.is_from_engine(),
        }
    }

    /// Targets that failed this answer, the latest last.
    pub fn failed(&self) -> &[P] {
        &self.failed
    }

    /// Another target has granted the rest.
    pub fn failed_over(&mut self, target: P, node: NodeId) {
        self.target = target;
        self.node = node;
        self.latest_node = node;
        self.has_begun = false;
        self.is_behind_model = false;
        self.is_whole = self.request.resume.is_empty();
        self.energy = None;
        self.reuse = Reuse::default();
        self.warm_up_reuse = Reuse::default();
        self.cycle_tokens = None;
    }

    /// The current target has moved the answer to this node by itself.
    pub fn forwarded_to(&mut self, node: NodeId) {
        self.latest_node = node;
    }

    /// Records where the warm-ups at the current target found their KV. The answer itself finds it in memory.
    pub fn warmed_up(&mut self, reuse: Reuse) {
        self.warm_up_reuse = reuse;
    }

    /// Energy that the last target reported, to be sent before the last event.
    pub fn energy(&mut self) -> Option<Energy> {
        self.energy.take()
    }

    /// Reuse that the last target reported, with that of its warm-ups, to be sent before its accounting.
    pub fn reuse(&self, accounting: &Accounting) -> Option<Reuse> {
        let reuse = with_restored(self.reuse, self.warm_up_reuse).within(accounting);
        (!reuse.is_empty()).then_some(reuse)
    }

    /// Length of the cycle that the last target's loop guard reported, to be sent before its accounting.
    pub fn cycle_tokens(&self) -> Option<u32> {
        self.cycle_tokens
    }

    /// The target sent an event.
    pub fn on_event(&mut self, event: GenerationEvent) -> Next {
        let is_encoding = self.request.task.encoding().is_some();
        match event {
            GenerationEvent::Granted | GenerationEvent::GrantedBy(_) | GenerationEvent::AwaitsStages => {
                Next::Wait
            }
            GenerationEvent::Progress | GenerationEvent::Prefill { .. } | GenerationEvent::Parked { .. } => {
                Next::Pass(event)
            }
            GenerationEvent::Vectors(vectors) => self.on_vectors(vectors),
            GenerationEvent::Chunk(_) if is_encoding => self.leave(Failure::NodeLost),
            GenerationEvent::Chunk(chunk) => self.on_chunk(chunk),
            GenerationEvent::Prompt(chunk) => self.on_prompt(chunk),
            GenerationEvent::Text(_) | GenerationEvent::Part(_) if self.request.task.text().is_some() => {
                self.has_begun = true;
                self.said_text = true;
                Next::Pass(event)
            }
            // Only tokens were asked for, and of a node.
            GenerationEvent::Text(_) | GenerationEvent::Part(_) | GenerationEvent::GrantedByCloud(_) => {
                self.leave(Failure::NodeLost)
            }
            GenerationEvent::Energy(energy) => {
                self.energy = energy.plausible();
                Next::Wait
            }
            GenerationEvent::Reuse(reuse) => {
                self.reuse = reuse;
                Next::Wait
            }
            GenerationEvent::Looped { cycle_tokens } => {
                self.cycle_tokens = Some(cycle_tokens);
                Next::Wait
            }
            GenerationEvent::Finished { reason: FinishReason::Stop | FinishReason::Length, .. }
                if is_encoding && !self.has_vectors =>
            {
                self.leave(Failure::NodeLost)
            }
            GenerationEvent::Finished { .. } => Next::Last(event),
            // The node has retried by itself. A request that kills engines before its first token must not do so
            // everywhere.
            GenerationEvent::Failed(Failure::EngineLost) if !self.has_begun => {
                Next::Last(GenerationEvent::Failed(Failure::EngineLost))
            }
            GenerationEvent::Failed(failure @ Failure::StepFailed { .. }) => self.on_step_failure(failure),
            GenerationEvent::Failed(
                failure @ (Failure::DeviceFailed { .. }
                | Failure::GpuLimited(GpuRefusal { has_ended_engine: true, .. })),
            ) => self.on_device_failure(failure.for_clients()),
            GenerationEvent::Failed(failure) if failure.is_retryable() => self.leave(failure),
            // A node that was still loading the model granted it without knowing its context.
            GenerationEvent::Failed(failure) if failure.refuses_length() => self.leave(failure),
            GenerationEvent::Failed(_) => Next::Last(event),
        }
    }

    /// The target is gone, or the stream broke.
    pub fn on_lost(&mut self) -> Next {
        self.leave(Failure::NodeLost)
    }

    /// Leaves the node for good, and its KV with it.
    fn on_step_failure(&mut self, failure: Failure) -> Next {
        self.request.hints.excluded.push(self.latest_node);
        self.request.hints.kv_source = None;
        self.step_failure = Some(failure.clone());
        self.leave(failure)
    }

    fn on_device_failure(&mut self, failure: Failure) -> Next {
        let hints = &mut self.request.hints;
        hints.failed_devices = hints.failed_devices.saturating_add(1);
        if hints.failed_devices >= MAX_FAILED_DEVICES {
            return Next::Last(GenerationEvent::Failed(failure));
        }
        self.on_step_failure(failure)
    }

    fn on_chunk(&mut self, mut chunk: Chunk) -> Next {
        let have = self.request.resume.len() as u32;
        let Some(known) = have.checked_sub(chunk.position) else {
            // Tokens are missing: this target cannot be trusted with the rest.
            return self.leave(Failure::NodeLost);
        };
        self.has_begun |= !chunk.tokens.is_empty();
        let known = (known as usize).min(chunk.tokens.len());
        chunk.tokens.drain(..known);
        chunk.logprobs.drain(..known.min(chunk.logprobs.len()));
        if chunk.tokens.is_empty() {
            return Next::Wait;
        }
        chunk.position = have;
        let wanted = self.request.max_tokens.saturating_sub(have) as usize;
        if chunk.tokens.len() > wanted {
            // A target that exceeds the token limit may never end.
            return self.leave(Failure::NodeLost);
        }
        chunk.logprobs.truncate(chunk.tokens.len());
        for logprob in &mut chunk.logprobs {
            logprob.top.truncate(limits::TOP_LOGPROBS as usize);
        }
        self.request.resume.extend(&chunk.tokens);
        self.failovers = self.engine_failures;
        self.request.hints.has_left_silent_engine = false;
        if self.request.has_long_context() {
            self.request.hints.kv_source = Some(self.latest_node);
        }
        Next::Pass(GenerationEvent::Chunk(chunk))
    }

    fn on_vectors(&mut self, vectors: Vectors) -> Next {
        let Some(encoding) = &self.request.task.encoding() else {
            return self.leave(Failure::NodeLost);
        };
        if !vectors.is_valid_for(encoding) {
            let detail = "the engine did not return one finite vector for each input".to_owned();
            return self.leave(Failure::Internal { detail });
        }
        self.has_begun = true;
        // A migration may have been under way when the first ones came.
        if std::mem::replace(&mut self.has_vectors, true) {
            Next::Wait
        } else {
            Next::Pass(GenerationEvent::Vectors(vectors))
        }
    }

    /// Drops known tokens: another target sends them from the beginning.
    fn on_prompt(&mut self, mut chunk: Chunk) -> Next {
        if self.request.task != Task::Score {
            return Next::Wait;
        }
        let prompt = &self.request.prompt;
        let tokens = prompt.get(chunk.position as usize..).unwrap_or_default();
        if !tokens.starts_with(&chunk.tokens)
            || chunk.logprobs.len() != chunk.tokens.len()
            || chunk.position > self.scored
        {
            return self.leave(Failure::NodeLost);
        }
        let known = ((self.scored - chunk.position) as usize).min(chunk.tokens.len());
        chunk.tokens.drain(..known);
        chunk.logprobs.drain(..known);
        if chunk.tokens.is_empty() {
            return Next::Wait;
        }
        chunk.position = self.scored;
        self.scored += chunk.tokens.len() as u32;
        if self.scored as usize >= prompt.len() {
            self.request.task = Task::Generate;
        }
        Next::Pass(GenerationEvent::Prompt(chunk))
    }

    fn leave(&mut self, failure: Failure) -> Next {
        self.was_too_small = failure.refuses_length();
        let emitted = self.request.resume.len() as u32;
        let (is_complete, reason) = match self.request.task.encoding() {
            Some(_) => (self.has_vectors, FinishReason::Stop),
            None => (emitted >= self.request.max_tokens, FinishReason::Length),
        };
        if is_complete {
            // Only the last event is missing.
            let accounting = Accounting {
                prompt_tokens: self.request.prompt.len() as u32,
                completion_tokens: emitted,
                node: Some(self.node),
                ..Accounting::default()
            };
            return Next::Last(GenerationEvent::Finished { reason, accounting });
        }
        // Text cannot be continued: other servers, or this one on a retry, would generate something else.
        if self.failovers == MAX_FAILOVERS || self.said_text {
            return Next::Last(GenerationEvent::Failed(failure));
        }
        self.failovers += 1;
        let is_of_engine = !matches!(failure, Failure::NodeLost | Failure::ModelNotLoaded { .. });
        self.engine_failures += u32::from(is_of_engine);
        self.avoid_target()
    }

    fn avoid_target(&mut self) -> Next {
        self.failed.retain(|target| *target != self.target);
        self.failed.push(self.target);
        Next::Move
    }
}

#[cfg(test)]
mod tests;
