//! `pomona node connect --forget-removals`: deletes the node's list of removed coordinators, and reads its response.

use std::time::{Duration, Instant};

use pomona_cluster_config::Config;
use pomona_common::protocol::coordinator_facts::RemovedCoordinators;
use pomona_node::saved_removals;

use crate::host::part::Part;
use crate::host::settings::Settings;

/// A node writes its new list within a second. Nodes before 0.8.0 may write none.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) const OVERRULED: &str = "No removal was forgotten: a coordinator that this node is connected to still lists them all. \
    If that coordinator is wrong, stop it. A few seconds after it has stopped, run `pomona node connect --forget-removals` again.";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ForgetOutcome {
    Saved,
    /// The running node has learned every removal again.
    Overruled,
}

pub(super) fn forget_removals(config: &Config) -> anyhow::Result<ForgetOutcome> {
    let state = config.state_folder();
    let before = saved_removals(&state);
    pomona_node::forget_removals(&state)?;

    let is_running = Settings::of_running(&config.state, Part::Node).is_some();
    let Some(before) = before.filter(|_| is_running) else {
        return Ok(ForgetOutcome::Saved);
    };

    let deadline = Instant::now() + RESPONSE_TIMEOUT;
    while Instant::now() < deadline {
        if let Some(after) = saved_removals(&state) {
            return Ok(outcome(&before, &after));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(ForgetOutcome::Saved)
}

fn outcome(before: &RemovedCoordinators, after: &RemovedCoordinators) -> ForgetOutcome {
    let had_any = !before.numbers.is_empty() || !before.ranges.is_empty();
    let has_all = before.numbers.is_subset(&after.numbers) && before.ranges.is_subset(&after.ranges);

    if had_any && has_all { ForgetOutcome::Overruled } else { ForgetOutcome::Saved }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn removed(numbers: &[u64]) -> RemovedCoordinators {
        RemovedCoordinators { numbers: numbers.iter().copied().collect(), ..RemovedCoordinators::default() }
    }

    #[test]
    fn the_operator_is_overruled_only_if_every_removal_returns() {
        assert_eq!(outcome(&removed(&[1, 3]), &removed(&[1, 3])), ForgetOutcome::Overruled);
        assert_eq!(outcome(&removed(&[1]), &removed(&[1, 4])), ForgetOutcome::Overruled);

        assert_eq!(outcome(&removed(&[1]), &removed(&[])), ForgetOutcome::Saved);
        assert_eq!(outcome(&removed(&[1, 3]), &removed(&[2, 3])), ForgetOutcome::Saved);
        assert_eq!(outcome(&removed(&[]), &removed(&[])), ForgetOutcome::Saved);
    }
}
