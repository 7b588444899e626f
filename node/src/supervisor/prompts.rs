//! Tracks how soon this engine, and other nodes, send the first token of interactive answers.

use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use pomona_common::protocol::engine::PromptStep;
use pomona_common::{Accounting, ModelName, NodeId, Request, Slo};
use pomona_node_decide::{Promptness, Strain};
use tokio::sync::watch;

#[derive(Debug)]
pub(super) struct Prompts {
    began: Instant,
    known: Mutex<Promptness>,
    /// Told after each step.
    steps: watch::Sender<()>,
}

impl Prompts {
    pub(super) fn of(node: NodeId) -> Self {
        Self {
            began: Instant::now(),
            known: Mutex::new(Promptness::new(node)),
            steps: watch::Sender::default(),
        }
    }

    pub(super) fn note_strain(&self, strain: Strain) {
        self.known().note_strain(strain, self.began.elapsed());
    }

    pub(super) fn note_step(&self, step: &PromptStep) {
        self.known().note_step(step, self.began.elapsed());
        self.steps.send_replace(());
    }

    pub(super) fn note_answer(&self, request: &Request, accounting: &Accounting) {
        self.known().note_answer(request, accounting, self.began.elapsed());
    }

    pub(super) fn forget(&self, model: &ModelName) {
        self.known().forget(model);
    }

    /// News of each step.
    pub(super) fn steps(&self) -> watch::Receiver<()> {
        self.steps.subscribe()
    }

    pub(super) fn is_late(&self, request: &Request, waited: Duration, slo: &Slo) -> bool {
        self.known().is_late((request, waited), slo, self.began.elapsed())
    }

    fn known(&self) -> MutexGuard<'_, Promptness> {
        self.known.lock()
    }
}
