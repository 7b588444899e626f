//! The partial model of an attempt: takes chunks from any source, and reports the progress.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use pomona_common::protocol::weights::CopySource;

use super::blocking;
use super::partial::Partial;
use super::work::Piece;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FetchEvent {
    /// The next chunks come from this source. The numbers are as in `Progress`.
    Source { source: CopySource, done: u64, total: u64 },
    /// A chunk has arrived. Both numbers are bytes, and `done` includes earlier attempts.
    Progress { done: u64, total: u64 },
    /// The hub has sent what it can.
    HubEnded { has_failed: bool },
}

pub type Observer = Arc<dyn Fn(FetchEvent) + Send + Sync>;

pub(super) struct Assembly {
    pub(super) partial: Partial,
    missing: Mutex<Missing>,
    observer: Observer,
}

struct Missing {
    pieces: BTreeSet<Piece>,
    bytes: u64,
}

impl Assembly {
    /// Reads what earlier attempts have left.
    pub(super) fn of(partial: Partial, observer: Observer) -> io::Result<Self> {
        let pieces: BTreeSet<Piece> = partial.missing()?.into_iter().collect();
        let bytes = pieces.iter().map(|piece| partial.len(*piece) as u64).sum();
        Ok(Self { partial, missing: Mutex::new(Missing { pieces, bytes }), observer })
    }

    pub(super) fn missing(&self) -> BTreeSet<Piece> {
        self.missing.lock().pieces.clone()
    }

    pub(super) fn lacks(&self, piece: Piece) -> bool {
        self.missing.lock().pieces.contains(&piece)
    }

    pub(super) fn missing_bytes(&self) -> u64 {
        self.missing.lock().bytes
    }

    pub(super) fn announce(&self, source: CopySource) {
        let total = self.partial.manifest().bytes();
        (self.observer)(FetchEvent::Source { source, done: total - self.missing_bytes(), total });
    }

    /// Writes a piece if it is what the manifest says, and returns whether it is. The buffer is handed back.
    pub(super) async fn keep(self: &Arc<Self>, piece: Piece, bytes: Vec<u8>) -> io::Result<(bool, Vec<u8>)> {
        let this = self.clone();
        let (is_sound, bytes) = blocking(move || Ok((this.partial.keep(piece, &bytes)?, bytes))).await?;

        let mut missing = self.missing.lock();
        if is_sound && missing.pieces.remove(&piece) {
            missing.bytes -= bytes.len() as u64;
            let total = self.partial.manifest().bytes();
            (self.observer)(FetchEvent::Progress { done: total - missing.bytes, total });
        }
        Ok((is_sound, bytes))
    }
}
