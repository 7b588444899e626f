//! Passes the engine's events, and its end, to the parts that they concern.

use std::collections::BTreeMap;

use pomona_common::machine::device_failure::DeviceFault;
use pomona_common::protocol::engine::{EngineEvent, EngineReadings};
use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::{Failure, FinishReason, ModelName};
use pomona_node_decide::reload::Remedy;

use super::Actor;
use crate::engines::tuning::{blame_last_step, has_running_trial};
use crate::supervisor::device_failures::{DeviceLoss, KillBlame};
use crate::supervisor::engine::Exit;
use crate::supervisor::kills::Suspect;
use crate::supervisor::models::SecondOutcome;
use crate::supervisor::process::EngineProgram;

impl Actor {
    pub(super) fn on_event(&mut self, mut event: EngineEvent) {
        self.health.observe(&event);
        self.models.translate_event(&mut event);
        if let Some(model) = self.models.second_version_in(&event) {
            self.on_second_event(&model, &event);
            return;
        }
        match event {
            EngineEvent::Ready(build) => tracing::info!(
                backend = build.backend,
                precision = build.precision,
                threads = build.threads,
                blas = build.blas,
                mlx = build.mlx_version,
                build = build.build,
                "engine is ready"
            ),
            EngineEvent::Loading { model, done, total } => {
                let is_under_way = self.models.on_loading(&model, done, total);
                if is_under_way {
                    self.publish();
                }
            }
            EngineEvent::Loaded { model } => self.on_loaded(&model),
            EngineEvent::LoadFailed { model, reason } => {
                // An adopted server may go away at any time.
                if self.models.loaded().contains(&model) && self.engine.program() != EngineProgram::Adopted {
                    self.on_spoiled(model, &reason);
                } else {
                    self.on_load_failed(model, reason);
                }
                self.publish();
            }
            EngineEvent::Unloaded(model) => {
                self.models.on_unloaded(&model);
                self.reconcile();
                self.publish();
            }
            EngineEvent::Prompt(step) => self.shared.prompts.note_step(&step),
            EngineEvent::Admitted(sequence) => {
                self.sequences.on_slot(sequence, &self.shared.machine);
                self.sequences.on_admitted(sequence);
            }
            // The event that follows either publishes the view.
            EngineEvent::Capacity(capacity) => self.status.on_capacity(capacity),
            EngineEvent::LimitedContexts(contexts) => self.device_failures.on_limited_contexts(contexts),
            EngineEvent::Serves(pid) => {
                self.check_server();
                let suspect = self.models.suspect(self.status.report(), true);
                self.kills.replace_server(pid, suspect);
                self.publish();
            }
            EngineEvent::DeviceFailed(failure) => self.device_failures.on_reported(failure),
            EngineEvent::Sequence { sequence, event } => self.on_sequence_event(sequence, event),
            EngineEvent::Report(readings) => self.on_readings(*readings),
        }
    }

    fn on_readings(&mut self, EngineReadings { report, speeds, steadiness, .. }: EngineReadings) {
        if !report.models.is_empty() && !self.models.is_loading() {
            self.engine.on_serving();
        }
        self.models.on_report();
        self.status.on_report(report, self.diagnosis.correct(speeds), steadiness);
        self.diagnosis.on_steadiness(steadiness);
        self.publish();
    }

    pub(super) async fn on_engine_end(&mut self) {
        let Some(exit) = self.engine.reap().await else {
            return;
        };
        if exit.was_closed {
            // What it said of models, while it was on its way out, is not true of the next one.
            self.models.forget_failures();
        }

        // Without a target nothing is written: the folder may be about to be deleted.
        let loss = self.device_failures.take_loss(&self.sequences.running(), self.has_models());
        let clears_variants = loss
            .as_ref()
            .is_some_and(|loss| loss.fault() == DeviceFault::LostCompiler || loss.is_out_of_memory());
        let in_trial = self.ended_in_trial();
        let has_dropped_variant = !clears_variants && self.blame_variants(&exit);
        let mut suspect = if in_trial || has_dropped_variant {
            Suspect::Trial
        } else if self.models.is_loading_second() {
            Suspect::NewVersion
        } else {
            Suspect::Model(self.models.suspect(self.status.report(), true))
        };
        let was_answering = self.sequences.are_any_answering();
        let mut kill_blame = KillBlame::Unexplained;
        if let Suspect::Model(model) = suspect {
            self.engine.count_crash(&exit, loss.as_ref(), was_answering);

            if loss.is_none() && exit.memory_signal().is_some() {
                kill_blame = self.device_failures.blame_length(&self.sequences.running());
            }
            let is_due_to_request = kill_blame != KillBlame::Unexplained
                || loss.as_ref().is_some_and(|loss| loss.is_due_to_request(was_answering));
            // The kills gate would take the model off this machine, although it serves everybody's shorter prompts.
            let model = model.filter(|_| !is_due_to_request);
            suspect = Suspect::Model(model);
            if let Some(cause) = loss.as_ref().and_then(DeviceLoss::kill_cause).filter(|_| !exit.is_kill()) {
                self.kills.on_lack_of_memory(model, cause);
            }
        }
        let counted = self.kills.on_engine_exit(&exit, suspect);
        tracing::warn!(
            status = ?exit.status,
            killed = counted.is_kill,
            in_trial,
            cause = counted.cause,
            sequences = self.sequences.len(),
            "engine ended"
        );

        self.device_failures.on_limited_contexts(BTreeMap::new());
        let limits = self.device_failures.gpu_limits();
        self.status.on_engine_exit();
        self.diagnosis.on_engine_exit();
        self.models.on_engine_exit();
        self.prewarms.on_engine_exit();
        self.sequences.fail_where(|request| kill_blame.failure_of(request, &limits));
        self.sequences.on_engine_exit(exit.cause(), loss.as_ref(), &limits);
        self.publish();
    }

