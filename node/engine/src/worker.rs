//! The engine's main thread: commands in, steps, events out.
//!
//! [`Worker`] owns the parts below and decides their order. A part has its own state and borrows what it needs of the
//! others. Only the worker waits for a queued step outside of a step, since a failure there concerns nearly all parts.
//!
//! | part | job |
//! |---|---|
//! | `events` | the channel to the node, and the clock |
//! | `models`, `lane` | loaded models with their KV, and their fast paths |
//! | `sequences`, `intake`, `images` | requests from their start to their end |
//! | `stage`, `stage_intake` | a range of layers for a prompt that several engines prefill together |
//! | `answers`, `stats` | tokens, results and counters |
//! | `steps` | passes, their slices (`queued_slice`) and the queued step; they use `drafts`, `sampling`, `scores` and `encodings` |
//! | `vision` | the vision tower, and the features of images |
//! | `failure` | the remedy for a failed step |
//! | `loads`, `budget` | pending loads, and the memory that weights leave |
//! | `transfers` | KV on disk and between nodes |
//! | `tuning` | trials in idle time, and the variants of running steps |
//!
//! This file orders commands and steps, `recover.rs` what follows a failed one, and `upkeep.rs` the work between two steps.
//! `settings.rs` applies the node's settings.

mod answers;
mod budget;
mod drafts;
mod encodings;
mod events;
mod failure;
#[cfg(test)]
mod harness;
mod images;
mod input;
mod intake;
mod lane;
mod loads;
mod models;
mod mtp;
mod phases;
mod queued_slice;
mod recover;
mod running;
mod sampling;
mod scores;
mod sequence;
mod sequences;
mod settings;
mod stage;
mod stage_intake;
pub mod stats;
mod steps;
mod transfers;
mod tuning;
mod upkeep;
mod vision;

use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TryRecvError};
use std::time::Duration;

use pomona_common::machine::launch_limits::LaunchLimits;
use pomona_common::protocol::engine::{EngineCommand, EngineEvent, EngineReadings, EngineSettings};
use pomona_common::{EngineKnobs, FinishReason, GenerationEvent, ModelName, Request, Task};
use pomona_sched::{Decision, Scheduler, SequenceId, Step, Tier};

use crate::checks::selftest::WrongBlocks;
use crate::runtime::backend::Backend;
use crate::tuning::tuner::Tuner;
use answers::{Answers, Delivery};
use budget::{Budget, Buffers};
use events::{Clock, Disconnected, Events};
use failure::StepError;
pub use images::VerifiedRequest;
pub use input::{Input, read_commands};
use loads::Loads;
use models::Models;
use running::{Finished, Outcome, UnreadDrafts};
use sequences::Sequences;
use steps::Steps;
use transfers::KvTransfers;
use vision::Vision;

/// Longest sleep without work, after which expiries are checked again.
const MAX_IDLE_SLEEP: Duration = Duration::from_secs(1);
/// Time without a request after which only work that can wait is left, such as tuning.
const QUIET_AFTER: Duration = Duration::from_secs(30);
/// Longest sleep from then on. A node asks for a report more often, so the engine adds no wake-up of its own.
const MAX_QUIET_SLEEP: Duration = Duration::from_secs(10);
/// Longest sleep while a load waits for the thread that reads its vocabulary.
const VOCABULARY_POLL_INTERVAL: Duration = Duration::from_millis(10);

pub struct Worker {
    backend: Backend,
    clock: Clock,
    events: Events,
    scheduler: Scheduler,
    models: Models,
    sequences: Sequences,
    answers: Answers,
    steps: Steps,
    vision: Vision,
    loads: Loads,
    budget: Budget,
    buffers: Buffers,
    transfers: KvTransfers,
    tuner: Tuner,
    settings: EngineSettings,
    has_periodic_canary: bool,
    /// Slices of steps and images, parts of loads and pieces of KV that were done.
    progress: u64,
    /// The last time at which the engine had a request or a load.
    busy_at: Duration,
}

impl Drop for Worker {
    /// A step may still be computing, and would crash in the libraries that an exiting process shuts down.
    fn drop(&mut self) {
        crate::runtime::device::synchronize();
    }
}

impl Worker {
    /// A worker without models; events go to `events`, which blocks when the node is slow.
    pub fn new(backend: Backend, events: SyncSender<EngineEvent>) -> Self {
        let build = backend.build();
        Self {
            clock: Clock::start(),
            events: Events::new(events),
            scheduler: Scheduler::new(backend.knobs(EngineKnobs::default())),
            models: Models::default(),
            sequences: Sequences::default(),
            steps: Steps::new(backend.clone()),
            vision: Vision::default(),
            loads: Loads::new(backend.clone()),
            budget: Budget::new(&backend),
            buffers: Buffers::default(),
            transfers: KvTransfers::new(&build, &backend),
            answers: Answers::new(build),
            tuner: Tuner::default(),
            settings: EngineSettings::default(),
            has_periodic_canary: true,
            progress: 0,
            busy_at: Duration::ZERO,
            backend,
        }
    }

