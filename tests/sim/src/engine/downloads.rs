//! KV on its way into an engine, as `node/engine/src/worker/transfers/restore.rs`: from its disk, then from another
//! node, then from stages. The world says how much arrives.

use std::time::Duration;

use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::{CacheScope, ModelName, NodeId, Request};
use pomona_sched::{
    BLOCK_TOKENS, CopyPlan, FetchProgress, MIN_FETCHED_TOKENS, RowCost, SequenceId, restore_target,
};
use serde::{Deserialize, Serialize};

use super::{Engine, Requester};
use crate::models::{row_cost, shape};

/// Tokens between two tails of stages.
const STAGE_TAIL_TOKENS: usize = 8192;
/// Microseconds without a byte after which stages, or the source of a copy, count as lost.
const MAX_SILENCE_US: u64 = 60_000_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    Disk,
    Peer(NodeId),
    /// Those that the request names.
    Stages,
}

/// Prompt tokens that rows were filled with, by source.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restored {
    pub from_disk: u64,
    pub from_peers: u64,
    pub from_stages: u64,
}

/// What a source has done since the last time.
#[derive(Debug, Clone, Copy)]
pub enum Supply {
    Lost,
    /// The link had room for so many bytes, and the source has so many tokens.
    Open {
        bytes: u64,
        ready: u32,
    },
}

pub struct Download {
    pub request: Request,
    pub source: Source,
    /// The wanted prefix.
    pub tokens: Vec<u32>,
    /// Positions from which a row can be continued, ascending: the wanted ones, then the offered ones.
    pub ends: Vec<u32>,
    pub is_offered: bool,
    pub(super) from: u32,
    pub(super) cost: RowCost,
    /// When it began, and when its last byte came.
    pub(super) began: u64,
    pub(super) heard: u64,
    pub(super) received: u64,
    /// The last time at which no KV had arrived.
    pub(super) empty_until: u64,
    /// For a standby copy: its sender, and what it writes.
    pub(super) copy: Option<((Requester, u64), CopyPlan)>,
}

impl Download {
    /// Bytes on the link until the row can be continued from `end`.
    fn bytes_to(&self, end: u32) -> u64 {
        let tails = self.ends.iter().filter(|at| **at <= end);
        let tails: u64 = tails.map(|at| self.cost.checkpoint(*at)).sum();
        if self.source != Source::Stages {
            let start = self.from / BLOCK_TOKENS * BLOCK_TOKENS;
            return u64::from(end.saturating_sub(start)) * self.cost.token + tails;
        }
        // Stages start at the first token, and the decoder's own share of the KV stays on its machine.
        let stages = self.request.hints.stages.len() as u64;
        let activations = shape(&self.request.model).map_or(0, |shape| shape.activation_bytes);
        let kv = u64::from(end) * self.cost.token + tails;
        (stages - 1) * (kv / stages + u64::from(end) * activations)
    }

    /// The ends that have arrived; without states or windows, also the last whole block.
    pub(super) fn reached(&self) -> Vec<u32> {
        let has_arrived = |end: &u32| self.bytes_to(*end) <= self.received;
        let mut ends: Vec<u32> = self.ends.iter().copied().filter(has_arrived).collect();
        if !self.cost.has_checkpoints() && ends.len() < self.ends.len() {
            let blocks = (0..self.end()).step_by(BLOCK_TOKENS as usize);
            ends.extend(blocks.take_while(has_arrived).last());
        }
        ends
    }

    fn end(&self) -> u32 {
        self.ends.last().copied().unwrap_or(0)
    }

    /// Microseconds since it began, by its engine's clock.
    pub fn age(&self, engine: &Engine) -> u64 {
        engine.now - self.began
    }
}

impl Engine {
    pub fn downloads(&self) -> impl Iterator<Item = (SequenceId, &Download)> {
        self.downloads.iter().map(|(id, download)| (*id, download))
    }

    /// The longest prefix of these tokens that it can send, from memory or disk.
    pub fn offerable(&self, model: &ModelName, scope: CacheScope, tokens: &[u32]) -> u32 {
        let needs_tail = self.models.get(model).is_none_or(|record| row_cost(record).has_checkpoints());
        let stored = self.disk.as_ref().map(|disk| disk.find(model, tokens));
        let on_disk = stored.map_or(0, |stored| stored.prefix().restorable(needs_tail));
        self.scheduler.exportable(model, scope, tokens).max(on_disk)
    }

    /// Takes a peer's offer: its longest prefix for each wanted end.
    pub fn take_offer(&mut self, id: SequenceId, mut ends: Vec<u32>) {
        let Some(download) = self.downloads.get_mut(&id) else {
            return;
        };
        ends.retain(|end| restore_target(true, download.from, 0, Some(*end)).is_some());
        ends.dedup();
        (download.ends, download.is_offered) = (ends, true);
    }