    /// Blames the variants of the engine's last step for its end. Returns whether any is dropped.
    fn blame_variants(&self, exit: &Exit) -> bool {
        // Swapping may cause a hang, and is the likelier cause of a failure.
        let has_memory = !self.shared.machine.is_short_of_memory();
        (exit.was_wedged || (exit.is_failure() && has_memory))
            && blame_last_step(self.engine.folder(), exit.was_wedged && has_memory)
    }

    /// Whether the engine that has just ended was in a trial of its tuner, and had not begun any other work.
    fn ended_in_trial(&self) -> bool {
        !self.models.is_loading()
            && !self.sequences.are_any_answering()
            && has_running_trial(self.engine.folder(), self.models.loaded())
    }

    fn on_loaded(&mut self, model: &ModelName) {
        let Some(engine) = self.engine.process() else {
            return;
        };
        if self.models.on_loaded(model, engine) {
            // Before the first answer, so that no command finds a model that answers and is not listed.
            engine.ask_for_report();
            self.shared.prompts.forget(model);
            self.sequences.resume_parked(model, &mut self.models, engine);
            // The target may have changed while it loaded.
            self.reconcile();
            self.publish();
        }
    }

    fn on_load_failed(&mut self, model: ModelName, reason: String) {
        tracing::error!(%model, reason, "failed to load the model");
        self.sequences.fail_parked(&model, &reason);
        self.models.on_load_failed(model, reason);
    }

    /// The model's next load follows from the target, once the engine has unloaded it or ended.
    fn on_spoiled(&mut self, model: ModelName, reason: &str) {
        match self.models.on_spoiled(&model) {
            Remedy::Reload => tracing::warn!(%model, reason, "loading the model again"),
            Remedy::RestartEngine => {
                tracing::warn!(%model, reason, "loading the model again in a new engine");
                self.engine.close();
            }
            Remedy::GiveUp => {
                let remedy = "run `pomona selftest`, and restart Pomona there";
                self.on_load_failed(model, format!("{reason}, also after two reloads: {remedy}"));
            }
        }
    }

    fn on_second_event(&mut self, model: &ModelName, event: &EngineEvent) {
        let Some(engine) = self.engine.process() else {
            return;
        };
        match self.models.on_second_event(model, event, self.sequences.next_number(), engine) {
            SecondOutcome::Ignored => return,
            SecondOutcome::CanAnswer => self.sequences.resume_parked(model, &mut self.models, engine),
            SecondOutcome::CannotAnswer => {}
        }
        self.reconcile();
        self.publish();
    }

    fn on_sequence_event(&mut self, sequence: u64, mut event: GenerationEvent) {
        if self.health.is_canary(sequence) {
            self.health.on_canary_event(&event, &mut self.engine, &self.models);
            return;
        }
        if self.prewarms.on_event(sequence, &event) {
            return;
        }
        self.note_outcome(sequence, &event);
        // The echo engine has no queue, so it admits what it grants.
        if matches!(event, GenerationEvent::Granted)
            && matches!(self.engine.program(), EngineProgram::Echo { .. })
        {
            self.sequences.on_slot(sequence, &self.shared.machine);
        }

        let engine = self.engine.process();
        // The client does not learn of a failure that another attempt avoids.
        if self.sequences.retry_after(sequence, &event, &mut self.models, engine) {
            return;
        }
        if let GenerationEvent::Finished { accounting, .. } = &mut event {
            // An answer that was stopped before its first token has not passed its prompt.
            if let Some(request) =
                self.sequences.request(sequence).filter(|_| accounting.completion_tokens > 0)
            {
                let reached = accounting.prompt_tokens.saturating_add(accounting.completion_tokens);
                self.device_failures.on_answer(&request.model, reached);
            }
            let slo = self.settings.interactive_slo();
            self.sequences.account(sequence, accounting, &slo, &self.shared.prompts);
        }
        if let Some(failure) = self.refusal_by_limit(sequence, &event) {
            event = GenerationEvent::Failed(failure);
        }
        self.sequences.deliver(sequence, event, engine);
        self.sequences.resume_held_back(&mut self.models, engine);
    }

    /// The failure that replaces an event in which the engine takes a smaller budget for the model's context.
    fn refusal_by_limit(&self, sequence: u64, event: &GenerationEvent) -> Option<Failure> {
        let request = self.sequences.request(sequence)?;
        match event {
            GenerationEvent::Failed(Failure::ContextExceeded { .. }) => self.refusal_of_length(request),
            // A job can wait for the whole answer, and would otherwise keep the cut one.
            GenerationEvent::Finished { reason: FinishReason::Length, accounting }
                if request.hints.is_job_line && accounting.completion_tokens < request.max_tokens =>
            {
                let reached = accounting.prompt_tokens.saturating_add(accounting.completion_tokens);
                self.device_failures.gpu_limits().refusal_at(&request.model, reached).map(Failure::GpuLimited)
            }
            _ => None,
        }
    }
}
