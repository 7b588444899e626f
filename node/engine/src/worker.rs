//! The engine's one thread: commands in, steps, events out.

mod answers;
mod budget;

mod drafts;
mod encodings;
mod failure;
#[cfg(test)]
mod harness;
mod loads;
mod lookahead;
mod mtp;
mod sampling;
mod scores;
mod steps;
mod transfers;
mod tuning;

use std::collections::BTreeMap;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TryRecvError};
use std::time::{Duration, Instant};

use pomona_common::failure::InvalidCode;
use pomona_common::machine::report::EngineBuild;
use pomona_common::protocol::engine::{EngineCommand, EngineEvent, PromptStep};
use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::{EngineKnobs, Failure, FinishReason, Generation, ModelName};
use pomona_sched::{Caching, NewSequence, Refusal, Scheduler, SequenceId, Steadiness, Tier};

use crate::backend::Backend;
use crate::lane::{EncoderLane, Lane, Sequence};
use crate::memory::{BudgetRule, GpuMemory};
use crate::pace::LayerTimings;
use crate::stats::Stats;
use crate::timeline;
use crate::tuner::Tuner;
use crate::worker::transfers::DiskCache;
use crate::worker::loads::Loads;
use crate::worker::lookahead::QueuedStep;
use crate::worker::steps::Running;

/// Longest sleep without work, after which expiries are checked again.
const MAX_IDLE_SLEEP: Duration = Duration::from_secs(1);

pub struct Worker {
    backend: Backend,
    gpu_memory: Option<GpuMemory>,
    budget_rule: BudgetRule,
    build: EngineBuild,
    scheduler: Scheduler,
    lanes: BTreeMap<ModelName, Lane>,
    encoders: BTreeMap<ModelName, EncoderLane>,
    sequences: BTreeMap<SequenceId, Sequence>,
    loads: Loads,
    disk: DiskCache,
    tuner: Tuner,
    /// Whether the node knows [`Failure::StepFailed`]. Such nodes begin with `TuningFolder`.
    reports_failed_steps: bool,
    /// Whether MLX should return unused memory to the system.
    frees: bool,
    /// Slices of steps and parts of loads that were done.
    progress: u64,
    /// Interactive steps since the last part of a load.
    interactive_steps: u32,
    /// Passes of interrupted steps.
    passes: BTreeMap<Tier, Running>,
    queued: Option<QueuedStep>,
    /// When sequences without tokens were last told of progress.
    progress_sent: Duration,
    pace: LayerTimings,
    steadiness: Steadiness,
    /// Measurement of interactive prompts that is not reported yet.
    prompt: Option<PromptStep>,
    stats: Stats,
    started: Instant,
    events: SyncSender<EngineEvent>,
}

/// The receiver of events is gone: the node has ended, and so does the engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Disconnected;

impl Drop for Worker {
    /// A step may still be computing, and would crash in the libraries that an exiting process shuts down.
    fn drop(&mut self) {
        crate::device::synchronize();
    }
}

impl Worker {
    /// A worker without models; events go to `events`, which blocks when the node is slow.
    pub fn new(backend: Backend, events: SyncSender<EngineEvent>) -> Self {
        Self {
            build: backend.build(),
            gpu_memory: GpuMemory::of(&backend),
            scheduler: Scheduler::new(backend.knobs(EngineKnobs::default())),
            lanes: BTreeMap::new(),
            encoders: BTreeMap::new(),
            budget_rule: BudgetRule::Fixed(EngineKnobs::default().kv_budget_bytes),
            sequences: BTreeMap::new(),
            loads: Loads::default(),
            disk: DiskCache::default(),
            tuner: Tuner::default(),
            reports_failed_steps: false,
            frees: false,
            progress: 0,
            interactive_steps: 0,
            passes: BTreeMap::new(),
            queued: None,
            progress_sent: Duration::ZERO,
            pace: LayerTimings::default(),
            steadiness: Steadiness::default(),
            prompt: None,
            stats: Stats::default(),
            started: timeline::now(),
            backend,
            events,
        }
    }

    /// Works until the commands end.
    pub fn run(mut self, commands: &Receiver<EngineCommand>) {
        let ready = EngineEvent::Ready(self.build.clone());
        if self.send(ready).is_err() {
            return;
        }
        loop {
            let worked = self.load_part().and_then(|()| self.work());
            let worked = worked.and_then(|wait| self.transfer_kv(wait));
            let worked = worked.and_then(|wait| self.tune(wait));
            let Ok(wait) = worked.map(|wait| {
                if self.loads.are_done() || self.has_retired_kv() {
                    wait
                } else {
                    Duration::ZERO
                }
            }) else {
                return;
            };
            if self.take_commands(commands, wait).is_err() {
                self.release_tuner();
                return self.save_before_stop();
            }
        }
    }

