//! The source's side of a transfer: sends another engine a prefix from running rows, cached rows or the disk.

use std::collections::VecDeque;
use std::time::Duration;

use mlx_rs::error::Exception;
use pomona_common::ModelName;
use pomona_common::limits::{KV_TRANSFERS, KV_UPLOAD_QUEUE_BYTES};
use pomona_sched::{KvSource, restore_target};
use pomona_store::blocks::BlockId;
use pomona_store::transfer::{Offer, Request, Upload};

use super::pace::BATCH_BYTES;
use super::{BlockPath, POLL_INTERVAL, extents, layout};
use crate::kv::{Export, Extent};
use crate::worker::{Disconnected, Worker};

/// Time after which a target that neither asks nor reads is given up.
const MAX_SILENCE: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct Serve {
    upload: Upload,
    /// Model, weights and salt that the node has authorised.
    model: ModelName,
    weights: String,
    salt: u64,
    /// The target's tokens; `None` before its request.
    tokens: Option<Vec<u32>>,
    /// Whether the model's rows have the weights and layout that the target asked for.
    uses_rows: bool,
    /// Blocks that are not queued yet, with their names on disk.
    blocks: VecDeque<(Extent, Option<BlockId>)>,
    /// Copy of the first of them.
    export: Option<Export>,
}

impl Serve {
    /// Whether steps are worth interrupting: the queue takes a whole batch.
    fn has_room(&self) -> bool {
        self.upload.queued_bytes() + BATCH_BYTES <= KV_UPLOAD_QUEUE_BYTES
    }

    /// Whether the request is answered, and all that was queued is written.
    pub(super) fn is_flushed(&self) -> bool {
        self.tokens.is_some() && self.upload.queued_bytes() == 0
    }

    /// Stops using the rows of a model that is unloaded: other weights may get its name.
    pub(super) fn forget_rows(&mut self, model: &ModelName) {
        self.uses_rows &= self.model != *model;
    }
}

impl Worker {
    pub(in crate::worker) fn begin_serve(
        &mut self,
        socket: &str,
        model: ModelName,
        weights: String,
        salt: u64,
    ) {
        match Upload::connect(socket) {
            Ok(upload) if self.disk.serves.len() < KV_TRANSFERS => self.disk.serves.push_back(Serve {
                upload,
                model,
                weights,
                salt,
                tokens: None,
                uses_rows: false,
                blocks: VecDeque::new(),
                export: None,
            }),
            Ok(_) => tracing::warn!("KV is not served: too many transfers are running"),
            Err(error) => tracing::warn!(%error, "KV cannot be served"),
        }
    }

    /// Copies a batch for one target; they take turns. Returns the time until there is more to do.
    pub(super) fn serve_part(&mut self, has_steps: bool) -> Result<Duration, Disconnected> {
        if self.disk.serves.is_empty() {
            return Ok(Duration::MAX);
        }
        let mut serves = std::mem::take(&mut self.disk.serves);
        serves.retain_mut(|serve| self.poll_serve(serve));
        let is_ready = |serve: &Serve| serve.has_room() && self.next_source(serve).is_some();
        let ready = self
            .may_export(has_steps)
            .then(|| serves.iter().position(is_ready));
        let ready = ready.flatten().and_then(|index| serves.remove(index));
        self.disk.serves = serves;
        let Some(mut serve) = ready else {
            return Ok(POLL_INTERVAL);
        };
        let began = self.settle_rows()?;
        match self.copy_batch(&mut serve) {
            Ok(bytes) => {
                self.pause_exports((self.now() - began) * self.backend.kv_send_cost, bytes);
                self.disk.serves.push_back(serve);
            }
            Err(error) => tracing::warn!(error = %error.what(), "KV could not be copied for another node"),
        }
        Ok(Duration::ZERO)
    }

    /// Does what needs no device: answers the request, and queues blocks from disk. Returns whether the transfer goes on.
    fn poll_serve(&self, serve: &mut Serve) -> bool {
        if let Some(request) = serve.upload.take_request() {
            self.answer_request(serve, request);
        }
        while serve.has_room()
            && self.next_source(serve).is_none()
            && let Some((_, id)) = serve.blocks.pop_front()
        {
            // The rest of a block whose row was evicted halfway cannot come from disk.
            match (&self.disk.store, id.filter(|_| serve.export.is_none())) {
                (Some(store), Some(id)) => serve.upload.send_stored(store.read(id)),
                _ => serve.blocks.clear(),
            }
        }
        let is_done = serve.blocks.is_empty() && serve.is_flushed();
        !is_done && !serve.upload.has_failed() && serve.upload.silence() < MAX_SILENCE
    }

