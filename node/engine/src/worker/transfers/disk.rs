//! The store on disk, and the names under which a model's KV may be in it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pomona_common::machine::report::EngineBuild;
use pomona_common::machine::selftest::FastPath;
use pomona_common::protocol::engine::DiskCacheSettings;
use pomona_common::{CacheScope, ModelName, Request};
use pomona_sched::Scheduler;
use pomona_store::blocks::{BlockStore, Chain};

use crate::runtime::backend::Backend;

#[derive(Debug)]
pub(crate) struct DiskCache {
    store: Option<BlockStore>,
    /// The salts that may use the disk.
    scopes: BTreeSet<u64>,
    /// Digest of each model's weights, from its last request.
    weights: BTreeMap<ModelName, String>,
    /// The engine's build, which is part of the names of blocks.
    build: String,
    /// So are the fast paths that are switched off.
    disabled: BTreeSet<FastPath>,
}

impl DiskCache {
    pub(super) fn new(build: &EngineBuild, backend: &Backend) -> Self {
        Self {
            store: None,
            scopes: BTreeSet::new(),
            weights: BTreeMap::new(),
            build: build.build.clone(),
            disabled: backend.disabled.clone(),
        }
    }

    pub(crate) fn configure(&mut self, settings: DiskCacheSettings, scheduler: &mut Scheduler) {
        if let Some(store) = &self.store {
            store.configure(&settings);
        } else if !settings.scopes.is_empty() {
            match BlockStore::open(&settings) {
                Ok(store) => {
                    self.store = Some(store);
                    scheduler.enable_saves();
                }
                Err(error) => tracing::warn!(%error, "disk cache could not be opened"),
            }
        }
        self.scopes = settings.scopes;
    }

    /// Waits for the store's queue, and returns whether it is empty.
    pub(crate) fn flush(&self, timeout: Duration) -> bool {
        self.store().is_none_or(|store| store.flush(timeout))
    }

    pub(super) fn store(&self) -> Option<&BlockStore> {
        self.store.as_ref()
    }

    pub(super) fn allows(&self, scope: CacheScope) -> bool {
        self.scopes.contains(&scope.salt)
    }

    pub(super) fn weights(&self, model: &ModelName) -> Option<&str> {
        self.weights.get(model).map(String::as_str)
    }

    pub(super) fn note_weights(&mut self, request: &Request) {
        self.weights.insert(request.model.clone(), request.digests.weights.clone());
    }

    pub(super) fn forget_weights(&mut self, model: &ModelName) {
        self.weights.remove(model);
    }

    /// Start of the names of blocks that were computed without the `wrong` fast paths; `None` if this scope may not use
    /// the disk.
    pub(super) fn chain(
        &self,
        weights: &str,
        layout: &str,
        scope: CacheScope,
        wrong: &BTreeSet<FastPath>,
    ) -> Option<Chain> {
        let store = self.store().filter(|_| self.allows(scope))?;
        let origin = format!("{layout}|{}|{:?}|{}", self.build, &self.disabled | wrong, scope.machine);
        Some(store.chain(weights, &origin, scope.salt))
    }
}
