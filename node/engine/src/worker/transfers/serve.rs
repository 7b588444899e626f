//! The source's side of a transfer: sends another engine a prefix from running rows, cached rows or the disk.

use std::collections::VecDeque;
use std::time::Duration;

use mlx_rs::error::Exception;
use pomona_common::limits::{KV_TRANSFERS, KV_UPLOAD_QUEUE_BYTES};
use pomona_common::{CacheScope, ModelName};
use pomona_sched::{KvSource, Scheduler, restore_target};
use pomona_store::blocks::BlockId;
use pomona_store::transfer::StageRequest;
use pomona_store::transfer::{Offer, Request, Upload};

use super::blocks::{BlockPath, extents, layout};
use super::pace::BATCH_BYTES;
use super::parts::Parts;
use super::stages::Caller;
use crate::kv::{Export, Extent};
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
    /// The scope that the target has named.
    scope: CacheScope,
    held: Option<HeldRequest>,
    /// The target's tokens; `None` before the offer.
    tokens: Option<Vec<u32>>,
    /// Whether the model's rows have the weights and layout that the target asked for.
    uses_rows: bool,
    /// Blocks that are not queued yet, with their names on disk.
    blocks: VecDeque<(Extent, Option<BlockId>)>,
    /// Copy of the first of them.
    export: Option<Export>,
}

/// The target's request, until a canary has followed the model's steps before it.
#[derive(Debug)]
struct HeldRequest {
    request: Request,
    steps: u64,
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
                scope: CacheScope::default(),
                held: None,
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
    pub(crate) fn poll(&mut self, parts: Parts<'_>, scheduler: &Scheduler) {
        self.0.retain_mut(|serve| serve.poll(parts, scheduler));
    }

    /// A model whose canary a request waits for.
    pub(crate) fn unverified(&self, models: &Models) -> Option<ModelName> {
        self.0.iter().find_map(|serve| models.unverified(&serve.model, serve.held.as_ref()?.steps))
    }

