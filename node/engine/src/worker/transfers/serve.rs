//! The source's side of a transfer: sends another engine a prefix from running rows, cached rows or the disk.

use std::collections::VecDeque;
use std::time::Duration;

use mlx_rs::error::Exception;
use pomona_common::ModelName;
use pomona_common::limits::{KV_TRANSFERS, KV_UPLOAD_QUEUE_BYTES};
use pomona_sched::{KvSource, Scheduler, restore_target};
use pomona_store::blocks::BlockId;
use pomona_store::transfer::{Offer, Request, Upload};

use super::blocks::{BlockPath, extents, layout};
use super::disk::DiskCache;
use super::pace::BATCH_BYTES;
use super::stages::Caller;
use crate::kv::{Export, Extent};
use crate::tuning::tuner::Tuner;
use crate::worker::models::Models;

/// Time after which a target that neither asks nor reads is given up.
const MAX_SILENCE: Duration = Duration::from_secs(30);

/// The running transfers, which take turns.
#[derive(Debug, Default)]
pub(crate) struct Serves(VecDeque<Serve>);

#[derive(Debug)]
pub(crate) struct Serve {
    upload: Upload,
    /// Model, weights and salt that the node has authorised.
    model: ModelName,
    weights: String,
    salt: u64,
    /// The target's request, until a canary has followed the model's steps before it.
    request: Option<(Request, u64)>,
    /// The target's tokens; `None` before the offer.
    tokens: Option<Vec<u32>>,
    /// Whether the model's rows have the weights and layout that the target asked for.
    uses_rows: bool,
    /// Blocks that are not queued yet, with their names on disk.
    blocks: VecDeque<(Extent, Option<BlockId>)>,
    /// Copy of the first of them.
    export: Option<Export>,
}

impl Serves {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn begin(&mut self, socket: &str, model: ModelName, weights: String, salt: u64) {
        match Upload::connect(socket) {
            Ok(upload) if self.0.len() < KV_TRANSFERS => self.0.push_back(Serve {
                upload,
                model,
                weights,
                salt,
                request: None,
                tokens: None,
                uses_rows: false,
                blocks: VecDeque::new(),
                export: None,
            }),
            Ok(_) => tracing::warn!("KV is not served: too many transfers are running"),
            Err(error) => tracing::warn!(%error, "KV cannot be served"),
        }
    }

    /// Advances all transfers as far as that needs no device, and drops those that have ended.
    pub(crate) fn poll(&mut self, disk: &DiskCache, models: &Models, tuner: &Tuner, scheduler: &Scheduler) {
        self.0.retain_mut(|serve| serve.poll(disk, models, tuner, scheduler));
    }

    /// A model whose canary a request waits for.
    pub(crate) fn unverified(&self, models: &Models) -> Option<ModelName> {
        self.0.iter().find_map(|serve| {
            let (_, steps) = serve.request.as_ref()?;
            (!models.has_verified(&serve.model, *steps)).then(|| serve.model.clone())
        })
    }

    /// Takes out the transfers whose targets have asked for a stage. Those that are not authorised end.
    pub(crate) fn take_stage_callers(&mut self, now: Duration) -> Vec<Caller> {
        let mut callers = Vec::new();
        for serve in std::mem::take(&mut self.0) {
            match serve.upload.take_stage_request() {
                Some(request) if request.weights == serve.weights && request.salt == serve.salt => {
                    callers.push(Caller { upload: serve.upload, model: serve.model, request, arrived: now });
                }
                Some(_) => tracing::info!("another node asked for a stage that its permit does not cover"),
                None => self.0.push_back(serve),
            }
        }
        callers
    }

    /// Takes out the first transfer that waits for a batch from rows.
    pub(crate) fn take_ready(&mut self, scheduler: &Scheduler) -> Option<Serve> {
        let index =
            self.0.iter().position(|serve| serve.has_room() && serve.next_source(scheduler).is_some())?;
        self.0.remove(index)
    }

    /// Copies that batch while no step is queued, and puts the transfer last. Returns the bytes; `None` if it has failed.
    pub(crate) fn copy_batch(
        &mut self,
        mut serve: Serve,
        models: &Models,
        scheduler: &Scheduler,
    ) -> Option<usize> {
        match serve.copy_batch(models, scheduler) {
            Ok(bytes) => {
                self.0.push_back(serve);
                Some(bytes)
            }
            Err(error) => {
                tracing::warn!(error = %error.what(), "KV could not be copied for another node");
                None
            }
        }
    }

    /// Stops using the rows of a model that is unloaded: other weights may get its name.
    pub(super) fn forget_rows(&mut self, model: &ModelName) {
        for serve in &mut self.0 {
            serve.uses_rows &= serve.model != *model;
        }
    }

    #[cfg(test)]
    pub(super) fn is_any_flushed(&self) -> bool {
        self.0.iter().any(Serve::is_flushed)
    }
}

impl Serve {
    /// Whether steps are worth interrupting: the queue takes a whole batch.
    fn has_room(&self) -> bool {
        self.upload.queued_bytes() + BATCH_BYTES <= KV_UPLOAD_QUEUE_BYTES
    }