    /// Keeps launches within the limits that a node has learnt from the GPU's failures.
    pub fn limit_launches(&mut self, limits: LaunchLimits) {
        self.scheduler.set_launch_limits(limits);
    }

    /// Refuses to load the models that use these blocks.
    pub fn bar_users_of(&mut self, blocks: WrongBlocks) {
        self.loads.wrong_blocks = blocks;
    }

    /// For tests that count a device's work. Canaries still run at a load, after a trial, and before KV leaves.
    pub fn skip_periodic_canary(&mut self) {
        self.has_periodic_canary = false;
    }

    /// Works until the commands end.
    pub fn run(mut self, commands: &Receiver<impl Into<Input>>) {
        let ready = EngineEvent::Ready(self.answers.build().clone());
        if self.events.send(ready).is_err() {
            return;
        }
        while let Ok(wait) = self.take_turn() {
            if self.take_commands(commands, wait).is_err() {
                self.release_tuner();
                return self.save_before_stop();
            }
        }
    }

    /// Gives each kind of work a bounded piece of time. Returns how long to wait for commands.
    fn take_turn(&mut self) -> Result<Duration, Disconnected> {
        self.load_part()?;
        let wait = self.work()?;
        let wait = self.transfer_kv(wait)?;
        let wait = if self.has_periodic_canary { self.verify_if_due(wait)? } else { wait };
        let wait = self.tune(wait)?;
        // Read first: a vocabulary that ended between the two checks would otherwise cost a whole sleep.
        let wait = if self.loads.await_vocabulary() { wait.min(VOCABULARY_POLL_INTERVAL) } else { wait };
        Ok(if self.has_load_to_do() { Duration::ZERO } else { wait })
    }

    /// Takes all waiting commands, after sleeping for at most `wait` for the first.
    fn take_commands(
        &mut self,
        commands: &Receiver<impl Into<Input>>,
        wait: Duration,
    ) -> Result<(), Disconnected> {
        if !wait.is_zero() {
            match commands.recv_timeout(wait) {
                Ok(input) => self.handle_input(input.into())?,
                Err(RecvTimeoutError::Timeout) => return Ok(()),
                Err(RecvTimeoutError::Disconnected) => return Err(Disconnected),
            }
        }
        loop {
            match commands.try_recv() {
                Ok(input) => self.handle_input(input.into())?,
                Err(TryRecvError::Empty) => return Ok(()),
                Err(TryRecvError::Disconnected) => return Err(Disconnected),
            }
        }
    }

    fn handle_input(&mut self, input: Input) -> Result<(), Disconnected> {
        match input {
            Input::Command(command) => self.handle_command(command),
            Input::Start { sequence, request } => self.accept(sequence, request),
            Input::Copy { sequence, request } => self.start_copy(sequence, *request),
            Input::Refused { sequence, failure } => self.events.send_failure(sequence, *failure),
        }
    }

    fn handle_command(&mut self, command: EngineCommand) -> Result<(), Disconnected> {
        match command {
            EngineCommand::Configure(settings) => self.configure(*settings),
            EngineCommand::Load { model, folder, options } => self.load(model, folder, options)?,
            EngineCommand::Unload(model) => self.unload(model)?,
            EngineCommand::Start { sequence, request } => self.start(sequence, *request)?,
            EngineCommand::Cancel { sequence } => self.cancel(sequence)?,
            EngineCommand::Reserve { model, bytes } => {
                self.loads.set_dormant(model, bytes);
                self.update_budget();
            }
            EngineCommand::FetchKv { sequence, socket } => {
                self.transfers.copies.expect_fetch(sequence, &socket);
                self.transfers.restores.expect_fetch(sequence, socket, &self.sequences);
            }
            EngineCommand::FetchStages { sequence, sockets } => {
                self.transfers.restores.expect_stages(sequence, sockets, &self.sequences);
            }
            EngineCommand::ServeKv { socket, model, weights, salt } => {
                self.transfers.serves.begin(&socket, model, weights, salt)
            }
            EngineCommand::Report => self.report()?,
        }
        Ok(())
    }

    fn report(&mut self) -> Result<(), Disconnected> {
        self.send_capacity()?;
        let now = self.clock.now();
        self.events.send(EngineEvent::Report(Box::new(EngineReadings {
            speeds: self.models.speeds(&self.scheduler, now),
            report: self.answers.report(&self.models, &self.sequences, &mut self.scheduler),
            progress: self.progress,
            steadiness: self.steps.times.steadiness_percent(now),
        })))
    }

