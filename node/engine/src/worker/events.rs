//! The channel of events to the node, and the worker's clock.

use std::sync::mpsc::SyncSender;
use std::time::{Duration, Instant};

use pomona_common::machine::device_failure::DeviceFailure;
use pomona_common::machine::launch_limits::Launch;
use pomona_common::protocol::engine::EngineEvent;
use pomona_common::{Failure, GenerationEvent};
use pomona_sched::SequenceId;

use crate::runtime::timeline;

/// The engine ends: the receiver of events is gone, or the GPU has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Disconnected;

#[derive(Debug)]
pub(crate) struct Events {
    sender: SyncSender<EngineEvent>,
}

impl Events {
    pub(crate) fn new(sender: SyncSender<EngineEvent>) -> Self {
        Self { sender }
    }

    /// Blocks while the node is slow.
    pub(crate) fn send(&self, event: EngineEvent) -> Result<(), Disconnected> {
        self.sender.send(event).map_err(|_| Disconnected)
    }

    /// Drops the event when the node is busy.
    pub(crate) fn send_if_room(&self, event: EngineEvent) {
        let _ = self.sender.try_send(event);
    }

    pub(crate) fn send_for(&self, sequence: SequenceId, event: GenerationEvent) -> Result<(), Disconnected> {
        self.send(EngineEvent::Sequence { sequence, event })
    }

    pub(crate) fn send_failure(&self, sequence: SequenceId, failure: Failure) -> Result<(), Disconnected> {
        self.send_for(sequence, GenerationEvent::Failed(failure))
    }

    /// Tells the node of the GPU's error, with which the engine ends. The node then starts a new one.
    pub(crate) fn end_for_device(&self, message: &str, launch: Option<Launch>) -> Disconnected {
        if let Some(failure) = DeviceFailure::of(message, launch) {
            let _ = self.send(EngineEvent::DeviceFailed(failure));
        }
        Disconnected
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
