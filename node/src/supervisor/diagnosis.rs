//! The engine's illness, as this node reports it: the shell around `pomona_node_decide::illness`.

use std::time::Duration;

use pomona_common::machine::speed::ModelSpeeds;
use pomona_common::protocol::illness::Illness;
use pomona_node_decide::illness::{Failures, Slowness, Trials, symptom};
use tokio::time::Instant;

pub(super) struct Diagnosis {
    began: Instant,
    slowness: Slowness,
    trials: Trials,
}

impl Default for Diagnosis {
    fn default() -> Self {
        Self { began: Instant::now(), slowness: Slowness::default(), trials: Trials::default() }
    }
}

impl Diagnosis {
    pub(super) fn on_steadiness(&mut self, percent: Option<u32>) {
        self.slowness.note_steps(percent, self.began.elapsed());
    }

    pub(super) fn correct(&mut self, speeds: ModelSpeeds) -> ModelSpeeds {
        self.slowness.correct(speeds)
    }

    pub(super) fn excuse_slowness(&mut self) {
        self.slowness.excuse(self.began.elapsed());
    }

    pub(super) fn on_request(&mut self) {
        self.trials.note_request(self.began.elapsed());
    }

    pub(super) fn on_answer(&mut self) {
        self.slowness.on_answer();
    }

    /// The next engine learns its usual speed anew.
    pub(super) fn on_engine_exit(&mut self) {
        self.slowness = Slowness::default();
    }

    pub(super) fn on_tick(&mut self, is_ill: bool, is_idle: bool) {
        self.trials.observe(is_ill, is_idle, self.began.elapsed());
    }

    pub(super) fn illness(&self, kill_in: Option<Duration>, failures: &Failures) -> Option<Illness> {
        let symptom = symptom(kill_in, failures, &self.slowness)?;
        Some(self.trials.illness(symptom, self.began.elapsed()))
    }
}
