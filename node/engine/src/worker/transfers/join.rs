//! The target's side of a shared prefill. A payload lists its layers in order, so a block is the stages' payloads joined.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use pomona_common::Request;
use pomona_common::request::stage::MAX_STAGES;
use pomona_sched::{Scheduler, SequenceId, StageDeadline, stage_ends};
use pomona_store::blocks::Pending;
use pomona_store::transfer::{StageDownload, StageOutput, StageRequest};

use super::blocks::{extents, layout};
use super::parts::LocalPrefill;
use crate::kv::{Extent, KvSlabs};
use crate::worker::lane::Lane;

/// Size of a stage's first payload: its first layer, and the one after its last.
const LAYERS_BYTES: usize = 8;

#[derive(Debug)]
pub(super) struct Join {
    download: StageDownload,
    /// Read of the stages' ranges of layers, until they are checked.
    layers: Option<Pending>,
    /// The tokens that were asked for.
    lacking: Range<u32>,
    deadline: StageDeadline,
}

impl Join {
    /// Asks the stages for the tokens of a sequence after the first `cached`. Also returns the blocks that they send.
    pub(super) fn begin(
        sockets: &[String],
        id: SequenceId,
        cached: u32,
        request: &Request,
        lane: &Lane,
        scheduler: &Scheduler,
        now: Duration,
    ) -> Option<(Self, VecDeque<Extent>)> {
        let tokens = scheduler.restorable(id)?;
        let lacking = cached..tokens.len() as u32;
        if lacking.is_empty() || cached >= request.hints.stages_below {
            return None;
        }
        let needs_tail = lane.kv.cost().has_checkpoints();
        let ends = stage_ends(lacking.clone(), needs_tail, &scheduler.boundary_cuts(id));
        let extents = extents(cached, &ends, needs_tail);
        let output = StageOutput::Kv { cached, ends, needs_tail };
        let download = ask_stages(sockets, output, tokens, request, lane)?;
        let join = Self {
            layers: Some(download.read(MAX_STAGES * LAYERS_BYTES, Box::new(are_consecutive))),
            download,
            deadline: StageDeadline::new(lacking.clone(), now),
            lacking,
        };
        Some((join, extents))
    }

    pub(super) fn read(&self, kv: &KvSlabs, extent: Extent) -> Pending {
        self.download.read(kv.payload_bytes(extent), kv.validator(extent))
    }

    /// Notes a block that has arrived for a row that can be continued from `reached`. Returns whether it may be used.
    pub(super) fn accept_block(
        &mut self,
        extent: Extent,
        reached: u32,
        prefill: LocalPrefill<'_>,
        now: Duration,
    ) -> bool {
        self.deadline.note_block(extent.end, reached, now, |tokens| prefill.time(tokens));
        // Reads end in their order, so this one has.
        let layers = self.layers.take();
        layers.is_none_or(|read| matches!(read.wait(Duration::ZERO), Some(Ok(_))))
    }

    /// Whether to wait for the next block instead of prefilling.
    pub(super) fn should_continue(&self, prefill: LocalPrefill<'_>, now: Duration) -> bool {
        let is_late = self.deadline.has_passed(now, |tokens| prefill.time(tokens));
        if is_late {
            tracing::info!("the stages are slower than this engine alone, so the rest is prefilled here");
        }
        !is_late
    }

    pub(super) fn log_end(&self, reached: u32) {
        let (tokens, missing) = (reached - self.lacking.start, self.lacking.end - reached);
        tracing::info!(tokens, missing, "restored from stages");
    }
}

/// Connects to stages of a request, whose prompt starts with `tokens`.
pub(super) fn ask_stages(
    sockets: &[String],
    output: StageOutput,
    tokens: &[u32],
    request: &Request,
    lane: &Lane,
) -> Option<StageDownload> {
    let other = lane.decoder.other_slabs();
    let wanted = StageRequest {
        stage_of: request.id,
        weights: request.digests.weights.clone(),
        layouts: std::iter::once(&lane.kv).chain(&other).map(layout).collect(),
        salt: request.cache_salt,
        output,
        tokens: tokens.to_vec(),
    };
    let download = StageDownload::connect(sockets, wanted);
    download.inspect_err(|error| tracing::warn!(%error, "a stage cannot be asked")).ok()
}

/// A stage's first payload.
pub(super) fn layers_payload(layers: Range<usize>) -> Vec<u8> {
    let bounds = [layers.start, layers.end].map(|layer| (layer as u32).to_le_bytes());
    bounds.concat()
}

/// Whether the stages' layers follow each other from the first. Ranges of equal size could be swapped unnoticed otherwise.
fn are_consecutive(joined: &[u8]) -> bool {
    let (ranges, rest) = joined.as_chunks::<LAYERS_BYTES>();
    let mut next: &[u8] = &[0; LAYERS_BYTES / 2];
    rest.is_empty()
        && ranges.iter().all(|range| {
            let (first, end) = range.split_at(LAYERS_BYTES / 2);
            std::mem::replace(&mut next, end) == first
        })
}
