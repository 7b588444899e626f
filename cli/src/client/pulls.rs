//! Follows a model on its way to nodes.

use pomona_admin::models::{NodeProgress, PULL_POLL_INTERVAL, PullWatch, Stage};

/// Polls until a pull has ended, and returns the last stages. `show` gets all earlier ones.
pub(crate) fn follow_pull(
    mut poll: impl FnMut() -> anyhow::Result<Vec<NodeProgress>>,
    mut show: impl FnMut(&[NodeProgress]) -> anyhow::Result<()>,
) -> anyhow::Result<Vec<NodeProgress>> {
    let mut watch = PullWatch::default();
    loop {
        let nodes = poll()?;
        if watch.has_ended(&nodes) {
            return Ok(nodes);
        }
        show(&nodes)?;
        std::thread::sleep(PULL_POLL_INTERVAL);
    }
}

/// Bytes done and in all, of a stage that moves some.
pub(crate) fn bytes(stage: &Stage) -> Option<(u64, u64)> {
    match stage {
        Stage::Downloading { done, total, .. }
        | Stage::Copying { done, total }
        | Stage::Loading { done, total } => Some((*done, *total)),
        Stage::Ready | Stage::Stored { .. } | Stage::Blocked { .. } | Stage::Failed { .. } => None,
    }
}