    fn start(&mut self, id: SequenceId, request: Request) -> Result<(), Disconnected> {
        self.handle_input(Input::start(id, Box::new(request)))
    }

    fn accept(&mut self, id: SequenceId, request: VerifiedRequest) -> Result<(), Disconnected> {
        let Self { models, scheduler, clock, .. } = self;
        let accepted = match *request.task() {
            Task::Stage(stage) => {
                stage_intake::accept(id, request.into_request(), stage, models, scheduler, clock.now())
            }
            _ => intake::accept(id, request, models, scheduler, *clock),
        };
        let sequence = match accepted {
            Ok(sequence) => sequence,
            Err(failure) => return self.events.send_failure(id, failure),
        };
        let is_request = !sequence.is_canary();
        if is_request {
            self.tuner.pace.note_request(self.clock.now());
            self.release_tuner();
        }
        self.vision.features.touch(&sequence.images.keys, sequence.arrived);
        self.sequences.insert(id, sequence);
        self.events.send_for(id, GenerationEvent::Granted)?;
        // Its previous node may have been lost between the last token and the end.
        self.delivery(self.clock.now()).end_if_looping(id, 0)?;
        if is_request {
            self.verify_after_trial()?;
        }
        Ok(())
    }

    fn cancel(&mut self, id: SequenceId) -> Result<(), Disconnected> {
        self.transfers.copies.cancel(id, &self.events)?;
        self.delivery(self.clock.now()).finish(id, FinishReason::Cancelled)
    }

    /// Runs one step, or one slice of one, if there is any. Returns how long to wait for commands.
    fn work(&mut self) -> Result<Duration, Disconnected> {
        let now = self.clock.now();
        self.sequences.expire(now, &mut self.scheduler, &self.events)?;
        self.admit(now)?;
        let max_sleep = self.plan_images(now)?.min(self.max_sleep(now));
        self.steps.drop_ended_passes(&self.scheduler);
        self.update_retries();
        self.buffers.free_unused();
        let (step, outcome) = match self.scheduler.compose(now) {
            Decision::Idle => {
                self.steps.rest();
                self.tuner.note_idle();
                return Ok(max_sleep);
            }
            Decision::WaitUntil(at, _) => {
                self.steps.rest();
                self.tuner.leave_steps();
                if self.scheduler.paces_agents() {
                    self.send_progress(now)?;
                }
                return Ok(at.saturating_sub(now).min(max_sleep));
            }
            Decision::Encode(id) => {
                self.tuner.leave_steps();
                return self.encode_image(id).map(|()| Duration::ZERO);
            }
            Decision::Begin(mut step) => {
                let outcome = self.begin_step(&mut step);
                (step, outcome)
            }
            Decision::Resume(mut step) => {
                let outcome = self.resume_step(&mut step);
                (step, outcome)
            }
        };
        // A failed step stays on record until the engine has survived it.
        if outcome.is_ok() {
            self.progress += 1;
            self.leave_ended_step();
        }
        self.steps.count(step.class, matches!(outcome, Ok(Outcome::Interrupted(_))));
        let slice_time = self.clock.now() - now;
        match outcome {
            Ok(Outcome::Done(finished)) => self.finish_step(step, finished, slice_time)?,
            Ok(Outcome::Interrupted(running)) => {
                self.steps.interrupt(step, *running, slice_time, &mut self.scheduler);
            }
            Err(error) => {
                let failed = self.steps.fail(step, &mut self.scheduler);
                self.recover(&failed, error)?;
                self.leave_ended_step();
            }
        }
        self.send_progress(now)?;
        Ok(Duration::ZERO)
    }

    fn max_sleep(&mut self, now: Duration) -> Duration {
        if !self.loads.are_done() || self.sequences.iter().any(|(_, sequence)| !sequence.is_canary()) {
            self.busy_at = now;
        }

        if now < self.busy_at + QUIET_AFTER { MAX_IDLE_SLEEP } else { MAX_QUIET_SLEEP }
    }

    /// Admits waiting sequences, and prepares their rows.
    fn admit(&mut self, now: Duration) -> Result<(), Disconnected> {
        let admitted = self.scheduler.admit(now);
        if !admitted.is_empty() {
            self.wait_for_device()?;
        }
        for admission in admitted {
            // A failure of the queued step has taken its row again.
            let has_row = self.scheduler.kv_slot(admission.id).is_some();
            let Some(sequence) = self.sequences.get_mut(admission.id).filter(|_| has_row) else {
                continue;
            };
            if sequence.stage.is_some() && sequence.prefill_started.is_some() {
                let detail = "the stage has lost its row";
                self.sequences.fail_stage(admission.id, detail, &mut self.scheduler, &self.events)?;
                continue;
            }
            sequence.note_admitted(admission, now);
            self.transfers.begin_restore(admission, sequence, &self.models, &self.tuner, &mut self.scheduler);
            self.events.send(EngineEvent::Admitted(admission.id))?;
        }
        self.apply_kv_ops()
    }

