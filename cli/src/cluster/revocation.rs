//! Warns after a revocation of the machines that do not learn of it.

use std::time::Duration;

use pomona_admin::attention::replicas::{nodes_ahead, waiting_coordinators};
use pomona_admin::status::STATUS;
use pomona_cluster_config::Config;

use crate::client::admin;
use crate::terminal::tables;

/// The revocation is done, so a frozen coordinator must not hold up the command.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) fn warn_of_outdated_machines(config: &Config) {
    let Some(status) = admin::call_within(config, STATUS_TIMEOUT, &STATUS, []) else {
        return;
    };

    for item in nodes_ahead(&status, 0).into_iter().chain(waiting_coordinators(&status.coordinators)) {
        tables::inform(&format!("warning: {}; {}", item.problem, item.remedy));
    }
}
