//! Pins protect blobs from deletion between their commit and the proposal that names them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use pomona_common::BlobRef;

#[derive(Clone, Default)]
pub(super) struct Pins(Arc<Mutex<BTreeMap<BlobRef, Pinned>>>);

struct Pinned {
    guards: usize,
    /// The blob stays pinned until then even without a guard.
    until: Instant,
}

impl Pins {
    pub(super) fn pin(&self, blob: BlobRef, linger: Duration) -> Pin {
        let until = Instant::now();
        let mut pins = self.0.lock();
        // Only a leader lists them regularly.
        remove_ended(&mut pins);
        pins.entry(blob).or_insert(Pinned { guards: 0, until }).guards += 1;
        Pin { pins: self.clone(), blob, linger }
    }

    pub(super) fn list(&self) -> Vec<BlobRef> {
        let mut pins = self.0.lock();
        remove_ended(&mut pins);
        pins.keys().copied().collect()
    }
}

fn remove_ended(pins: &mut BTreeMap<BlobRef, Pinned>) {
    let now = Instant::now();
    pins.retain(|_, pinned| pinned.guards > 0 || pinned.until > now);
}

/// Keeps a blob pinned while it lives, and for its linger time afterwards.
pub struct Pin {
    pins: Pins,
    blob: BlobRef,
    linger: Duration,
}

impl Pin {
    pub fn blob(&self) -> BlobRef {
        self.blob
    }

    /// Lets the pin end with this guard.
    pub fn skip_linger(&mut self) {
        self.linger = Duration::ZERO;
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        if let Some(pinned) = self.pins.0.lock().get_mut(&self.blob) {
            pinned.guards -= 1;
            pinned.until = pinned.until.max(Instant::now() + self.linger);
        }
    }
}
