//! Follows a model on its way to nodes.

use pomona_admin::ErrorCode;
use pomona_admin::models::{NodeProgress, PULL_POLL_INTERVAL, PullWatch, Stage};
use pomona_common::protocol::join::REVOKED;

use crate::client::admin;

/// Polls until a pull has ended, and returns the last stages. `show` gets all earlier ones.
pub(crate) fn follow_pull(
    mut poll: impl FnMut() -> anyhow::Result<Vec<NodeProgress>>,
    mut show: impl FnMut(&[NodeProgress]) -> anyhow::Result<()>,
) -> anyhow::Result<Vec<NodeProgress>> {
    let (mut watch, mut nodes) = (PullWatch::default(), Vec::new());
    loop {
        nodes = poll().or_else(|error| during_outage(nodes, error))?;
        if watch.has_ended(&nodes) {
            return Ok(nodes);
        }
        show(&nodes)?;
        std::thread::sleep(PULL_POLL_INTERVAL);
    }
}

/// The stages while no coordinator answers: a copy that has begun outlasts that. Other errors end the command.
fn during_outage(mut nodes: Vec<NodeProgress>, error: anyhow::Error) -> anyhow::Result<Vec<NodeProgress>> {
    let is_copy = |node: &NodeProgress| matches!(node.stage, Stage::Copying { .. });
    let is_revoked = error.root_cause().to_string().starts_with(REVOKED);
    let is_silence = matches!(admin::code(&error), Some(ErrorCode::Unreachable | ErrorCode::NoQuorum));
    if !is_silence || is_revoked || !nodes.iter().any(is_copy) {
        return Err(error);
    }

    for node in nodes.iter_mut().filter(|node| is_copy(node)) {
        node.stage = Stage::waiting("no coordinator answers: see `pomona doctor`");
    }
    Ok(nodes)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use pomona_admin::AdminError;

    use super::*;

    fn after(stage: Stage, code: ErrorCode, message: &str) -> Option<Stage> {
        let nodes = vec![NodeProgress { node: "mini".into(), stage }];
        let error = anyhow::Error::from(AdminError::new(code, message)).context("cannot read the progress");
        during_outage(nodes, error).ok().map(|mut nodes| nodes.remove(0).stage)
    }

    #[test]
    fn only_a_begun_copy_outlasts_only_an_outage() {
        for code in [ErrorCode::Unreachable, ErrorCode::NoQuorum] {
            let stage = after(Stage::copy_of(9), code, "no coordinator responds");
            assert_matches!(stage, Some(Stage::Copying { waiting: Some(_), .. }));
        }

        assert_eq!(after(Stage::copy_of(9), ErrorCode::Unreachable, REVOKED), None);
        assert_eq!(after(Stage::copy_of(9), ErrorCode::NotFound, "the cluster has no model"), None);
        assert_eq!(after(Stage::Blocked { reason: "disk".into() }, ErrorCode::Unreachable, "silence"), None);
    }
}
