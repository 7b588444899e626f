//! Counts each request once, by how it ended.

use std::sync::Arc;

use parking_lot::Mutex;
use pomona_common::Class;
use pomona_common::protocol::request_outcome::RequestOutcome;

use crate::access::Caller;
use crate::http::error::{Refusal, outcome_of};
use crate::telemetry::ingress_stats::IngressStats;

/// The outcome of a request under way. Its handler and its stream share it, and it is counted when both have ended.
#[derive(Debug, Clone)]
pub(crate) struct PendingOutcome(Arc<Mutex<Pending>>);

#[derive(Debug)]
struct Pending {
    /// `None` for a line of a batch job, which runs again after a failure that no client sees.
    stats: Option<Arc<IngressStats>>,
    class: Option<Class>,
    outcome: RequestOutcome,
}

impl PendingOutcome {
    pub(crate) fn new(stats: &Arc<IngressStats>, caller: &Caller) -> Self {
        let stats = (!caller.is_line()).then(|| stats.clone());
        // A client that leaves has its handler dropped, which then sets nothing.
        Self(Arc::new(Mutex::new(Pending { stats, class: None, outcome: RequestOutcome::Left })))
    }

    pub(crate) fn set_class(&self, class: Class) {
        self.0.lock().class = Some(class);
    }

    pub(crate) fn set(&self, outcome: RequestOutcome) {
        self.0.lock().outcome = outcome;
    }

    pub(crate) fn set_refused(&self, refusal: &Refusal) {
        self.set(match refusal {
            Refusal::Failed(failure) => outcome_of(failure),
            Refusal::Denied(_) | Refusal::TooLong { .. } => RequestOutcome::Rejected,
        });
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        if let Some(stats) = &self.stats {
            stats.count_outcome(self.class, self.outcome);
        }
    }
}
