//! Messages to the supervisor's task.

use std::collections::BTreeSet;

use pomona_api::StopSignal;
use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::{ModelName, Request};
use pomona_probe::KillCause;
use tokio::sync::{mpsc, oneshot};

#[derive(Debug)]
pub(super) enum Message {
    Start {
        request: Box<Request>,
        events: mpsc::Sender<GenerationEvent>,
        stop_signal: StopSignal,
    },
    Target {
        generation: u64,
        models: BTreeSet<ModelName>,
    },
    /// A request needs a stored model, and no plan can be made.
    LoadAlone {
        model: ModelName,
        verdict: oneshot::Sender<Result<(), &'static str>>,
    },
    /// A client asks for an unload.
    UnloadAlone(ModelName),
    /// The system killed the engine of an earlier process of this node.
    KilledBefore {
        model: ModelName,
        cause: KillCause,
    },
    /// The cause of a kill that is counted already, as the model's `nth`.
    KillExplained {
        model: ModelName,
        nth: u64,
        cause: KillCause,
    },
}
