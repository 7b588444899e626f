//! The streams of one stage: activations in, activations out, and its layers' KV to the target.
//!
//! States and windows cannot be cut back, so the stage stops at each tail until that is copied from its row. It computes
//! nothing before the target has named the tails.

use std::collections::VecDeque;
use std::time::Duration;

use mlx_rs::error::Exception;
use pomona_common::limits::KV_UPLOAD_QUEUE_BYTES;
use pomona_sched::{KvSlot, KvSource, MAX_STAGE_CHUNK};
use pomona_store::blocks::Pending;
use pomona_store::transfer::{StageDownload, StageOutput, Upload};

use crate::kv::{Export, Extent, KvSlabs};
use crate::worker::stage::StageWork;
use crate::worker::transfers::blocks::extents;
use crate::worker::transfers::join::layers_payload;
use crate::worker::transfers::pace::BATCH_BYTES;

/// Tokens of activations that wait to be sent, and that wait to be computed: 20 MiB of a 27B model.
const MAX_WAITING_TOKENS: u32 = 4 * MAX_STAGE_CHUNK;
/// Time after which a caller that has not come, or does not poll, is given up.
const MAX_SILENCE: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StageFailure {
    NotAsked,
    OtherLayout,
    /// A caller wants other layers or tokens, or the same as an earlier one.
    OtherOutput,
    UpstreamLost,
    DownstreamLost,
    TargetLost,
    Export,
}

#[derive(Debug)]
pub(super) struct Streams {
    upstream: Option<StageDownload>,
    /// Read of the next activations.
    input: Option<Pending>,
    downstream: Option<Upload>,
    /// Tokens whose activations are queued for it.
    sent: u32,
    target: Option<Target>,
    began: Duration,
    failure: Option<StageFailure>,
}

/// The engine that joins the stages' blocks.
#[derive(Debug)]
struct Target {
    upload: Upload,
    /// Length of the prefix that it wants.
    end: u32,
    /// Blocks that are not queued yet.
    extents: VecDeque<Extent>,
    /// Copy of the first of them.
    export: Option<Export>,
}

impl Streams {
    pub(super) fn new(upstream: Option<StageDownload>, now: Duration) -> Self {
        Self { upstream, input: None, downstream: None, sent: 0, target: None, began: now, failure: None }
    }

    /// Makes the next poll fail.
    pub(super) fn fail(&mut self, failure: StageFailure) {
        self.failure = Some(failure);
    }

    pub(super) fn attach(&mut self, upload: Upload, output: StageOutput, work: &StageWork) {
        match output {
            StageOutput::Activations { layer }
                if self.downstream.is_none() && !work.is_last() && layer as usize == work.layers().end =>
            {
                self.downstream = Some(upload);
            }
            StageOutput::Kv { cached, ends, needs_tail }
                if self.target.is_none() && ends.iter().all(|end| *end <= work.tokens()) =>
            {
                upload.send(layers_payload(work.layers()), true);
                self.target = Some(Target {
                    upload,
                    end: ends.last().copied().unwrap_or(0),
                    extents: extents(cached, &ends, needs_tail),
                    export: None,
                });
            }
            StageOutput::Activations { .. } | StageOutput::Kv { .. } => self.fail(StageFailure::OtherOutput),
        }
    }

    /// Moves activations. Returns the position up to which the stage may compute; `None` when all is sent.
    pub(super) fn poll(
        &mut self,
        work: &mut StageWork,
        computed: u32,
        now: Duration,
    ) -> Result<Option<u32>, StageFailure> {
        self.failure.map_or(Ok(()), Err)?;
        let lacks_caller = self.target.is_none() || (self.downstream.is_none() && !work.is_last());
        if lacks_caller && now >= self.began + MAX_SILENCE {
            return Err(StageFailure::NotAsked);
        }
        let Some(target) = &self.target else {
            return Ok(Some(0));
        };
        let has_sent_kv = is_flushed(&target.upload, target.extents.is_empty(), StageFailure::TargetLost)?;
        let next_tail = target.extents.iter().find(|extent| extent.is_tail);
        let (end, stop) = (target.end, next_tail.map_or(target.end, |tail| tail.end));
        self.receive(work, computed, end)?;
        let (has_sent_output, room) = if work.is_last() {
            (true, end)
        } else {
            (self.send(work, end)?, self.sent + MAX_WAITING_TOKENS)
        };
        let is_done = has_sent_kv && has_sent_output;
        Ok((!is_done).then_some(stop.min(work.arrived()).min(room)))
    }

