//! Blocks of KV on their way from another engine, for a row or for a standby copy.

use std::time::Duration;

use pomona_common::Request;
use pomona_store::blocks::Pending;
use pomona_store::transfer::{self, Download, Offer};

use super::blocks::layout;
use crate::kv::{Extent, KvSlabs};

/// The part of a conversation that the source is asked for.
pub(super) struct Wanted<'a> {
    pub(super) tokens: &'a [u32],
    /// Number of these tokens whose KV is here already.
    pub(super) cached: u32,
    /// Earlier positions whose states are wanted too.
    pub(super) checkpoints: Vec<u32>,
}

#[derive(Debug)]
pub(super) struct PeerDownload {
    download: Download,
    /// The layout with an MTP head if the own one has none, or the reverse. After the offer, only if the payloads have it.
    other: Option<KvSlabs>,
}

impl PeerDownload {
    /// Asks for KV in the layout of `own` or of `other`.
    pub(super) fn connect(
        socket: &str,
        request: &Request,
        wanted: Wanted<'_>,
        own: &KvSlabs,
        other: Option<KvSlabs>,
    ) -> Option<Self> {
        let asked = transfer::Request {
            weights: request.digests.weights.clone(),
            layout: layout(own),
            other_layout: other.as_ref().map(layout),
            salt: request.cache_salt,
            machine: request.cache_scope().machine,
            needs_tail: own.cost().has_checkpoints(),
            cached: wanted.cached,
            checkpoints: wanted.checkpoints,
            tokens: wanted.tokens.to_vec(),
        };
        match Download::connect(socket, asked) {
            Ok(download) => Some(Self { download, other }),
            Err(error) => {
                tracing::warn!(%error, "KV cannot be fetched");
                None
            }
        }
    }

    /// The source's offer, once it has arrived. It settles the layout of the payloads.
    pub(super) fn take_offer(&mut self) -> Option<Offer> {
        let offer = self.download.take_offer()?;
        if !offer.has_other_layout {
            self.other = None;
        }
        Some(offer)
    }

    /// Size of a block as the source sends it.
    pub(super) fn payload_bytes(&self, own: &KvSlabs, extent: Extent) -> usize {
        self.other.as_ref().unwrap_or(own).payload_bytes(extent)
    }

    /// Begins the read of the next block.
    pub(super) fn read(&self, own: &KvSlabs, extent: Extent) -> Pending {
        let kv = self.other.as_ref().unwrap_or(own);
        self.download.read_valid(kv.payload_bytes(extent), kv.validator(extent))
    }

    pub(super) fn received(&self) -> u64 {
        self.download.received()
    }

    pub(super) fn silence(&self) -> Duration {
        self.download.silence()
    }
}
