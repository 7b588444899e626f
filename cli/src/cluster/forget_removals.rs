//! `pomona node connect --forget-removals`: deletes the node's list of removed coordinators, and reads its response.

use std::time::{Duration, Instant};

use pomona_cluster_config::Config;
use pomona_common::protocol::coordinator_facts::RemovedCoordinators;
use pomona_node::saved_removals;

use crate::host::part::Part;
use crate::host::settings::Settings;
use crate::terminal::format::some_of;

/// A node writes its new list within a second.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ForgetOutcome {
    Forgotten,
    /// The running node has learned again that these coordinators were removed.
    Overruled(Vec<u64>),
    /// The running node has not responded.
    Unconfirmed,
}

impl ForgetOutcome {
    fn of(before: &RemovedCoordinators, after: &RemovedCoordinators) -> Self {
        let returned: Vec<u64> =
            before.numbers.iter().copied().filter(|number| after.contains(*number)).collect();

        if returned.is_empty() { Self::Forgotten } else { Self::Overruled(returned) }
    }

    pub(super) fn overruled(&self) -> &[u64] {
        match self {
            Self::Overruled(numbers) => numbers,
            Self::Forgotten | Self::Unconfirmed => &[],
        }
    }

    pub(super) fn message(&self) -> String {
        match self {
            Self::Forgotten => "The node has forgotten the removals.".to_owned(),
            Self::Overruled(numbers) => {
                let names: Vec<String> =
                    numbers.iter().map(|number| format!("coordinator {number}")).collect();
                format!(
                    "The node still refuses {}: a coordinator that it is connected to has overruled this command. If that \
                     coordinator is wrong, stop it, wait a few seconds, and run `pomona node connect --forget-removals` again.",
                    some_of(&names)
                )
            }
            Self::Unconfirmed => {
                "The running node has not confirmed that it has forgotten the removals. A coordinator that \
                 it is connected to may overrule this command."
                    .to_owned()
            }
        }
    }
}

pub(super) fn forget_removals(config: &Config) -> anyhow::Result<ForgetOutcome> {
    let state = config.state_folder();
    let before = saved_removals(&state);
    pomona_node::forget_removals(&state)?;

    let is_running = Settings::of_running(&config.state, Part::Node).is_some();
    let Some(before) = before.filter(|_| is_running) else {
        return Ok(ForgetOutcome::Forgotten);
    };

    let deadline = Instant::now() + RESPONSE_TIMEOUT;
    while Instant::now() < deadline {
        if let Some(after) = saved_removals(&state) {
            return Ok(ForgetOutcome::of(&before, &after));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(ForgetOutcome::Unconfirmed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(before: &[u64], after: &[u64]) -> ForgetOutcome {
        let removed = |numbers: &[u64]| RemovedCoordinators {
            numbers: numbers.iter().copied().collect(),
            ..RemovedCoordinators::default()
        };
        ForgetOutcome::of(&removed(before), &removed(after))
    }

    #[test]
    fn the_operator_is_overruled_for_each_removal_that_returns() {
        assert_eq!(outcome(&[1, 3], &[1, 3]), ForgetOutcome::Overruled(vec![1, 3]));
        assert_eq!(outcome(&[1, 3], &[1, 4]), ForgetOutcome::Overruled(vec![1]));

        assert_eq!(outcome(&[1], &[]), ForgetOutcome::Forgotten);
        assert_eq!(outcome(&[1], &[2]), ForgetOutcome::Forgotten);
        assert_eq!(outcome(&[], &[]), ForgetOutcome::Forgotten);
    }
}