    /// Takes out the transfers whose targets have asked for a stage. Those that are not authorised end.
    pub(crate) fn take_stage_callers(&mut self, now: Duration) -> Vec<Caller> {
        let mut callers = Vec::new();
        for serve in std::mem::take(&mut self.0) {
            match serve.upload.take_stage_request() {
                Some(request) if serve.admits_stage(&request) => {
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
    /// A permit has the request's salt. A rented target's has the number of its scope, so that it cannot name another
    /// machine.
    fn is_authorised(&self, request: &Request) -> bool {
        request.weights == self.weights && [request.salt, request.scope().number()].contains(&self.salt)
    }

    /// A stage without a key is found by its request's id, which stands for the machine too.
    fn admits_stage(&self, request: &StageRequest) -> bool {
        request.weights == self.weights && [self.salt, 0].contains(&request.salt)
    }

    /// Whether steps are worth interrupting: the queue takes a whole batch.
    fn has_room(&self) -> bool {
        self.upload.queued_bytes() + BATCH_BYTES <= KV_UPLOAD_QUEUE_BYTES
    }

    /// Whether the request is answered, and all that was queued is written.
    fn is_flushed(&self) -> bool {
        self.tokens.is_some() && self.upload.queued_bytes() == 0
    }

    /// Does what needs no device: answers the request, and queues blocks from disk. Returns whether the transfer goes on.
    fn poll(&mut self, parts: Parts<'_>, scheduler: &Scheduler) -> bool {
        if let Some(request) = self.upload.take_request() {
            self.held = Some(HeldRequest { request, steps: parts.models.steps(&self.model) });
        }
        if let Some(held) = self.held.take_if(|held| parts.models.has_verified(&self.model, held.steps)) {
            self.answer_request(held.request, parts, scheduler);
        }
        while self.has_room()
            && self.next_source(scheduler).is_none()
            && let Some((_, id)) = self.blocks.pop_front()
        {
            // The rest of a block whose row was evicted halfway cannot come from disk.
            match (parts.disk.store(), id.filter(|_| self.export.is_none())) {
                (Some(store), Some(id)) => self.upload.send_stored(store.read(id)),
                _ => self.blocks.clear(),
            }
        }
        let is_done = self.blocks.is_empty() && self.is_flushed();
        !is_done && !self.upload.has_failed() && self.upload.silence() < MAX_SILENCE
    }

    /// Offers the longest prefix in memory or on disk, and before it the checkpoints that the target wants.
    fn answer_request(&mut self, request: Request, parts: Parts<'_>, scheduler: &Scheduler) {
        let is_authorised = self.is_authorised(&request);
        self.scope = request.scope();
        let own_layout = parts.models.lane(&self.model).map(|lane| layout(&lane.kv));
        let other_layout = self.better_layout(&request, own_layout.as_deref(), parts);
        let chosen = other_layout.unwrap_or(&request.layout);
        self.uses_rows = is_authorised
            && parts.disk.weights(&self.model) == Some(self.weights.as_str())
            && own_layout.as_deref() == Some(chosen);
        let path = self.disk_path(&request, chosen, parts);
        let ends = self.offered_ends(&request, path.as_ref(), parts, scheduler);
        if ends.is_empty() {
            let uses_rows = self.uses_rows;
            tracing::info!(is_authorised, uses_rows, "another node asked for KV that is not here");
        }
        let offered = extents(request.cached, &ends, request.needs_tail).into_iter();
        self.blocks = offered.map(|extent| (extent, path.as_ref().map(|path| path.id(extent)))).collect();
        self.upload.send_offer(Offer { ends, has_other_layout: other_layout.is_some() });
        self.tokens = Some(request.tokens);
    }

    /// The request's other layout, if the loaded model has it, or if none is loaded and the disk has more tokens in it.
    fn better_layout<'a>(
        &self,
        request: &'a Request,
        own_layout: Option<&str>,
        parts: Parts<'_>,
    ) -> Option<&'a str> {
        let other = request.other_layout.as_deref()?;
        let is_better = match own_layout {
            Some(own) => own == other,
            None => {
                self.end_on_disk(request, other, parts) > self.end_on_disk(request, &request.layout, parts)
            }
        };
        is_better.then_some(other)
    }

    /// Names the blocks of a request on disk; `None` if it may not read them. The layout is part of the names, so the
    /// disk needs no loaded model.
    fn disk_path<'a>(&self, request: &'a Request, layout: &str, parts: Parts<'_>) -> Option<BlockPath<'a>> {
        if !self.is_authorised(request) {
            return None;
        }
        let chain = parts.chain(&self.model, &self.weights, layout, request.scope())?;
        Some(BlockPath::new(chain, &request.tokens))
    }

    /// The position up to which the disk serves a request in this layout.
    fn end_on_disk(&self, request: &Request, layout: &str, parts: Parts<'_>) -> Option<u32> {
        let lacking = request.cached..request.tokens.len() as u32;
        self.disk_path(request, layout, parts)?.stored_end(parts.disk.store()?, lacking, request.needs_tail)
    }

    /// The wanted checkpoints that are here exactly, and the end of the longest prefix, in ascending order.
    fn offered_ends(
        &self,
        request: &Request,
        path: Option<&BlockPath<'_>>,
        parts: Parts<'_>,
        scheduler: &Scheduler,
    ) -> Vec<u32> {
        let mut ends = request.checkpoints.clone();
        ends.retain(|at| self.longest_prefix(request, *at, path, parts, scheduler) == Some(*at));
        ends.extend(self.longest_prefix(request, request.tokens.len() as u32, path, parts, scheduler));
        ends.sort_unstable();
        ends.dedup();
        ends
    }

    /// The end of the longest prefix of at most `limit` tokens that rows or the disk have.
    fn longest_prefix(
        &self,
        request: &Request,
        limit: u32,
        path: Option<&BlockPath<'_>>,
        parts: Parts<'_>,
        scheduler: &Scheduler,
    ) -> Option<u32> {
        let tokens = request.tokens.get(..limit as usize)?;
        let in_rows = self.uses_rows.then(|| scheduler.exportable(&self.model, self.scope, tokens));
        let on_disk = match (path, parts.disk.store()) {
            (Some(path), Some(store)) => path.stored_end(store, request.cached..limit, request.needs_tail),
            _ => None,
        };
        restore_target(true, request.cached, 0, in_rows).max(on_disk)
    }

    /// The next block, if memory has it.
    fn next_source(&self, scheduler: &Scheduler) -> Option<(Extent, KvSource)> {
        let (extent, _) = *self.blocks.front().filter(|_| self.uses_rows)?;
        let tokens = &self.tokens.as_ref()?[..extent.end as usize];
        let source = scheduler.kv_source(&self.model, self.scope, tokens, extent.is_tail)?;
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
