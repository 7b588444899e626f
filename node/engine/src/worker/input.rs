//! Reads the node's commands for the worker. Files of images are hashed here, so that steps go on meanwhile.

use std::io::Read;
use std::sync::mpsc::SyncSender;

use pomona_common::protocol::engine::EngineCommand;
use pomona_common::{Failure, Request, Task};
use pomona_wire::WireError;

use crate::worker::images::VerifiedRequest;

/// One frame of the node.
#[derive(Debug)]
pub enum Input {
    Command(EngineCommand),
    Start {
        sequence: u64,
        request: VerifiedRequest,
    },
    /// A `Start` of a standby copy. It computes nothing, so it needs no files of images.
    Copy {
        sequence: u64,
        request: Box<Request>,
    },
    /// A `Start` whose request this engine cannot use. The worker fails it: a reader with a sender of events would keep
    /// the process alive after the worker has ended.
    Refused {
        sequence: u64,
        failure: Box<Failure>,
    },
}

impl Input {
    pub(super) fn start(sequence: u64, request: Box<Request>) -> Self {
        if matches!(request.task, Task::Copy { .. }) {
            return Self::Copy { sequence, request };
        }
        match VerifiedRequest::new(request) {
            Ok(request) => Self::Start { sequence, request },
            Err(failure) => Self::Refused { sequence, failure: Box::new(failure) },
        }
    }
}

impl From<EngineCommand> for Input {
    fn from(command: EngineCommand) -> Self {
        match command {
            EngineCommand::Start { sequence, request } => Self::start(sequence, request),
            other => Self::Command(other),
        }
    }
}

/// Passes frames on until the pipe or the worker ends, or the pipe is out of step.
pub fn read_commands(mut pipe: impl Read, inputs: &SyncSender<Input>) {
    let frames = std::iter::from_fn(|| pomona_wire::read_from::<EngineCommand>(&mut pipe).transpose());
    forward(frames, inputs);
}

fn forward(frames: impl IntoIterator<Item = Result<EngineCommand, WireError>>, inputs: &SyncSender<Input>) {
    for frame in frames {
        let input = match frame {
            Ok(command) => Input::from(command),
            Err(WireError::Refused { sequence: Some(sequence), failure }) => {
                Input::Refused { sequence, failure }
            }
            Err(error) => {
                tracing::error!(%error, "command pipe failed");
                return;
            }
        };
        if inputs.send(input).is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::sync::mpsc::sync_channel;

    use pomona_common::GenerationEvent;
    use pomona_common::protocol::engine::EngineEvent;

    use super::*;
    use crate::runtime::backend::Backend;
    use crate::worker::Worker;

    fn refused(sequence: Option<u64>) -> WireError {
        WireError::Refused { sequence, failure: Box::new(Failure::EngineLost) }
    }

    #[test]
    fn a_refused_start_fails_alone_and_other_errors_end_the_pipe() {
        let (input_sender, inputs) = sync_channel(8);
        let frames =
            [Err(refused(Some(7))), Ok(EngineCommand::Report), Err(refused(None)), Err(refused(Some(8)))];
        forward(frames, &input_sender);
        drop(input_sender);
        let (event_sender, events) = sync_channel(64);
        Worker::new(Backend::detect(), event_sender).run(&inputs);

        let events: Vec<EngineEvent> = events.try_iter().collect();
        let failed =
            EngineEvent::Sequence { sequence: 7, event: GenerationEvent::Failed(Failure::EngineLost) };
        assert_eq!(events[1], failed);
        assert_matches!(events.last(), Some(EngineEvent::Report(_)), "{events:?}");
    }
}
