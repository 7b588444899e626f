//! The target's side of a transfer: asks another engine for the KV that memory and disk lack.

use std::collections::VecDeque;
use std::time::Duration;

use pomona_common::Request;
use pomona_sched::{FetchProgress, MIN_FETCHED_TOKENS, Scheduler, SequenceId};
use pomona_store::blocks::Pending;

use super::blocks::extents;
use super::download::{PeerDownload, Wanted};
use super::parts::LocalPrefill;
use crate::kv::{Extent, KvSlabs};
use crate::worker::lane::Lane;

#[derive(Debug)]
pub(super) struct Fetch {
    download: PeerDownload,
    /// Length of the prefix that was asked for, and then of the one that is offered.
    end: u32,
    /// Bytes of the offer.
    offered: Option<u64>,
    /// The last time at which no KV had arrived.
    empty_until: Duration,
}

impl Fetch {
    /// Asks for the tokens of a sequence after the first `cached`, if these are enough.
    pub(super) fn begin(
        socket: &str,
        id: SequenceId,
        cached: u32,
        request: &Request,
        lane: &Lane,
        scheduler: &Scheduler,
    ) -> Option<Self> {
        let tokens = scheduler.restorable(id)?;
        let end = tokens.len() as u32;
        if end < cached + MIN_FETCHED_TOKENS {
            return None;
        }
        let wanted = Wanted { tokens, cached, checkpoints: scheduler.boundary_cuts(id) };
        let download = PeerDownload::connect(socket, request, wanted, &lane.kv, lane.decoder.other_slabs())?;
        Some(Self { download, end, offered: None, empty_until: Duration::ZERO })
    }

    pub(super) fn awaits_offer(&self) -> bool {
        self.offered.is_none()
    }

    /// The blocks that the source sends after `cached` tokens, once, when its offer has arrived.
    pub(super) fn take_offer(
        &mut self,
        kv: &KvSlabs,
        cached: u32,
        now: Duration,
    ) -> Option<VecDeque<Extent>> {
        if !self.awaits_offer() {
            return None;
        }
        let offer = self.download.take_offer()?;
        let extents = extents(cached, &offer.ends, kv.cost().has_checkpoints());
        let bytes = extents.iter().map(|extent| self.download.payload_bytes(kv, *extent) as u64);
        self.offered = Some(bytes.sum());
        self.empty_until = now;
        self.end = offer.ends.last().copied().unwrap_or(cached);
        Some(extents)
    }

    pub(super) fn read(&self, kv: &KvSlabs, extent: Extent) -> Pending {
        self.download.read(kv, extent)
    }

    /// Whether to wait for more of this one of so many `fetches`, instead of prefilling from `reached`.
    pub(super) fn should_continue(
        &mut self,
        reached: u32,
        fetches: u32,
        prefill: LocalPrefill<'_>,
        now: Duration,
    ) -> bool {
        let received = self.download.received();
        if received == 0 {
            self.empty_until = now;
        }

        let progress = FetchProgress {
            offered: self.offered,
            received,
            elapsed: now - self.empty_until,
            silence: self.download.silence(),
            prefill: prefill.time(reached..self.end),
            fetches,
        };
        let continues = progress.should_continue();
        if !continues {
            tracing::info!(?progress, "the source of KV is too slow, so the rest is prefilled");
        }
        continues
    }
}
