//! The target's side of a transfer: asks another engine for the KV that memory and disk lack.

use std::collections::VecDeque;
use std::time::Duration;

use pomona_sched::{FetchProgress, MIN_FETCHED_TOKENS, SequenceId};
use pomona_store::blocks::Pending;
use pomona_store::transfer::{Download, Request};

use super::{extents, layout};
use crate::kv::{Extent, KvSlabs};
use crate::worker::Worker;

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
        let bytes = extents
            .iter()
            .map(|extent| self.payload_bytes(kv, *extent) as u64);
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
        self.download
            .read_valid(kv.payload_bytes(extent), kv.validator(extent))
    }
}

impl Worker {
    /// Remembers where the sequence that starts next can fetch KV.
    pub(in crate::worker) fn expect_fetch(&mut self, id: SequenceId, socket: String) {
        let sequences = &self.sequences;
        self.disk.sockets.retain(|id, _| sequences.contains_key(id));
        self.disk.sockets.insert(id, socket);
    }

    /// Asks for the tokens of a sequence after the first `cached`, if these are enough.
    pub(super) fn begin_fetch(&self, id: SequenceId, socket: &str, cached: u32) -> Option<Fetch> {
        let tokens = self.scheduler.restorable(id)?;
        let end = Some(tokens.len() as u32).filter(|end| *end >= cached + MIN_FETCHED_TOKENS)?;
        let generation = &self.sequences.get(&id)?.generation;
        let lane = self.lanes.get(&generation.model)?;
        let (kv, other) = (&lane.kv, lane.decoder.other_slabs());
        let request = Request {
            weights: generation.digests.weights.clone(),
            layout: layout(kv),
            other_layout: other.as_ref().map(layout),
            salt: generation.cache_salt,
            needs_tail: kv.cost().has_checkpoints(),
            cached,
            checkpoints: self.scheduler.boundary_cuts(id),
            tokens: tokens.to_vec(),
        };
        let download = Download::connect(socket, request);
        let download = download.inspect_err(|error| tracing::warn!(%error, "KV cannot be fetched"));
        Some(Fetch {
            download: download.ok()?,
            end,
            offered: None,
            other,
        })
    }

    /// Whether to wait for more of one of so many `fetches`, instead of prefilling from `reached`.
    pub(super) fn continues_fetch(&self, id: SequenceId, fetch: &Fetch, reached: u32, fetches: u32) -> bool {
        let model = self.sequences.get(&id).map(|one| &one.generation.model);
        let Some((model, lane)) = model.and_then(|model| self.lanes.get_key_value(model)) else {
            return false;
        };
        let layers = lane.decoder.layer_count();
        let progress = FetchProgress {
            offered: fetch.offered.map(|(bytes, _)| bytes),
            received: fetch.download.received(),
            elapsed: fetch.offered.map_or(Duration::ZERO, |(_, at)| self.now() - at),
            silence: fetch.download.silence(),
            prefill: self.scheduler.prefill_time(model, reached..fetch.end, layers),
            fetches,
        };
        let continues = progress.should_continue();
        if !continues {
            tracing::info!(
                ?progress,
                "the source of KV is too slow, so the rest is prefilled"
            );
        }
        continues
    }
}
