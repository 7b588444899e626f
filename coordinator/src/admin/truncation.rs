//! Which embedding and rerank models cut long inputs by default.

use std::collections::BTreeMap;

use pomona_admin::truncation::{self as api, TruncatedModels};
use pomona_admin::versioned::Change;
use pomona_admin::{Changed, unknown_name};
use pomona_api::find_model;
use pomona_common::{ModelName, ModelTask, Truncation, limits};
use pomona_decide::ClusterState;

use super::versioned::{base_set, commit, history};
use super::{AdminCaller, AdminError, Routes, bad_request, current};

pub(super) fn routes() -> Routes {
    Routes::new().add(&api::SHOW, show).add(&api::CHANGE, change).add(&api::OF_MODEL, of_model)
}

async fn show(admin: AdminCaller, []: [String; 0], (): ()) -> Result<TruncatedModels, AdminError> {
    let state = current(&admin).await?;
    let mut models = Vec::from_iter(state.truncation.in_force().models);
    for record in state.catalogue.values() {
        if record.known_task().is_some_and(|task| !task.is_chat()) {
            models.push(record.name.clone());
        }
    }
    Ok(settings(&state, models))
}

async fn of_model(admin: AdminCaller, [name]: [String; 1], (): ()) -> Result<TruncatedModels, AdminError> {
    let state = current(&admin).await?;
    let model = encoder(&admin, &state, &name)?;
    Ok(settings(&state, vec![model]))
}

fn settings(state: &ClusterState, models: Vec<ModelName>) -> TruncatedModels {
    let set = state.truncation.in_force();
    let mut truncate = BTreeMap::new();
    for model in models {
        let is_on = set.models.contains(&model);
        truncate.insert(model, is_on);
    }
    TruncatedModels { version: set.version, truncate, history: history(&state.truncation) }
}

async fn change(admin: AdminCaller, []: [String; 0], change: Change<bool>) -> Result<Changed, AdminError> {
    let state = current(&admin).await?;
    let mut set = base_set(&state.truncation, change.to_version)?;
    for (name, is_on) in change.set {
        let model = encoder(&admin, &state, &name)?;
        if is_on {
            set.models.insert(model);
        } else {
            set.models.remove(&model);
        }
    }
    if set.models.len() > limits::MODELS {
        return Err(bad_request(format!(
            "at most {} models cut long inputs: switch off those that were removed",
            limits::MODELS
        )));
    }
    if set.models == state.truncation.in_force().models {
        return Ok(Changed { changed: false });
    }
    commit(&admin, &state, set, change.by).await
}

/// Resolves a name as an endpoint does, to a model whose inputs the cluster tokenises.
fn encoder(admin: &AdminCaller, state: &ClusterState, name: &str) -> Result<ModelName, AdminError> {
    // The setting outlives its model, and can still be switched off.
    if let Ok(model) = name.parse::<ModelName>()
        && Truncation::is_on(state.truncation.current(), &model)
    {
        return Ok(model);
    }
    let Ok((record, _)) = find_model(&*admin.backend, name) else {
        let known = state.catalogue.keys().map(ModelName::as_str);
        return Err(bad_request(unknown_name("model", name, known)));
    };
    match record.known_task() {
        Some(ModelTask::Embedding | ModelTask::Rerank) => Ok(record.name),
        Some(ModelTask::Chat) => Err(bad_request(format!(
            "`{}` is a chat model: only embedding and rerank models cut their inputs",
            record.name
        ))),
        None => Err(bad_request(format!(
            "`{}` runs on an adopted server, which decides about long inputs: set it there",
            record.name
        ))),
    }
}
