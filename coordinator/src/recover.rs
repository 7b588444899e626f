//! Recovery without a majority of the coordinators.

use pomona_cluster_config::Config;
use pomona_decide::{Audited, ClusterState, Command};
use pomona_link::coordinator_credentials;

use crate::admin::audit::record_of;
use crate::error::CoordinatorError;
use crate::membership::authority::{FOUNDER, authority_folder};

/// Makes this machine's stopped coordinator the only one. Removes the others, and returns their numbers.
///
/// # Errors
/// It runs, or its files cannot be read or written.
pub fn recover(config: &Config, by: &str) -> Result<Vec<u64>, CoordinatorError> {
    let number = coordinator_credentials::read_number(&authority_folder(config))?.unwrap_or(FOUNDER);
    let mut lost = Vec::new();
    pomona_raft::recover(&config.state_folder().coordinator(), number, |state| {
        let others = state.coordinators.keys().filter(|other| **other != number);
        lost.extend(others.copied());
        let remove = |other: &u64| {
            let command = Command::RetireCoordinator { number: *other, heir: state.node_beside(*other) };
            let record = record_of(state, &command, by);
            Command::Audited(Box::new(Audited { record, command }))
        };
        let now_s = pomona_clocks::wall_s();
        let removals = lost.iter().map(remove);
        removals.chain([Command::BeginEpoch { now_s }]).collect()
    })?;
    Ok(lost)
}

/// The number of this machine's stopped coordinator, and the state that it has applied.
///
/// # Errors
/// It runs, or its files cannot be read.
pub fn stored_state(config: &Config) -> Result<(u64, ClusterState), CoordinatorError> {
    let number = coordinator_credentials::read_number(&authority_folder(config))?.unwrap_or(FOUNDER);
    Ok((number, pomona_raft::stored_state(&config.state_folder().coordinator())?))
}
