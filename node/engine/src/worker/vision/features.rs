//! The features of recent images. A prompt whose history was edited needs them again, although its KV was cached.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pomona_common::ModelName;

use crate::vision::Features;
use crate::worker::images::ImageKey;

/// Bytes of all features: 15 screenshots in a 9B model.
const MAX_BYTES: u64 = 256 << 20;
/// Divisor of a small KV budget that bounds them.
const BUDGET_DIVISOR: u64 = 8;
/// Time after the last request with an image at which its features are freed.
const LIFETIME: Duration = Duration::from_mins(30);

/// Images that running sequences are about to prefill.
pub(super) type Held<'a> = BTreeSet<&'a ImageKey>;

#[derive(Debug, Default)]
pub(crate) struct FeatureCache(BTreeMap<ImageKey, Entry>);

#[derive(Debug)]
struct Entry {
    features: Features,
    bytes: u64,
    used: Duration,
}

/// Bytes of features under a KV budget. One image is always allowed.
pub(super) fn capacity(kv_budget: u64) -> u64 {
    MAX_BYTES.min(kv_budget / BUDGET_DIVISOR)
}

impl FeatureCache {
    pub(crate) fn get(&self, key: &ImageKey) -> Option<&Features> {
        self.0.get(key).map(|entry| &entry.features)
    }

    /// Notes that a request has these images, cached as KV or not.
    pub(crate) fn touch(&mut self, keys: &[ImageKey], now: Duration) {
        for key in keys {
            if let Some(entry) = self.0.get_mut(key) {
                entry.used = now;
            }
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.0.values().map(|entry| entry.bytes).sum()
    }

    pub(super) fn insert(&mut self, key: ImageKey, features: Features, now: Duration) {
        let entry = Entry { bytes: features.bytes(), features, used: now };
        self.0.insert(key, entry);
    }

    /// Evicts the least recently used until the rest `fits`. Evicts nothing, and returns false, if the held ones do not.
    pub(super) fn evict_until(&mut self, fits: impl Fn(u64) -> bool, held: &Held<'_>) -> bool {
        let mut victims: Vec<(Duration, ImageKey, u64)> = self
            .0
            .iter()
            .filter(|(key, _)| !held.contains(*key))
            .map(|(key, entry)| (entry.used, key.clone(), entry.bytes))
            .collect();
        let mut bytes = self.bytes();
        if !fits(bytes - victims.iter().map(|(_, _, freed)| freed).sum::<u64>()) {
            return false;
        }
        victims.sort_unstable();
        for (_, key, freed) in victims {
            if fits(bytes) {
                break;
            }
            self.0.remove(&key);
            bytes -= freed;
        }
        true
    }

    pub(super) fn keep_only(&mut self, held: &Held<'_>) {
        self.0.retain(|key, _| held.contains(key));
    }

    pub(super) fn expire(&mut self, held: &Held<'_>, now: Duration) {
        self.0.retain(|key, entry| now < entry.used + LIFETIME || held.contains(key));
    }

    pub(super) fn forget(&mut self, model: &ModelName) {
        self.0.retain(|key, _| key.model != *model);
    }
}
