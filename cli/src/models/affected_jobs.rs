//! Names the unfinished batch jobs whose lines may mean another model after a change of aliases or models.

use std::time::Duration;

use pomona_admin::batches::{LIST, ListedJob};
use pomona_cluster_config::Config;
use pomona_common::ModelName;

use crate::client::admin;
use crate::terminal::format::printable;
use crate::terminal::tables;

/// A warning is not worth a wait for a frozen coordinator.
const LISTING_TIMEOUT: Duration = Duration::from_secs(2);

/// `removed` is the model that has left the catalogue, or `None` after a change of an alias. Only operators see jobs.
pub(super) fn warn(config: &Config, removed: Option<&ModelName>) {
    let jobs = admin::call_within(config, LISTING_TIMEOUT, &LIST, []).unwrap_or_default();

    for job in jobs.iter().filter(|job| is_affected(job, removed)) {
        tables::inform(&format!(
            "warning: job {id} of {} is unfinished, and its remaining lines may go to another model, or wait for one: \
             `pomona batch cancel {id}` stops it",
            printable(&job.owner),
            id = job.id,
        ));
    }
}

fn is_affected(job: &ListedJob, removed: Option<&ModelName>) -> bool {
    let follows_names = match (removed, &job.model) {
        (Some(removed), Some(model)) => removed == model,
        _ => !job.keeps_model,
    };
    follows_names && job.status == "in_progress"
}
