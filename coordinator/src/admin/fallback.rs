//! Fallback lists: the ordered targets of each class.

use pomona_admin::Changed;
use pomona_admin::fallback::{self as api, FallbackLists, Lists, ListsVersion};
use pomona_admin::versioned::Change;
use pomona_common::{Class, Fallbacks};

use super::versioned::{base_set, commit, reject_problems, version};
use super::{AdminCaller, AdminError, Routes, bad_request, current};

pub(super) fn routes() -> Routes {
    Routes::new().add(&api::SHOW, show).add(&api::CHANGE, change)
}

fn lists(set: &Fallbacks) -> Lists {
    let list = |class| (class, set.class(class).0.iter().map(ToString::to_string).collect());
    Class::ALL.into_iter().map(list).collect()
}

async fn show(admin: AdminCaller, []: [String; 0], (): ()) -> Result<FallbackLists, AdminError> {
    let state = current(&admin).await?;
    let history =
        state.fallbacks.0.iter().map(|made| ListsVersion { version: version(made), lists: lists(&made.set) });
    let now = state.fallbacks.in_force();
    Ok(FallbackLists { version: now.version, lists: lists(&now), history: history.collect() })
}

async fn change(admin: AdminCaller, []: [String; 0], change: Change<String>) -> Result<Changed, AdminError> {
    let state = current(&admin).await?;
    let mut set = base_set(&state.fallbacks, change.to_version)?;
    for (class, list) in &change.set {
        let class: Class = class.parse().map_err(bad_request)?;
        match list.parse() {
            Ok(list) => set.set(class, list),
            Err(why) => return Err(bad_request(format!("{class}: {why}"))),
        }
    }
    reject_problems(&set.problems())?;
    commit(&admin, &state, set, change.by).await
}