    /// Offers the longest prefix in memory or on disk, and before it the checkpoints that the target wants.
    fn answer_request(&self, serve: &mut Serve, request: Request) {
        let Request {
            cached, needs_tail, ..
        } = request;
        let is_authorised = request.weights == serve.weights && request.salt == serve.salt;
        // The layout is part of the names, so the disk needs no loaded model.
        let path_of = |layout: &str| {
            let chain =
                is_authorised.then(|| self.chain(&serve.model, &serve.weights, layout, serve.salt))??;
            Some(BlockPath::new(chain, &request.tokens))
        };
        let stored_end = |path: Option<&BlockPath<'_>>, limit: u32| {
            path?.stored_end(self.disk.store.as_ref()?, cached..limit, needs_tail)
        };
        let own = self.lanes.get(&serve.model).map(|lane| layout(&lane.kv));
        let other = request.other_layout.as_ref().filter(|other| match &own {
            Some(own) => own == *other,
            None => {
                let on_disk = |layout| stored_end(path_of(layout).as_ref(), request.tokens.len() as u32);
                on_disk(other) > on_disk(&request.layout)
            }
        });
        let chosen = other.unwrap_or(&request.layout);
        serve.uses_rows = is_authorised
            && self.disk.weights.get(&serve.model) == Some(&serve.weights)
            && own.as_ref() == Some(chosen);
        let path = path_of(chosen);
        let longest = |limit: u32| {
            let tokens = request.tokens.get(..limit as usize)?;
            let in_rows = serve
                .uses_rows
                .then(|| self.scheduler.exportable(&serve.model, serve.salt, tokens));
            restore_target(true, cached, 0, in_rows).max(stored_end(path.as_ref(), limit))
        };
        let mut ends = request.checkpoints.clone();
        ends.retain(|at| longest(*at) == Some(*at));
        ends.extend(longest(request.tokens.len() as u32));
        ends.sort_unstable();
        ends.dedup();
        if ends.is_empty() {
            let uses_rows = serve.uses_rows;
            tracing::info!(
                is_authorised,
                uses_rows,
                "another node asked for KV that is not here"
            );
        }
        let named = |extent| (extent, path.as_ref().map(|path| path.id(extent)));
        serve.blocks = extents(cached, &ends, needs_tail)
            .into_iter()
            .map(named)
            .collect();
        serve.upload.send_offer(Offer {
            ends,
            has_other_layout: other.is_some(),
        });
        serve.tokens = Some(request.tokens);
    }

    /// The next block, if memory has it.
    fn next_source(&self, serve: &Serve) -> Option<(Extent, KvSource)> {
        let (extent, _) = *serve.blocks.front().filter(|_| serve.uses_rows)?;
        let tokens = &serve.tokens.as_ref()?[..extent.end as usize];
        let source = self
            .scheduler
            .kv_source(&serve.model, serve.salt, tokens, extent.is_tail)?;
        Some((extent, source))
    }

    /// Queues pieces of the next blocks from memory. Returns their bytes.
    fn copy_batch(&self, serve: &mut Serve) -> Result<usize, Exception> {
        let mut copied = 0;
        while copied < BATCH_BYTES
            && serve.upload.queued_bytes() < KV_UPLOAD_QUEUE_BYTES
            && let Some((extent, source)) = self.next_source(serve)
            && let Some(lane) = self.lanes.get(&serve.model)
        {
            let mut export = serve.export.take().unwrap_or_else(|| Export::new(0));
            export.payload = serve.upload.buffer();
            let is_last = lane.kv.export(extent, source, &mut export)?;
            copied += export.payload.len();
            serve.upload.send(std::mem::take(&mut export.payload), is_last);
            if is_last {
                serve.blocks.pop_front();
            } else {
                serve.export = Some(export);
            }
        }
        Ok(copied)
    }
}