    /// Takes all waiting commands, after sleeping for at most `wait` for the first.
    fn take_commands(
        &mut self,
        commands: &Receiver<EngineCommand>,
        wait: Duration,
    ) -> Result<(), Disconnected> {
        if !wait.is_zero() {
            match commands.recv_timeout(wait) {
                Ok(command) => self.handle_command(command)?,
                Err(RecvTimeoutError::Timeout) => return Ok(()),
                Err(RecvTimeoutError::Disconnected) => return Err(Disconnected),
            }
        }
        loop {
            match commands.try_recv() {
                Ok(command) => self.handle_command(command)?,
                Err(TryRecvError::Empty) => return Ok(()),
                Err(TryRecvError::Disconnected) => return Err(Disconnected),
            }
        }
    }

    fn handle_command(&mut self, command: EngineCommand) -> Result<(), Disconnected> {
        match command {
            EngineCommand::Load { model, folder } => self.load(model, folder)?,
            EngineCommand::ModelOptions { model, options } => self.set_model_options(model, options),
            EngineCommand::Unload(model) => self.unload(model)?,
            EngineCommand::Start { sequence, generation } => self.start(sequence, *generation)?,
            EngineCommand::StartGuarded(start) => self.start_guarded(*start)?,
            EngineCommand::StartWithin {
                sequence,
                mut generation,
                grammar,
            } => {
                generation.grammar = Some(grammar.into());
                self.start(sequence, *generation)?;
            }
            EngineCommand::StartWithBoundaries {
                sequence,
                mut generation,
                boundaries,
                grammar,
            } => {
                (generation.boundaries, generation.grammar) = (boundaries, grammar.map(Into::into));
                self.start(sequence, *generation)?;
            }
            EngineCommand::StartScoring {
                sequence,
                mut generation,
            } => {
                generation.scores_prompt = true;
                self.start(sequence, *generation)?;
            }
            EngineCommand::StartEncoding {
                sequence,
                mut generation,
                encoding,
            } => {
                generation.encoding = Some(encoding.into());
                self.start(sequence, *generation)?;
            }
            EngineCommand::StartText { sequence, .. } | EngineCommand::StartTextWith { sequence, .. } => {
                let detail = "this engine accepts only token ids".to_owned();
                self.send_event(sequence, GenerationEvent::Failed(Failure::Internal { detail }))?;
            }
            EngineCommand::Cancel { sequence } => self.cancel(sequence)?,
            EngineCommand::Knobs(knobs) => self.set_knobs(knobs),
            EngineCommand::AutomaticBudget { memory_bytes } => {
                self.budget_rule = BudgetRule::Automatic { memory: memory_bytes };
                self.update_budget();
            }
            EngineCommand::Pace(percent) => self.scheduler.set_pace(percent),
            EngineCommand::Short(is_short) => self.set_memory_pressure(is_short),
            EngineCommand::Slos(slos) => self.scheduler.set_slos(&slos),
            EngineCommand::Speculation(is_on) => self.scheduler.set_speculation(is_on),
            EngineCommand::DiskCache(settings) => self.set_disk_cache(settings),
            EngineCommand::FetchKv { sequence, socket } => self.expect_fetch(sequence, socket),
            EngineCommand::ServeKv {
                socket,
                model,
                weights,
                salt,
            } => self.begin_serve(&socket, model, weights, salt),
            EngineCommand::TuningFolder(folder) => {
                (self.tuner.folder, self.reports_failed_steps) = (Some(folder.into()), true);
            }
            EngineCommand::MayTune(is_allowed) => self.tuner.pace.allow(is_allowed, self.now()),
            EngineCommand::Report => self.report()?,
        }
        Ok(())
    }

    fn report(&mut self) -> Result<(), Disconnected> {
        self.send(EngineEvent::Progress(self.progress))?;
        self.send_capacity()?;
        let weights = self
            .models()
            .map(|(model, bytes)| (model.clone(), bytes))
            .collect();
        let canary = self.sequences.values().find(|sequence| sequence.is_canary());
        let canary = canary.map(|canary| (canary.generation.class, &canary.generation.model));
        let report = self
            .stats
            .report(&self.build, &mut self.scheduler, &weights, canary);
        self.send(EngineEvent::Report(Box::new(report)))?;
        let percent = self.steadiness.percent(self.now());
        self.send(EngineEvent::Steadiness(percent))
    }

