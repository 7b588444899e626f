//! Versioned settings that the cluster agrees on, as operators see and change them.

use pomona_admin::Changed;
use pomona_admin::versioned::Version;
use pomona_clocks::wall_s;
use pomona_common::Versioned;
use pomona_decide::{ClusterState, Revision, Sets};

use super::{AdminCaller, AdminError, bad_request, write};
use crate::settings::Setting;

/// Author and time of each version, the newest last.
pub(super) fn history<T: Versioned>(sets: &Sets<T>) -> Vec<Version> {
    sets.0.iter().map(version).collect()
}

pub(super) fn version<T: Versioned>(revision: &Revision<T>) -> Version {
    Version { version: revision.set.version(), by: revision.by.clone(), at_s: revision.at_s }
}

/// The version after the one in force, by the caller unless the request names an author.
pub(super) fn next_revision<T: Setting>(
    admin: &AdminCaller,
    state: &ClusterState,
    set: T,
    by: String,
) -> Revision<T> {
    let by = if by.is_empty() { admin.by.clone() } else { by };
    Revision { set: set.with_version(T::sets(state).next()), by, at_s: wall_s() }
}

/// Commits a set as the next version. It is refused if another one was committed since `state`.
pub(super) async fn commit<T: Setting>(
    admin: &AdminCaller,
    state: &ClusterState,
    set: T,
    by: String,
) -> Result<Changed, AdminError> {
    write(admin, T::command(next_revision(admin, state, set, by))).await
}

/// Set that a change starts from: the current one, or `to_version`, where 0 stands for the built-in defaults.
pub(super) fn base_set<T: Versioned + Default>(
    sets: &Sets<T>,
    to_version: Option<u64>,
) -> Result<T, AdminError> {
    match to_version {
        None => Ok(sets.in_force()),
        Some(0) => Ok(T::default()),
        Some(version) => sets.get(version).cloned().ok_or_else(|| {
            bad_request(format!("version {version} is not in the history: see `pomona {}`", T::SHOWN_BY))
        }),
    }
}

/// Refuses a set that contradicts itself.
pub(super) fn reject_problems(problems: &[String]) -> Result<(), AdminError> {
    if problems.is_empty() {
        return Ok(());
    }
    Err(bad_request(problems.join("; ")))
}
