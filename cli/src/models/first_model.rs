//! Pulls a model for a cluster that never had one, so that its first chat has an answer.

use std::fs;

use pomona_cluster_config::Config;
use pomona_common::ModelName;
use pomona_node::pull::{Hub, Retries};

use crate::client::admin;
use crate::host::machine::Machine;
use crate::host::store_node;
use crate::models::store;
use crate::terminal::progress::Progress;
use crate::terminal::{format, tables};

/// Pulls the first model if one is due; false if that failed.
pub(crate) fn ensure(config: &Config, progress: &Progress) -> bool {
    let is_due = !config.state_folder().had_model_marker().exists();
    let Some(model) = config.first_model.as_ref().filter(|_| is_due) else {
        return true;
    };
    let warn = |error: &anyhow::Error| {
        tracing::warn!("no first model: {error:#} (`pomona model pull {model}`, or a restart)");
    };
    pull(config, model, progress).inspect_err(warn).is_ok()
}

fn pull(config: &Config, model: &ModelName, progress: &Progress) -> anyhow::Result<()> {
    let status = admin::status(config)?;
    let is_alone = status.coordinators.len() == 1;
    let store = Machine::of(config).models_folder();
    let is_unfinished = pomona_node::store::partial_folder(&store, model).exists();
    let has_none = status.models.is_empty() && (is_unfinished || !store_node::has_models(config));
    if is_alone && has_none {
        // The start's closing message waits for this, and the next start resumes it.
        let hub = Hub { retries: Retries::BRIEF, ..store::hub() };
        let snapshot = hub.snapshot(&model.clone().into())?;
        let size = snapshot.bytes().map_or_else(|| "size unknown".into(), |bytes| format::gib(bytes as f64));
        tables::say(&format!(
            "No model is here yet: downloading {model} ({size}). POMONA_FIRST_MODEL=none starts without."
        ));
        let record = store::download(config, &store::puller(config)?, &snapshot, model, progress)?;
        store::report(config, &record, false)?;
    }
    Ok(fs::write(config.state_folder().had_model_marker(), "")?)
}