    /// Takes the activations that have arrived, and asks for more while there is room.
    fn receive(&mut self, work: &mut StageWork, computed: u32, end: u32) -> Result<(), StageFailure> {
        if let Some(read) = self.input.as_ref().and_then(|read| read.wait(Duration::ZERO)) {
            self.input = None;
            work.push_input(&read.map_err(|_| StageFailure::UpstreamLost)?);
        }
        if work.arrived() >= end {
            self.upstream = None;
        } else if self.input.is_none() && work.arrived() < computed + MAX_WAITING_TOKENS {
            let upstream = self.upstream.as_ref().ok_or(StageFailure::UpstreamLost)?;
            let limit = MAX_WAITING_TOKENS as usize * work.activation_bytes();
            self.input = Some(upstream.read(limit, Box::new(|piece| !piece.is_empty())));
        }
        Ok(())
    }

    /// Queues the new activations as one piece, once the last one is written. Returns whether all up to `end` are.
    fn send(&mut self, work: &mut StageWork, end: u32) -> Result<bool, StageFailure> {
        let Some(downstream) = &self.downstream else {
            return Ok(false);
        };
        let piece = (downstream.queued_bytes() == 0).then(|| work.take_output());
        if let Some(piece) = piece.filter(|piece| !piece.is_empty()) {
            self.sent += (piece.len() / work.activation_bytes()) as u32;
            downstream.send(piece, true);
        }
        is_flushed(downstream, self.sent >= end, StageFailure::DownstreamLost)
    }

    pub(super) fn has_due_block(&self, computed: u32) -> bool {
        let target = self.target.as_ref();
        target.is_some_and(|target| target.due_block(computed).is_some())
    }

    /// Copies a batch of the due blocks from the stage's row.
    pub(super) fn export(&mut self, kv: &KvSlabs, slot: KvSlot, computed: u32) -> Result<(), Exception> {
        let source = KvSource { slot, checkpoint: None };
        let mut copied = 0;
        while copied < BATCH_BYTES
            && let Some(target) = &mut self.target
            && let Some(extent) = target.due_block(computed)
        {
            let mut export = target.export.take().unwrap_or_else(|| {
                let mut export = Export::new(0);
                export.payload = target.upload.buffer();
                export.payload.reserve(kv.payload_bytes(extent));
                export
            });
            let before = export.payload.len();
            let is_complete = kv.export(extent, source, &mut export)?;
            copied += export.payload.len() - before;
            if is_complete {
                target.upload.send(export.payload, true);
                target.extents.pop_front();
            } else {
                target.export = Some(export);
            }
        }
        Ok(())
    }
}

impl Target {
    /// The next block, if it is computed and the queue has room. Others wait in the row.
    fn due_block(&self, computed: u32) -> Option<Extent> {
        let has_room = self.upload.queued_bytes() < KV_UPLOAD_QUEUE_BYTES;
        let next = self.extents.front().copied();
        next.filter(|extent| has_room && extent.end <= computed)
    }
}

/// Whether a caller has got its last payload. It fails with `lost` if the caller has left before.
fn is_flushed(upload: &Upload, is_all_queued: bool, lost: StageFailure) -> Result<bool, StageFailure> {
    // Read first: a caller leaves right after its last payload.
    let has_left = upload.has_failed() || upload.silence() >= MAX_SILENCE;
    let is_flushed = is_all_queued && upload.queued_bytes() == 0;
    if has_left && !is_flushed { Err(lost) } else { Ok(is_flushed) }
}
