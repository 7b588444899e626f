//! Model aliases.

use pomona_admin::aliases::{self as api, AliasChange, ModelAliases};
use pomona_admin::{Changed, unknown_name};
use pomona_common::{AliasPattern, ModelName};

use super::losses::privacy_lost_with;
use super::versioned::{base_set, commit, history, reject_problems};
use super::{AdminCaller, AdminError, Routes, bad_request, conflict, current};

pub(super) fn routes() -> Routes {
    Routes::new().add(&api::SHOW, show).add(&api::CHANGE, change)
}

async fn show(admin: AdminCaller, []: [String; 0], (): ()) -> Result<ModelAliases, AdminError> {
    let state = current(&admin).await?;
    let now = state.aliases.in_force();
    Ok(ModelAliases { version: now.version, aliases: now.models, history: history(&state.aliases) })
}

async fn change(admin: AdminCaller, []: [String; 0], change: AliasChange) -> Result<Changed, AdminError> {
    let state = current(&admin).await?;
    let mut set = base_set(&state.aliases, change.to_version)?;
    for (pattern, model) in change.set {
        let pattern: AliasPattern = pattern.parse().map_err(bad_request)?;
        let Some(model) = model else {
            if set.models.remove(&pattern).is_none() {
                let known = set.models.keys().map(AliasPattern::as_str);
                return Err(bad_request(unknown_name("alias pattern", pattern.as_str(), known)));
            }
            continue;
        };
        if !state.catalogue.contains_key(&model) {
            let known = state.catalogue.keys().map(ModelName::as_str);
            return Err(bad_request(unknown_name("model", model.as_str(), known)));
        }
        set.models.insert(pattern, model);
    }
    reject_problems(&set.problems())?;
    if let Some(loss) = privacy_lost_with(&state, &set).filter(|_| !change.ends_privacy) {
        return Err(conflict(format!(
            "{} Nothing was changed: `\"ends_privacy\": true` accepts that",
            loss.text
        )));
    }
    commit(&admin, &state, set, change.by).await
}
