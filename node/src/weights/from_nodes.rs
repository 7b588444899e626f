//! Takes a model's missing chunks from other nodes.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pomona_common::ModelName;
use pomona_common::protocol::weights::{DAMAGED_CLOSE_REASON, WeightsRequest};
use pomona_link::{LinkError, Session, TransferThrottle};
use tokio::task::JoinSet;

use super::assembly::Assembly;
use super::error::SourceFault;
use super::work::{Piece, Work};

/// Chunks in flight per node.
const CHUNKS_PER_SOURCE: usize = 4;
/// Longest silence within a chunk. Nodes are slow while their engine works.
const CHUNK_SILENCE: Duration = Duration::from_mins(1);
/// Poll interval for pieces that failed elsewhere.
const PIECE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A process that stops ends its streams just before their session, which must not count as a refusal.
const SESSION_END_DELAY: Duration = Duration::from_millis(250);

/// Asks the near nodes at once, and the far ones for what those did not send. Returns why chunks are still missing.
///
/// # Errors
/// The disk does not take a chunk.
pub(super) async fn take(
    assembly: &Arc<Assembly>,
    model: &ModelName,
    sessions: Vec<Session>,
    pace: &TransferThrottle,
) -> io::Result<Option<SourceFault>> {
    let transfer = Arc::new(Transfer {
        model: model.clone(),
        assembly: assembly.clone(),
        work: Mutex::new(Work::new(assembly.missing())),
        pace: pace.clone(),
    });
    let (far, near): (Vec<_>, Vec<_>) = sessions.into_iter().partition(Session::is_far);

    let mut fault = SourceFault::interruption("no source is reachable");
    for sessions in [near, far] {
        let mut workers = JoinSet::new();
        for session in sessions.iter().flat_map(|session| std::iter::repeat_n(session, CHUNKS_PER_SOURCE)) {
            workers.spawn(transfer.clone().take_from(session.clone()));
        }

        while let Some(ended) = workers.join_next().await {
            if let Some(later) = ended.map_err(io::Error::other)?? {
                fault = fault.or(later);
            }
        }
    }

    let is_done = transfer.work.lock().is_done();
    Ok((!is_done).then_some(fault))
}

struct Transfer {
    model: ModelName,
    assembly: Arc<Assembly>,
    work: Mutex<Work>,
    pace: TransferThrottle,
}

impl Transfer {
    /// Takes pieces from one node until nothing is missing, or the node fails.
    async fn take_from(self: Arc<Self>, session: Session) -> io::Result<Option<SourceFault>> {
        let mut buffer = Vec::new();
        while let Some(piece) = self.next_piece().await {
            // The hub may have sent it meanwhile.
            if !self.assembly.lacks(piece) {
                self.work.lock().arrived();
                continue;
            }

            if let Err(error) = self.receive(&session, piece, &mut buffer).await {
                self.work.lock().failed(piece);
                let _ = tokio::time::timeout(SESSION_END_DELAY, session.ended()).await;
                return Ok(Some(SourceFault::of(&session, &error)));
            }

            let is_sound;
            (is_sound, buffer) = self.assembly.keep(piece, buffer).await?;
            if !is_sound {
                self.work.lock().failed(piece);
                session.close(DAMAGED_CLOSE_REASON);
                return Ok(Some(SourceFault::refusal(DAMAGED_CLOSE_REASON)));
            }
            self.work.lock().arrived();
        }
        Ok(None)
    }

    /// Waits while others have the last pieces: a worker that fails gives its piece back.
    async fn next_piece(&self) -> Option<Piece> {
        loop {
            {
                let mut work = self.work.lock();
                if !work.is_waiting() {
                    return work.next();
                }
            }
            tokio::time::sleep(PIECE_POLL_INTERVAL).await;
        }
    }

    async fn receive(&self, session: &Session, piece: Piece, buffer: &mut Vec<u8>) -> Result<(), LinkError> {
        let len = self.assembly.partial.len(piece);
        self.pace.admit(len).await;

        let (mut send, mut receive) = session.open().await?;
        let request =
            WeightsRequest::Chunk { model: self.model.clone(), file: piece.file, chunk: piece.chunk };
        send.send(&request).await?;
        send.finish();

        buffer.resize(len, 0);
        receive.fill_while_arriving(buffer, CHUNK_SILENCE).await
    }
}
