//! Enforces `node.share`. The node decides by itself, so an older or lagging coordinator cannot overrule the owner.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use pomona_common::machine::conditions::Supply;
use pomona_common::{Audience, Failure, NodeId, Request, Share};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::files;
use crate::machine::reporter::Reporter;

const STATE_FILE: &str = "share.json";

/// Other people's use of a node, for `pomona why`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShareState {
    pub setting: Share,
    pub declines: bool,
    /// Other people's requests that run or wait here.
    pub others: usize,
}

/// Reads the state that the node in this folder wrote last; `None` if it wrote none.
pub fn read(folder: &Path) -> Option<ShareState> {
    serde_json::from_slice(&fs::read(folder.join(STATE_FILE)).ok()?).ok()
}

/// Clones share the state.
#[derive(Clone)]
pub(crate) struct ShareGate(Arc<Shared>);

struct Shared {
    node: NodeId,
    setting: watch::Sender<Share>,
    declines: watch::Sender<bool>,
    others: TaskTracker,
}

impl ShareGate {
    pub(crate) fn new(node: NodeId, setting: Share) -> Self {
        Self(Arc::new(Shared {
            node,
            setting: watch::Sender::new(setting),
            // The supply is unknown until the first reading.
            declines: watch::Sender::new(setting.declines(Some(Supply::Battery))),
            others: TaskTracker::new(),
        }))
    }

    pub(crate) fn set(&self, setting: Share) {
        self.0.setting.send_replace(setting);
    }

    pub(crate) fn declines(&self) -> watch::Receiver<bool> {
        self.0.declines.subscribe()
    }

    pub(crate) fn audience(&self) -> Audience {
        Audience::of(self.0.node, *self.0.declines.borrow())
    }

    pub(crate) fn check(&self, request: &Request) -> Result<(), Failure> {
        if !self.audience().includes(request.hints.origin) {
            return Err(Failure::declined(&request.model, "its machine"));
        }
        Ok(())
    }

    /// Counts another person's request until the token is dropped; `None` for the owner's.
    pub(crate) fn count(&self, request: &Request) -> Option<TaskTrackerToken> {
        (request.hints.origin != Some(self.0.node)).then(|| self.0.others.token())
    }

    /// Follows the setting and the machine's supply until the stop.
    pub(crate) async fn run(self, reporter: Reporter, folder: PathBuf, stopped: CancellationToken) {
        let (mut reports, mut settings) = (reporter.latest(), self.0.setting.subscribe());
        let (mut supply, mut written) = (None, None);
        loop {
            let report = reports.borrow_and_update().report.clone();
            // A failed reading does not plug the cable in.
            supply = report.machine.conditions.supply.value().or(supply);
            let setting = *settings.borrow_and_update();
            let declines =
                setting.declines(if report.sequence == 0 { Some(Supply::Battery) } else { supply });
            if self.0.declines.send_if_modified(|known| std::mem::replace(known, declines) != declines) {
                tracing::info!(%setting, declines, "sharing with other people changed");
            }
            let state = ShareState { setting, declines, others: self.0.others.len() };
            if written != Some(state) {
                written =
                    files::write_json_unsynced(&folder.join(STATE_FILE), &state).is_ok().then_some(state);
            }
            tokio::select! {
                // A rented node erases its folder after the stop.
                biased;
                () = stopped.cancelled() => return,
                Ok(()) = reports.changed() => {}
                Ok(()) = settings.changed() => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(origin: Option<u128>) -> Request {
        let mut request = Request::new("m".parse().unwrap());
        request.hints.origin = origin.map(NodeId::from_bits);
        request
    }

    #[test]
    fn a_declining_node_takes_only_its_own_requests() {
        let gate = ShareGate::new(NodeId::from_bits(1), Share::Never);
        let admits = |origin| gate.check(&request(origin)).is_ok();
        assert_eq!([admits(Some(1)), admits(Some(2)), admits(None)], [true, false, false]);
    }
}
