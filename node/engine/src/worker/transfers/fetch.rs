//! The target's side of a transfer: asks another engine for the KV that memory and disk lack.

use std::collections::VecDeque;
use std::time::Duration;

use pomona_common::{ModelName, Request};
use pomona_sched::{FetchProgress, MIN_FETCHED_TOKENS, Scheduler, SequenceId};
use pomona_store::blocks::Pending;
use pomona_store::transfer::{self, Download};

use super::blocks::{extents, layout};
use crate::kv::{Extent, KvSlabs};
use crate::worker::lane::Lane;

#[derive(Debug)]
pub(super) struct Fetch {
    download: Download,
    /// Length of the prefix that was asked for, and then of the one that is offered.
    end: u32,
    /// Bytes of the offer, and the time of its arrival.
    offered: Option<(u64, Duration)>,
    /// The other layout that was asked for; after the offer, only if the payloads have it.
    other: Option<KvSlabs>,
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
        let other = lane.decoder.other_slabs();
        let wanted = transfer::Request {
            weights: request.digests.weights.clone(),
            layout: layout(&lane.kv),
            other_layout: other.as_ref().map(layout),
            salt: request.cache_salt,
            needs_tail: lane.kv.cost().has_checkpoints(),
            cached,
            checkpoints: scheduler.boundary_cuts(id),
            tokens: tokens.to_vec(),
        };
        let download = Download::connect(socket, wanted);
        let download = download.inspect_err(|error| tracing::warn!(%error, "KV cannot be fetched"));
        Some(Self { download: download.ok()?, end, offered: None, other })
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
        let offer = self.awaits_offer().then(|| self.download.take_offer())??;
        let extents = extents(cached, &offer.ends, kv.cost().has_checkpoints());
        self.other.take_if(|_| !offer.has_other_layout);
        let bytes = extents.iter().map(|extent| self.payload_bytes(kv, *extent) as u64);
        self.offered = Some((bytes.sum(), now));
        self.end = offer.ends.last().copied().unwrap_or(cached);
        Some(extents)
    }

    /// Size of a block as the source sends it.
    fn payload_bytes(&self, kv: &KvSlabs, extent: Extent) -> usize {
        self.other.as_ref().unwrap_or(kv).payload_bytes(extent)
    }

    pub(super) fn read(&self, kv: &KvSlabs, extent: Extent) -> Pending {
        let kv = self.other.as_ref().unwrap_or(kv);
        self.download.read_valid(kv.payload_bytes(extent), kv.validator(extent))
    }

    /// Whether to wait for more of this one of so many `fetches`, instead of prefilling from `reached`.
    pub(super) fn should_continue(
        &self,
        reached: u32,
        fetches: u32,
        model: &ModelName,
        lane: &Lane,
        scheduler: &Scheduler,
        now: Duration,
    ) -> bool {
        let layers = lane.decoder.prefill_layers();
        let progress = FetchProgress {
            offered: self.offered.map(|(bytes, _)| bytes),
            received: self.download.received(),
            elapsed: self.offered.map_or(Duration::ZERO, |(_, at)| now - at),
            silence: self.download.silence(),
            prefill: scheduler.prefill_time(model, reached..self.end, layers),
            fetches,
        };
        let continues = progress.should_continue();
        if !continues {
            tracing::info!(?progress, "the source of KV is too slow, so the rest is prefilled");
        }
        continues
    }
}
