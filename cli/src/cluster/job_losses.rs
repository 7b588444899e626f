//! Names the batch jobs that a command deletes. No failure here stops a command.

use std::time::Duration;

use pomona_admin::batches::{self as api, BatchData, ListedJob, Removal};
use pomona_cluster_config::Config;
use pomona_report::document::printable;

use crate::client::admin;
use crate::host::machine::Machine;
use crate::terminal::format::counted;
use crate::terminal::tables;

/// A coordinator answers from memory.
const LISTING_TIMEOUT: Duration = Duration::from_secs(2);

/// Names what goes with a node, before a question or the node's departure.
pub(crate) fn announce_of_node(config: &Config, node: &str) {
    match admin::call_within(config, LISTING_TIMEOUT, &api::OF_NODE, [&node]) {
        Some(data) => announce(&data),
        None => {
            tables::inform("Batch jobs that were submitted there without a key, if any, are deleted too.")
        }
    }
}

/// Names the jobs of a cluster whose only coordinator is on this machine.
pub(crate) fn announce_of_own_cluster(config: &Config, heading: &str) {
    if Machine::of(config).has_coordinator() {
        inform(heading, &of_own_cluster(config).unwrap_or_default());
    }
}

fn of_own_cluster(config: &Config) -> Option<BatchData> {
    if !Machine::of(config).serves_admin() {
        let (number, state) = pomona_coordinator::stored_state(config).ok()?;
        let is_alone = state.coordinators.keys().eq([&number]);
        return is_alone.then(|| BatchData::of(&state, |_| true));
    }
    let coordinators = admin::call_within(config, LISTING_TIMEOUT, &pomona_admin::coordinators::LIST, [])?;
    if !coordinators.iter().all(|one| one.this) {
        return None;
    }
    let jobs = admin::call_within(config, LISTING_TIMEOUT, &api::LIST, [])?;
    Some(BatchData { jobs, uploads: 0 })
}

pub(crate) fn announce(data: &BatchData) {
    inform("These batch jobs and their results will be deleted", data);
}

fn inform(heading: &str, data: &BatchData) {
    if let Some(text) = described(heading, data) {
        tables::inform(&text);
    }
}

/// Names what a removal has deleted, and what it has kept.
pub(crate) fn report(removal: &Removal) {
    inform("Deleted, with their results", &removal.deleted);
    inform("Kept for that machine, at its node's endpoint", &removal.kept);
}

fn described(heading: &str, data: &BatchData) -> Option<String> {
    if data.is_empty() {
        return None;
    }
    let mut lines = vec![format!("{heading}:")];
    lines.extend(data.jobs.iter().map(job_line));
    if data.uploads > 0 {
        lines.push(counted(data.uploads, "uploaded file"));
    }
    Some(lines.join("\n  "))
}

fn job_line(job: &ListedJob) -> String {
    format!(
        "batch job {} of {}: {}, {} of {} done",
        job.id,
        printable(&job.owner),
        job.status,
        job.succeeded.saturating_add(job.failed),
        counted(job.lines, "line")
    )
}