    fn begin_step(&mut self, step: &mut Step) -> Result<Outcome, StepError> {
        let depths = self.scheduler.add_drafts(step);
        if self.steps.is_queued(step, &self.sequences) {
            tuning::begin_step(step, &self.models, &mut self.tuner);
            return self.steps.finish_queued(step, &mut self.models, &mut self.sequences, &self.scheduler);
        }
        self.steps.settle_queued(&mut self.sequences)?;
        self.scheduler.note_queued_work_ended(self.clock.now());
        self.tuner.leave_steps();
        let drafts = match drafts::add(step, &depths, &mut self.models, &mut self.sequences, &self.backend) {
            Ok(drafts) => drafts,
            Err(error) => {
                drafts::drop_drafter(&step.model, error, &mut self.models, &mut self.scheduler)?;
                self.buffers.note_unused();
                UnreadDrafts::default()
            }
        };
        tuning::begin_step(step, &self.models, &mut self.tuner);
        self.steps.begin(
            step,
            drafts,
            &self.vision.features,
            &mut self.models,
            &mut self.sequences,
            &mut self.scheduler,
        )
    }

    fn resume_step(&mut self, step: &mut Step) -> Result<Outcome, StepError> {
        self.steps.settle_others(Some(step.tier), &mut self.sequences)?;
        self.scheduler.note_queued_work_ended(self.clock.now());
        tuning::begin_step(step, &self.models, &mut self.tuner);
        self.steps.resume(step, &mut self.models, &mut self.sequences, &mut self.scheduler)
    }

    /// Keeps a hang between steps from being blamed on variants. A queued step has those of the step before it.
    fn leave_ended_step(&mut self) {
        if !self.steps.has_queued() {
            self.tuner.leave_steps();
        }
    }

    fn finish_step(
        &mut self,
        mut step: Step,
        finished: Finished,
        slice_time: Duration,
    ) -> Result<(), Disconnected> {
        let took = finished.spent + slice_time;
        // A step shows neither the lengths of an encoding's inputs nor the layers of a stage, which decide its time.
        let has_all_layers = step.tier != Tier::Stage;
        if has_all_layers && self.models.encoder_config(&step.model).is_none() {
            self.steps.times.note(&step, &finished, took, self.clock, &mut self.scheduler, &self.events)?;
        }
        let now = self.clock.now();
        let models = &mut self.models;
        if has_all_layers {
            tuning::end_step(&step, took, now, models, &mut self.tuner, &mut self.scheduler);
        }
        failure::blame_if_repaired(&step, models, &mut self.tuner);
        if let Some(lane) = models.lane_mut(&step.model) {
            let is_request = |id| self.sequences.get(id).is_some_and(|sequence| !sequence.is_canary());
            lane.canary.note_step();
            lane.canary.timer.note_step(took, step.rows.iter().any(|row| is_request(row.id)), now);
        }
        self.steps.complete(&mut step, &finished.outputs, &mut self.scheduler);
        self.answers.count_step(&step, took, &mut self.sequences);
        self.delivery(now).deliver(&step, finished.outputs)
    }

    fn delivery(&mut self, now: Duration) -> Delivery<'_> {
        let Self { answers, sequences, scheduler, events, .. } = self;
        Delivery { answers, sequences, scheduler, events, now }
    }

    fn send_progress(&mut self, now: Duration) -> Result<(), Disconnected> {
        let Self { answers, steps, models, sequences, scheduler, events, .. } = self;
        let share_of_step =
            |id, model: &ModelName| models.lane(model).map_or(0.0, |lane| steps.share_of_step(id, lane));
        answers.send_progress(now, sequences, scheduler, share_of_step, events)
    }

    /// Waits for the queued step or slice, if there is one.
    fn wait_for_device(&mut self) -> Result<(), Disconnected> {
        if let Err(error) = self.steps.settle_queued(&mut self.sequences)
            && let Some(failed) = self.steps.failed_queued_step()
        {
            self.recover(&failed, error)?;
        }
        self.leave_ended_step();
        Ok(())
    }

    /// Changes the KV memory as the scheduler decided.
    fn apply_kv_ops(&mut self) -> Result<(), Disconnected> {
        if self.scheduler.has_kv_ops() {
            self.wait_for_device()?;
        }
        let mut failed = Vec::new();
        for (model, op) in self.scheduler.kv_ops() {
            if let Some(lane) = self.models.lane_mut(&model).filter(|_| !failed.contains(&model))
                && let Err(error) = lane.kv.apply(op)
            {
                self.fail_model(&model, &error)?;
                failed.push(model);
            }
        }
        Ok(())
    }
}
