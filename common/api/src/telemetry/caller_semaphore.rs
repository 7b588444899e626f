//! A bound on concurrent requests that callers share.

use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use pomona_common::CallerId;
use pomona_common::policy::callers::{REFUSAL_MEMORY, SharedLimit};

/// Hands out permits by the rule of [`SharedLimit`], and never waits.
#[derive(Debug)]
pub struct CallerSemaphore(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    limit: SharedLimit,
    refused_at: Option<Instant>,
}

#[derive(Debug)]
pub struct CallerPermit {
    state: Arc<Mutex<State>>,
    caller: CallerId,
}

impl CallerSemaphore {
    pub fn new(limit: usize) -> Self {
        Self(Arc::new(Mutex::new(State { limit: SharedLimit::new(limit), refused_at: None })))
    }

    pub fn try_acquire(&self, caller: CallerId) -> Option<CallerPermit> {
        let mut state = self.0.lock();
        if !state.limit.try_take(caller) {
            state.refused_at = Some(Instant::now());
            return None;
        }
        Some(CallerPermit { state: self.0.clone(), caller })
    }

    pub(crate) fn limit(&self) -> usize {
        self.0.lock().limit.limit()
    }

    pub(crate) fn set_limit(&self, limit: usize) {
        self.0.lock().limit.set_limit(limit);
    }

    pub(crate) fn taken(&self) -> usize {
        self.0.lock().limit.total()
    }

    /// The caller with the most permits and their number, if one was refused lately.
    pub(crate) fn busiest_while_refusing(&self) -> Option<(CallerId, usize)> {
        let state = self.0.lock();
        let is_refusing = state.refused_at.is_some_and(|at| at.elapsed() < REFUSAL_MEMORY);
        state.limit.busiest().filter(|_| is_refusing)
    }
}

impl Drop for CallerPermit {
    fn drop(&mut self) {
        self.state.lock().limit.release(self.caller);
    }
}
