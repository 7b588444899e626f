//! Waits until another coordinator has the usage records of one that leaves.

use std::time::{Duration, Instant};

use pomona_admin::coordinators::COPY_USAGE;
use pomona_cluster_config::Config;
use pomona_report::document::grouped;

use crate::client::admin;
use crate::terminal::tables;

/// Covers the first reading of a full month's records at the other coordinator.
const STALL_TIMEOUT: Duration = Duration::from_mins(2);

/// Returns a warning for the end of the removal, if records are missing.
pub(super) fn wait(config: &Config, number: u64) -> anyhow::Result<Option<String>> {
    let mut copied = 0;
    let mut last_progress = Instant::now();
    let problem = loop {
        let step = admin::call(config, &COPY_USAGE, [&number], &())?;
        if let Some(problem) = step.problem {
            break problem;
        }
        if !step.has_more {
            return Ok(None);
        }

        copied += step.records;
        tables::inform(&format!(
            "Copying its usage records to another coordinator: {} so far.",
            grouped(copied)
        ));
        if step.records > 0 {
            last_progress = Instant::now();
        } else if last_progress.elapsed() > STALL_TIMEOUT {
            break format!("none was copied for {} s", STALL_TIMEOUT.as_secs());
        }
    };

    Ok(Some(format!(
        "warning: reports lack the usage records that only coordinator {number} had, as {problem}. They stay in the \
         folder `ledger` of its state."
    )))
}
