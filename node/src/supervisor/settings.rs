//! Applies the coordinators' instructions to the engine: the knobs, the service levels, and the batch work that it
//! refuses.

use pomona_common::protocol::engine::EngineCommand;
use pomona_common::{Class, EngineKnobs, Failure, Generation, ShedLevel, SloSet};

use crate::supervisor::actor::Actor;

/// Seconds after which refused batch work may be retried: no shed level ends sooner.
const SHEDDING_RETRY_S: u32 = 30;

/// Likewise while memory is short, which is checked every second and lasts for some.
const SHORT_RETRY_S: u32 = 10;

impl Actor {
    /// The knobs on trial, of the cluster, or of the configuration, at the current shed level.
    pub(super) fn knobs_now(&mut self) -> EngineKnobs {
        let now = self.instructions.borrow_and_update();
        let set = now.trial_knobs.as_ref().or(now.agreed.knobs.as_ref());
        let agreed = set.map(|set| self.knobs.with(set));
        agreed.as_ref().unwrap_or(&self.knobs).shed(now.shedding)
    }

    /// The service levels of the cluster, or of the configuration.
    fn slos_now(&self) -> SloSet {
        let now = self.instructions.borrow();
        now.agreed.slos.as_ref().unwrap_or(&self.slos).clone()
    }

    /// Tells the engine how to work.
    pub(super) fn instruct(&mut self) {
        let (knobs, slos) = (self.knobs_now(), self.slos_now());
        if let Some(engine) = &self.engine {
            engine.send(EngineCommand::Knobs(knobs));
            engine.send(EngineCommand::Slos(Box::new(slos)));
        }
    }

    /// Gives batch work the share of the engine's time that keeps the machine's power comfortable.
    pub(super) fn keep_pace(&mut self) {
        let batch = self
            .view
            .report
            .as_ref()
            .and_then(|report| report.classes.get(&Class::Batch));
        let (comfort, shed_level) = {
            let now = self.instructions.borrow();
            (now.comfort, now.shedding.shed_level)
        };
        let works = batch.is_some_and(|batch| batch.running > 0) && shed_level < ShedLevel::Pause;
        let machine = &self.machine;
        let pace = self
            .pacer
            .look(machine.warmth(), comfort, works, machine.read_at());
        if let Some(engine) = &self.engine
            && pace != self.pace
            && engine.send(EngineCommand::Pace(pace))
        {
            self.pace = pace;
        }
    }

    /// Tells the engine while the system is short of memory, so that it starts no background or batch work, even if
    /// that was queued before.
    pub(super) fn spare_memory(&mut self) {
        let is_short = self.machine.is_short_of_memory();
        if let Some(engine) = &self.engine
            && is_short != self.is_short
            && engine.send(EngineCommand::Short(is_short))
        {
            self.is_short = is_short;
        }
    }

    /// Why background or batch work is refused now. Batch work that was begun elsewhere is accepted unless it would be
    /// paused. While the system is short of memory, none is.
    pub(super) fn shedding_refusal(&self, generation: &Generation) -> Option<Failure> {
        if generation.class != Class::Interactive && self.machine.is_short_of_memory() {
            return Some(Failure::Overloaded {
                detail: "this machine is short of memory; retry later".into(),
                retry_after_s: SHORT_RETRY_S,
            });
        }
        let shed_level = self.instructions.borrow().shedding.shed_level;
        let is_held = shed_level > ShedLevel::Normal
            && (generation.resume.is_empty() || shed_level >= ShedLevel::Pause);
        (generation.class == Class::Batch && is_held).then(|| Failure::Overloaded {
            detail: "this machine is shedding batch work; retry later".into(),
            retry_after_s: SHEDDING_RETRY_S,
        })
    }
}