    /// Whether the request is answered, and all that was queued is written.
    fn is_flushed(&self) -> bool {
        self.tokens.is_some() && self.upload.queued_bytes() == 0
    }

    /// Does what needs no device: answers the request, and queues blocks from disk. Returns whether the transfer goes on.
    fn poll(&mut self, disk: &DiskCache, models: &Models, tuner: &Tuner, scheduler: &Scheduler) -> bool {
        if let Some(request) = self.upload.take_request() {
            self.request = Some((request, models.steps(&self.model)));
        }
        if let Some((request, _)) =
            self.request.take_if(|(_, steps)| models.has_verified(&self.model, *steps))
        {
            self.answer_request(request, disk, models, tuner, scheduler);
        }
        while self.has_room()
            && self.next_source(scheduler).is_none()
            && let Some((_, id)) = self.blocks.pop_front()
        {
            // The rest of a block whose row was evicted halfway cannot come from disk.
            match (disk.store(), id.filter(|_| self.export.is_none())) {
                (Some(store), Some(id)) => self.upload.send_stored(store.read(id)),
                _ => self.blocks.clear(),
            }
        }
        let is_done = self.blocks.is_empty() && self.is_flushed();
        !is_done && !self.upload.has_failed() && self.upload.silence() < MAX_SILENCE
    }

    /// Offers the longest prefix in memory or on disk, and before it the checkpoints that the target wants.
    fn answer_request(
        &mut self,
        request: Request,
        disk: &DiskCache,
        models: &Models,
        tuner: &Tuner,
        scheduler: &Scheduler,
    ) {
        let Request { cached, needs_tail, .. } = request;
        let is_authorised = request.weights == self.weights && request.salt == self.salt;
        // The layout is part of the names, so the disk needs no loaded model.
        let path_of = |layout: &str| {
            let chain =
                is_authorised.then(|| disk.chain(&self.model, &self.weights, layout, self.salt, tuner))??;
            Some(BlockPath::new(chain, &request.tokens))
        };
        let stored_end = |path: Option<&BlockPath<'_>>, limit: u32| {
            path?.stored_end(disk.store()?, cached..limit, needs_tail)
        };
        let own = models.lane(&self.model).map(|lane| layout(&lane.kv));
        let other = request.other_layout.as_ref().filter(|other| match &own {
            Some(own) => own == *other,
            None => {
                let on_disk = |layout| stored_end(path_of(layout).as_ref(), request.tokens.len() as u32);
                on_disk(other) > on_disk(&request.layout)
            }
        });
        let chosen = other.unwrap_or(&request.layout);
        self.uses_rows = is_authorised
            && disk.weights(&self.model) == Some(self.weights.as_str())
            && own.as_ref() == Some(chosen);
        let path = path_of(chosen);
        let longest = |limit: u32| {
            let tokens = request.tokens.get(..limit as usize)?;
            let in_rows = self.uses_rows.then(|| scheduler.exportable(&self.model, self.salt, tokens));
            restore_target(true, cached, 0, in_rows).max(stored_end(path.as_ref(), limit))
        };
        let mut ends = request.checkpoints.clone();
        ends.retain(|at| longest(*at) == Some(*at));
        ends.extend(longest(request.tokens.len() as u32));
        ends.sort_unstable();
        ends.dedup();
        if ends.is_empty() {
            let uses_rows = self.uses_rows;
            tracing::info!(is_authorised, uses_rows, "another node asked for KV that is not here");
        }
        let named = |extent| (extent, path.as_ref().map(|path| path.id(extent)));
        self.blocks = extents(cached, &ends, needs_tail).into_iter().map(named).collect();
        self.upload.send_offer(Offer { ends, has_other_layout: other.is_some() });
        self.tokens = Some(request.tokens);
    }

    /// The next block, if memory has it.
    fn next_source(&self, scheduler: &Scheduler) -> Option<(Extent, KvSource)> {
        let (extent, _) = *self.blocks.front().filter(|_| self.uses_rows)?;
        let tokens = &self.tokens.as_ref()?[..extent.end as usize];
        let source = scheduler.kv_source(&self.model, self.salt, tokens, extent.is_tail)?;
        Some((extent, source))
    }

    /// Queues pieces of the next blocks from memory. Returns their bytes.
    fn copy_batch(&mut self, models: &Models, scheduler: &Scheduler) -> Result<usize, Exception> {
        let mut copied = 0;
        while copied < BATCH_BYTES
            && self.upload.queued_bytes() < KV_UPLOAD_QUEUE_BYTES
            && let Some((extent, source)) = self.next_source(scheduler)
            && let Some(lane) = models.lane(&self.model)
        {
            let mut export = self.export.take().unwrap_or_else(|| Export::new(0));
            export.payload = self.upload.buffer();
            let is_last = lane.kv.export(extent, source, &mut export)?;
            copied += export.payload.len();
            self.upload.send(std::mem::take(&mut export.payload), is_last);
            if is_last {
                self.blocks.pop_front();
            } else {
                self.export = Some(export);
            }
        }
        Ok(copied)
    }
}
