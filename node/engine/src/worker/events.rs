//! The channel of events to the node, and the worker's clock.

use std::sync::mpsc::SyncSender;
use std::time::{Duration, Instant};

use pomona_common::protocol::engine::EngineEvent;
use pomona_common::{Failure, GenerationEvent};
use pomona_sched::SequenceId;

use crate::runtime::timeline;

/// The receiver of events is gone: the node has ended, and so does the engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Disconnected;

#[derive(Debug)]
pub(crate) struct Events(SyncSender<EngineEvent>);

impl Events {
    pub(crate) fn new(sender: SyncSender<EngineEvent>) -> Self {
        Self(sender)
    }

    /// Blocks while the node is slow.
    pub(crate) fn send(&self, event: EngineEvent) -> Result<(), Disconnected> {
        self.0.send(event).map_err(|_| Disconnected)
    }

    /// Drops the event when the node is busy.
    pub(crate) fn send_if_room(&self, event: EngineEvent) {
        let _ = self.0.try_send(event);
    }

    pub(crate) fn send_for(&self, sequence: SequenceId, event: GenerationEvent) -> Result<(), Disconnected> {
        self.send(EngineEvent::Sequence { sequence, event })
    }

    pub(crate) fn send_failure(&self, sequence: SequenceId, failure: Failure) -> Result<(), Disconnected> {
        self.send_for(sequence, GenerationEvent::Failed(failure))
    }
}

/// Measures the time since the worker started, in which the scheduler counts.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Clock {
    started: Instant,
}

impl Clock {
    pub(crate) fn start() -> Self {
        Self { started: timeline::now() }
    }

    pub(crate) fn now(self) -> Duration {
        timeline::now().saturating_duration_since(self.started)
    }

    #[cfg(test)]
    pub(crate) fn skip(&mut self, time: Duration) {
        self.started -= time;
    }
}
