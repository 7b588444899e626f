//! Collects the usage of a batch line, which is charged and logged only once its result is durable.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use pomona_clocks::wall_s;
use pomona_common::policy::spending::Spent;
use pomona_common::{ModelName, NodeId};
use pomona_keys::DeferredUsage;

use super::Access;

/// Usage that the cluster has not been told. It counts against the key's limits at this endpoint until it is dropped.
#[derive(Debug, Default)]
pub struct PendingCharge {
    access: Option<Access>,
    usage: DeferredUsage,
}

impl PendingCharge {
    /// Adds another charge of the same endpoint.
    pub fn merge(&mut self, mut other: Self) {
        if let Some(access) = other.access.take() {
            self.access = Some(access);
            self.usage.merge(std::mem::take(&mut other.usage));
        }
    }

    /// One entry for each account and minute.
    pub fn spent(&self) -> Vec<Spent> {
        self.usage.spent()
    }
}

impl Drop for PendingCharge {
    fn drop(&mut self) {
        if let Some(access) = &self.access {
            access.inner().meter.release(&self.usage.spent(), wall_s());
        }
    }
}

/// Settings of one attempt at a line.
#[derive(Debug, Clone, Default)]
pub struct LineOptions {
    /// Takes the place of the name in its body.
    pub model: Option<ModelName>,
    /// Nodes that would cut its answer.
    pub excluded: Vec<NodeId>,
    /// The node on the machine that submitted its job, if that is known.
    pub origin: Option<NodeId>,
    /// Rises when a node has accepted it, and with each token.
    pub progress: Arc<AtomicU64>,
    /// Set once an engine has it, unlike a line that is only parked.
    pub has_started: Arc<AtomicBool>,
}

/// Takes the place of the usage log and of the meter's reports for one line. Clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct LineSink(Arc<Mutex<Collected>>);

#[derive(Debug, Default)]
struct Collected {
    record: Option<String>,
    charge: PendingCharge,
    options: LineOptions,
    cut_at: Option<u32>,
}

impl LineSink {
    pub(crate) fn new(options: LineOptions) -> Self {
        Self(Arc::new(Mutex::new(Collected { options, ..Collected::default() })))
    }

    pub(crate) fn excluded(&self) -> Vec<NodeId> {
        self.0.lock().options.excluded.clone()
    }

    pub(crate) fn model(&self) -> Option<ModelName> {
        self.0.lock().options.model.clone()
    }

    pub(crate) fn origin(&self) -> Option<NodeId> {
        self.0.lock().options.origin
    }

    pub(crate) fn note_start(&self) {
        self.0.lock().options.has_started.store(true, Ordering::Relaxed);
    }

    pub(crate) fn note_progress(&self) {
        self.0.lock().options.progress.fetch_add(1, Ordering::Relaxed);
    }

    /// Notes that a node's usable context ended an answer, at so many tokens of prompt and answer.
    pub(crate) fn set_cut(&self, tokens: u32) {
        let mut collected = self.0.lock();
        collected.cut_at = collected.cut_at.max(Some(tokens));
    }

    pub(crate) fn cut_at(&self) -> Option<u32> {
        self.0.lock().cut_at
    }

    pub(crate) fn set_record(&self, record: Option<String>) {
        self.0.lock().record = record;
    }

    pub(super) fn add_charge(&self, access: &Access, usage: DeferredUsage) {
        let access = Some(access.clone());
        self.0.lock().charge.merge(PendingCharge { access, usage });
    }

    /// Removes the usage record and the charge of a line that has ended.
    pub(crate) fn take(&self) -> (Option<String>, PendingCharge) {
        let mut collected = self.0.lock();
        (collected.record.take(), std::mem::take(&mut collected.charge))
    }
}
