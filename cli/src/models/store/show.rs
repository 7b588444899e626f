//! `model show`: one model's facts, from the cluster or else from this machine's store.

use std::path::{Path, PathBuf};

use anyhow::Context;
use pomona_admin::models as api;
use pomona_admin::unknown_name;
use pomona_cluster_config::Config;
use pomona_common::{ModelRecord, ModelTask};
use serde::Serialize;

use super::{default_name, folder};
use crate::client::admin;
use crate::client::endpoint::Endpoint;
use crate::host::machine::Machine;
use crate::terminal::{format, tables};

#[derive(Serialize)]
struct ModelFacts {
    #[serde(flatten)]
    record: ModelRecord,
    task: Option<ModelTask>,
    /// `None` for adopted models, and if neither this store nor the endpoint tells.
    vision: Option<bool>,
    usable_context: Option<u32>,
    fingerprint: Option<String>,
    /// `None` if no coordinator tells.
    stored_on: Option<Vec<String>>,
    loaded_on: Vec<String>,
}

pub(crate) fn show(config: &Config, name: &str, json: bool) -> anyhow::Result<()> {
    let status =
        Machine::of(config).serves_admin().then(|| admin::status(config)).transpose()?.unwrap_or_default();
    let listed = status.models.iter().map(|model| model.record.clone());
    let mut stored = pomona_node::store::scan(&folder(config));
    // A model that is listed twice would make its short name ambiguous.
    stored.retain(|record| status.model(record.name.as_str()).is_none());
    let records: Vec<ModelRecord> = listed.chain(stored).collect();
    let stored_as = default_name(name);
    let record = records
        .iter()
        .find(|record| record.name.as_str() == name || Some(&record.name) == stored_as.as_ref())
        .or_else(|| pomona_api::resolve_model(name, &records))
        .with_context(|| unknown_name("model", name, records.iter().map(|record| record.name.as_str())))?;
    let loaded = status.nodes.iter().filter(|node| node.has_loaded(&record.name));
    let facts = ModelFacts {
        record: record.clone(),
        task: record.known_task(),
        vision: sees(&folder(config), record, || {
            let entry = Endpoint::for_tools(config).model_entry(record.name.as_str());
            entry.ok()??.vision
        }),
        usable_context: status.model(record.name.as_str()).and_then(|model| model.usable_context),
        fingerprint: status
            .model(record.name.as_str())
            .and_then(|model| model.fingerprint.clone())
            .or_else(|| pomona_node::store::fingerprint(&own_copy(&folder(config), record)?, record)),
        stored_on: admin::call(config, &api::COPIES, [&record.name], &()).ok().map(|copies| copies.nodes),
        loaded_on: loaded.map(|node| node.name.clone()).collect(),
    };
    if json {
        tables::print_json(&facts);
        return Ok(());
    }
    let joined = |nodes: &Vec<String>| (!nodes.is_empty()).then(|| nodes.join(", "));
    let yes_or_no = |is_true: bool| if is_true { "yes" } else { "no" };
    let tokens = |count: u32| format!("{count} tokens");
    for (label, value) in [
        ("model", record.name.to_string()),
        ("task", format::or_dash(facts.task)),
        ("sees images", format::or_dash(facts.vision.map(yes_or_no))),
        ("size", format::gib(record.disk_bytes() as f64)),
        ("trained context", tokens(record.context)),
        ("usable context", format::or_dash(facts.usable_context.map(tokens))),
        ("KV cache", format!("{} bytes a token", record.kv_bytes_per_token)),
        ("digest", record.digests.weights.clone()),
        ("fingerprint", format::or_dash(facts.fingerprint.as_ref())),
        ("stored on", format::or_dash(facts.stored_on.as_ref().and_then(joined))),
        ("loaded on", format::or_dash(joined(&facts.loaded_on))),
    ] {
        tables::say(&format!("{label:17}{value}"));
    }
    Ok(())
}

/// Whether a model takes images, by its files if `store` has that version.
fn sees(store: &Path, record: &ModelRecord, ask_endpoint: impl FnOnce() -> Option<bool>) -> Option<bool> {
    if record.digests.is_adopted() {
        return None;
    }
    match own_copy(store, record) {
        Some(folder) => Some(matches!(pomona_store::vision_spec(&folder), Ok(Some(_)))),
        None => ask_endpoint(),
    }
}

/// The folder in `store` with this version.
fn own_copy(store: &Path, record: &ModelRecord) -> Option<PathBuf> {
    let folder = store.join(record.name.as_folder());
    let own = pomona_node::store::recorded(&folder, &record.name)?;
    (own.record.digests == record.digests).then_some(folder)
}

#[cfg(test)]
mod tests {
    use pomona_node::pull::Puller;

    use super::*;

    #[test]
    fn the_endpoint_is_asked_only_about_versions_that_are_not_stored_here() {
        let store = tempfile::tempdir().unwrap();
        let puller = Puller { models: store.path().to_owned(), ..Puller::default() };
        let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("../node/engine/tests/vision/gemma3_mlx");
        let stored = puller.copy_folder(&"o/m".parse().unwrap(), &fixture, &mut |_| {});
        let mut record = stored.unwrap();
        assert_eq!(sees(store.path(), &record, || None), Some(true));
        record.digests.tokenizer = "another".into();
        assert_eq!(sees(store.path(), &record, || Some(false)), Some(false));
    }
}
