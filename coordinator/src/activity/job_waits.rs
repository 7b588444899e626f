//! The reasons for which batch jobs wait. Soft state: the leader's runner writes them, and the others copy them.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

/// Reasons by the number of their job.
pub(crate) type Reasons = BTreeMap<u64, String>;

/// Clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct JobWaits(Arc<Mutex<Reasons>>);

impl JobWaits {
    pub(crate) fn get(&self, number: u64) -> Option<String> {
        self.0.lock().get(&number).cloned()
    }

    pub(crate) fn set(&self, number: u64, reason: Option<String>) {
        let mut reasons = self.0.lock();
        match reason {
            Some(reason) => reasons.insert(number, reason),
            None => reasons.remove(&number),
        };
    }

    pub(crate) fn all(&self) -> Reasons {
        self.0.lock().clone()
    }

    pub(crate) fn replace(&self, reasons: Reasons) {
        *self.0.lock() = reasons;
    }

    pub(crate) fn retain(&self, is_kept: impl Fn(u64) -> bool) {
        self.0.lock().retain(|number, _| is_kept(*number));
    }
}
