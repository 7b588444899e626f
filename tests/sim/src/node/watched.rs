//! A node's watch over its engine, as `node/src/supervisor/health.rs`.

use std::time::Duration;

use pomona_common::protocol::illness::Illness;
use pomona_node_decide::illness::{Failures, Slowness, Trials, slows_laptop, symptom};
use pomona_node_decide::watchdog::{EngineObservation, Verdict, may_stand};

use super::{Effect, Node};
use crate::engine::Wedged;

/// The number of every canary: it makes its token at once, or never.
const CANARY: u64 = 1;

#[derive(Default)]
pub(super) struct Diagnosis {
    pub(super) failures: Failures,
    pub(super) slowness: Slowness,
    trials: Trials,
}

impl Node {
    pub fn illness(&self, now: u64) -> Option<Illness> {
        let Diagnosis { failures, slowness, trials } = &self.diagnosis;
        let symptom = symptom(self.watchdog.kill_in(Duration::ZERO), failures, slowness)?;
        Some(trials.illness(symptom, self.clock(now)))
    }

    fn diagnose(&mut self, now: u64) {
        let at = self.clock(now);
        let is_laptop = self.mac.kind.role == pomona_common::MachineRole::Laptop;
        let is_paced = self.pace < 100 && self.engine.of_class(pomona_common::Class::Batch) > 0;
        if is_laptop && (is_paced || slows_laptop(&self.mac.report())) {
            self.diagnosis.slowness.excuse(at);
        }
        self.diagnosis.slowness.note_steps(self.engine.speeds().steps_percent, at);

        let is_idle = self.loading.is_empty() && self.engine.asked().next().is_none();
        let is_ill = self.illness(now).is_some();
        self.diagnosis.trials.observe(is_ill, is_idle, at);
    }

    /// Runs once a second; restarts a wedged engine.
    pub(super) fn watch(&mut self, now: u64) -> Vec<Effect> {
        self.diagnose(now);
        self.watchdog.asked();
        if self.engine.sends_reports() {
            self.watchdog.heard();
            self.watchdog.progress(self.engine.steps);
        }
        if !self.engine.is_wedged() && self.watchdog.is_canary(CANARY) {
            self.watchdog.answered();
        }
        let (shed_level, is_short) = (self.shedding.shed_level, self.is_short_of_memory());
        let mut asked = self.engine.asked();
        let seen = EngineObservation {
            works: asked.any(|(_, one)| !may_stand(one.class, shed_level, self.pace, is_short)),
            loads: !self.loading.is_empty(),
            can_sing: self.engine.models().next().is_some(),
            checks_once: self.mac.kind.role == pomona_common::MachineRole::Laptop,
        };
        drop(asked);
        match self.watchdog.tick(seen) {
            Verdict::Fine => Vec::new(),
            Verdict::SendCanary => {
                self.watchdog.sent(CANARY);
                Vec::new()
            }
            Verdict::Wedged(_) => {
                self.wedged += 1;
                self.crash(now)
            }
        }
    }

    /// Wedges the engine, or resumes it.
    pub fn wedge(&mut self, wedged: Option<Wedged>, now: u64) -> Vec<Effect> {
        let mut effects = self.catch_up(now);
        if let Some(wedged) = wedged {
            self.engine.wedge(wedged);
            return effects;
        }
        let out = self.engine.unwedge(self.machine.running(now) * 1000);
        effects.extend(self.pass_on(out, now));
        // Apply what it missed.
        self.engine.set_knobs(self.knobs.shed(self.shedding));
        effects.extend(self.follow_target(now));
        effects
    }
}