    /// Advances a download, and ends it when it is complete or not worth the wait.
    pub fn supply(&mut self, id: SequenceId, supply: Supply) {
        let Some(mut download) = self.downloads.remove(&id) else {
            return;
        };
        if let Supply::Open { bytes, ready } = supply {
            let most = download.bytes_to(ready.min(download.end()));
            let received = (download.received + bytes).min(most);
            if received > download.received {
                self.copies.add(received - download.received);
                (download.received, download.heard) = (received, self.now);
            } else if received == 0 {
                download.empty_until = self.now;
            }
            let is_complete =
                download.ends.is_empty() || download.received >= download.bytes_to(download.end());
            if !is_complete && self.keeps_waiting(&download) {
                self.downloads.insert(id, download);
                return;
            }
        }
        match download.copy.take() {
            Some((asked, plan)) => self.end_copy(asked, &plan, &download),
            None => self.end_restore(id, &download),
        }
        self.reschedule();
    }

    fn keeps_waiting(&self, download: &Download) -> bool {
        let silence = self.now - download.heard;
        if !matches!(download.source, Source::Peer(_)) || download.copy.is_some() {
            return silence < MAX_SILENCE_US;
        }
        let model = &download.request.model;
        let reached = download.reached().into_iter().fold(download.from, u32::max);
        let layers = shape(model).map_or(1, |shape| shape.layers as usize);
        let is_fetch = |one: &&Download| matches!(one.source, Source::Peer(_)) && one.copy.is_none();
        let progress = FetchProgress {
            offered: download.is_offered.then(|| download.bytes_to(download.end())),
            received: download.received,
            elapsed: Duration::from_micros(self.now - download.empty_until),
            silence: Duration::from_micros(silence),
            prefill: self.scheduler.prefill_time(model, reached..download.end(), layers),
            fetches: 1 + self.downloads.values().filter(is_fetch).count() as u32,
        };
        progress.should_continue()
    }

    fn end_restore(&mut self, id: SequenceId, download: &Download) {
        let Some(sequence) = self.sequences.get_mut(&id).filter(|_| self.scheduler.is_restoring(id)) else {
            return;
        };
        let mut reached = download.from;
        for end in download.reached() {
            if end > reached {
                if download.cost.has_checkpoints() {
                    self.scheduler.begin_tail(id);
                }
                self.scheduler.advance_restore(id, end);
                reached = end;
            }
        }
        let gained = u64::from(reached - download.from);
        match download.source {
            Source::Disk => self.restored.from_disk += gained,
            Source::Peer(_) => self.restored.from_peers += gained,
            Source::Stages => self.restored.from_stages += gained,
        }
        // Stages have computed their tokens.
        if download.source != Source::Stages && sequence.began.is_none() {
            sequence.cached = Some(reached.min(sequence.request.prompt.len() as u32));
        }
        self.restore(id, reached, Some(download.source));
    }

    /// Begins to fill a row that has `cached` tokens from the next useful source `after` this one, or lets it prefill.
    pub(super) fn restore(&mut self, id: SequenceId, cached: u32, after: Option<Source>) {
        self.downloads.remove(&id);
        let Some(download) = self.next_download(id, cached, after) else {
            self.scheduler.end_restore(id);
            return;
        };
        let Some(sequence) = self.sequences.get_mut(&id) else {
            return;
        };
        // Each of the other nodes is asked once.
        match download.source {
            Source::Disk => {
                if let Some(disk) = &mut self.disk {
                    disk.touch(&download.request.model, &download.tokens);
                }
            }
            Source::Peer(_) => sequence.request.hints.kv_source = None,
            Source::Stages => {
                sequence.request.hints.stages_below = 0;
                self.unsent.push((sequence.asked, GenerationEvent::AwaitsStages));
            }
        }
        self.scheduler.begin_restore(id);
        self.downloads.insert(id, download);
    }

    fn next_download(&self, id: SequenceId, cached: u32, after: Option<Source>) -> Option<Download> {
        let request = &self.sequences.get(&id)?.request;
        let tokens = self.scheduler.restorable(id)?;
        let (len, hints) = (tokens.len() as u32, &request.hints);
        let cost = row_cost(self.models.get(&request.model)?);
        let disk = self.disk.as_ref().filter(|_| after.is_none() && len >= BLOCK_TOKENS);
        let on_disk = disk.and_then(|disk| {
            let stored = disk.find(&request.model, tokens);
            let tail = stored.tails.last().copied();
            restore_target(cost.has_checkpoints(), cached, stored.in_blocks, tail)
        });
        let peer = hints.kv_source.filter(|_| len >= cached + MIN_FETCHED_TOKENS);
        let mut ends = self.scheduler.boundary_cuts(id);
        ends.push(len);
        let source = match (on_disk, peer) {
            (Some(end), _) => {
                ends = vec![end];
                Source::Disk
            }
            (None, Some(node)) => Source::Peer(node),
            (None, None) if cached < hints.stages_below => {
                ends.extend((0..len).step_by(STAGE_TAIL_TOKENS));
                Source::Stages
            }
            (None, None) => return None,
        };
        ends.retain(|end| (cached + 1..=len).contains(end));
        ends.sort_unstable();
        ends.dedup();
        Some(Download {
            request: request.clone(),
            source,
            tokens: tokens.to_vec(),
            ends,
            is_offered: !matches!(source, Source::Peer(_)),
            from: cached,
            cost,
            began: self.now,
            heard: self.now,
            received: 0,
            empty_until: self.now,
            copy: None,
        })
    }
}