    /// The loaded models, with the bytes of their weights.
    fn models(&self) -> impl Iterator<Item = (&ModelName, u64)> {
        let decoders = self.lanes.iter().map(|(model, lane)| (model, lane.weight_bytes));
        decoders.chain(
            self.encoders
                .iter()
                .map(|(model, lane)| (model, lane.weight_bytes)),
        )
    }

    fn start(&mut self, id: SequenceId, mut generation: Generation) -> Result<(), Disconnected> {
        self.adapt_canary(&mut generation);
        let lane = self.lanes.get(&generation.model);
        let constraint = lane.map_or(Ok(None), |lane| lane.constraint(&generation, &generation.resume));
        let accepted = constraint.and_then(|constraint| {
            self.accept(id, &generation)?;
            Ok(constraint)
        });
        match accepted {
            Ok(constraint) => {
                let mut sequence = Sequence::new(generation, self.now());
                sequence.constraint = constraint;
                if !sequence.is_canary() {
                    self.yield_tuner();
                }
                self.sequences.insert(id, sequence);
                self.send_event(id, GenerationEvent::Granted)
            }
            Err(failure) => self.send_event(id, GenerationEvent::Failed(failure)),
        }
    }

    fn accept(&mut self, id: SequenceId, generation: &Generation) -> Result<(), Failure> {
        let of_encoder = || Some(self.encoders.get(&generation.model)?.encoder.vocab());
        let of_decoder = self.lanes.get(&generation.model).map(|lane| lane.vocab);
        let Some(vocab) = of_decoder.or_else(of_encoder) else {
            return Err(Failure::ModelNotLoaded {
                model: generation.model.to_string(),
                detail: "it is not loaded in this engine".into(),
            });
        };
        self.check_task(generation)?;
        let invalid =
            |parameter, message: &str| Failure::invalid(parameter, InvalidCode::InvalidValue, message);
        if generation.prompt.is_empty() {
            return Err(invalid("prompt", "the prompt has no tokens"));
        }
        if generation
            .prompt
            .iter()
            .chain(&generation.resume)
            .any(|token| *token >= vocab)
        {
            return Err(invalid("prompt", "the prompt has a token beyond the vocabulary"));
        }
        let now = self.now();
        let mut new = NewSequence {
            id,
            model: generation.model.clone(),
            class: generation.class,
            is_unmarked: generation.has_default_class(),
            tokens: [&generation.prompt[..], &generation.resume].concat(),
            max_new: generation
                .max_tokens
                .saturating_sub(generation.resume.len() as u32),
            begun: !generation.resume.is_empty(),
            caching: Caching::of(generation),
        };
        if generation.encoding.is_some() {
            // Its KV depends on where its inputs begin, so it neither reads the prefix cache nor stays in it.
            (new.caching.scores_prompt, new.caching.is_one_off) = (true, true);
            (new.tokens, new.max_new) = (generation.prompt.to_vec(), 1);
        }
        if new.max_new == 0 {
            return Err(invalid("max_tokens", "nothing is left to generate"));
        }
        self.scheduler.submit(new, now).map_err(refused)
    }

    fn cancel(&mut self, id: SequenceId) -> Result<(), Disconnected> {
        self.scheduler.end(id);
        let Some(sequence) = self.sequences.remove(&id) else {
            return Ok(());
        };
        if !sequence.is_canary() {
            self.stats.class(sequence.generation.class).cancelled += 1;
        }
        let accounting = sequence.accounting(self.now(), self.scheduler.knobs().version, &self.build.build);
        let reason = FinishReason::Cancelled;
        self.send_reuse(id, sequence.reuse)?;
        self.send_event(id, GenerationEvent::Finished { reason, accounting })
    }

    fn send_event(&self, sequence: SequenceId, event: GenerationEvent) -> Result<(), Disconnected> {
        self.send(EngineEvent::Sequence { sequence, event })
    }

    fn send(&self, event: EngineEvent) -> Result<(), Disconnected> {
        self.events.send(event).map_err(|_| Disconnected)
    }

    fn now(&self) -> Duration {
        timeline::now().saturating_duration_since(self.started)
    }
}

fn refused(refusal: Refusal) -> Failure {
    match refusal {
        Refusal::UnknownModel => Failure::EngineLost,
        Refusal::ContextExceeded { tokens, context } => Failure::ContextExceeded { tokens, context },
        Refusal::QueueFull {
            capacity,
            retry_after_s,
        } => Failure::Overloaded {
            detail: format!("{capacity} requests are waiting on this node"),
            retry_after_s,
        },
    }
}
