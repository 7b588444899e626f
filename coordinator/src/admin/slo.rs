//! The service levels that the cluster agrees on.

use pomona_admin::Changed;
use pomona_admin::slo::{self as api, ServiceLevels};
use pomona_admin::versioned::Change;

use super::versioned::{base_set, commit, history, reject_problems};
use super::{AdminCaller, AdminError, Routes, bad_request, current};

pub(super) fn routes() -> Routes {
    Routes::new().add(&api::SHOW, show).add(&api::CHANGE, change)
}

async fn show(admin: AdminCaller, []: [String; 0], (): ()) -> Result<ServiceLevels, AdminError> {
    let state = current(&admin).await?;
    Ok(ServiceLevels { slos: state.slos.in_force(), history: history(&state.slos) })
}

async fn change(admin: AdminCaller, []: [String; 0], change: Change<u32>) -> Result<Changed, AdminError> {
    let state = current(&admin).await?;
    let mut set = base_set(&state.slos, change.to_version)?;
    for (name, value) in &change.set {
        set.set(name, *value).map_err(bad_request)?;
    }
    reject_problems(&set.problems())?;
    commit(&admin, &state, set, change.by).await
}
