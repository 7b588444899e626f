//! `pomona rm`: `model remove` for several models, after a check of every name.

use std::collections::BTreeSet;

use anyhow::{bail, ensure};
use pomona_admin::models::{self as api, Copies};
use pomona_admin::unknown_name;
use pomona_cluster_config::Config;
use pomona_common::ModelName;
use pomona_node::pull;
use serde::Serialize;

use super::folder;
use super::remove::{lost_with, remove_confirmed, stored_name};
use crate::arguments::{RemoveArguments, Rm};
use crate::client::admin;
use crate::models::losses::Consent;
use crate::models::untagged;
use crate::terminal::tables;

#[derive(Debug, Serialize)]
struct Removed {
    model: ModelName,
    /// The copies that are left; `None` if the cluster does not answer.
    remaining: Option<Copies>,
}

pub(crate) fn rm(config: &Config, options: &Rm, json: bool) -> anyhow::Result<()> {
    let models = checked_names(config, options)?;
    let lost = models.iter().flat_map(|model| lost_with(config, model, options.all, &options.nodes));
    Consent::of(options.yes, json).require(&lost.collect::<Vec<_>>())?;
    let mut removed = Vec::new();
    for model in models {
        let arguments = RemoveArguments {
            name: model.to_string(),
            partial: false,
            nodes: options.nodes.clone(),
            all: options.all,
            yes: true,
        };
        tables::aside(json, || remove_confirmed(config, model.clone(), &arguments, false))?;
        if json {
            let remaining = copies(config, &model);
            removed.push(Removed { model, remaining });
        }
    }
    if json {
        tables::print_json(&removed);
    }
    Ok(())
}

/// The models without repetitions, if each one may have something to delete.
fn checked_names(config: &Config, options: &Rm) -> anyhow::Result<Vec<ModelName>> {
    let store = folder(config);
    let is_local = !options.all && options.nodes.is_empty();
    let mut here: BTreeSet<_> = pull::partial_downloads(&store).into_keys().collect();
    here.extend(pomona_node::store::scan(&store).into_iter().map(|record| record.name));
    // A damaged model is in no scan.
    let is_here = |name: &ModelName| here.contains(name) || pomona_node::store::is_stored(&store, name);
    let listed = match admin::status(config) {
        Ok(status) => status.models.into_iter().map(|model| model.record.name).collect::<Vec<_>>(),
        // This machine's copies can be deleted without the cluster.
        Err(_) if is_local => Vec::new(),
        Err(error) => return Err(error),
    };
    let is_known = |name: &ModelName| is_here(name) || listed.contains(name);
    let mut names = Vec::new();
    for text in &options.models {
        let plain = untagged(text).and_then(|text| text.parse::<ModelName>().ok());
        let name = match (stored_name(text, false), plain) {
            (Ok(name), _) if is_known(&name) => name,
            (_, Some(name)) => name,
            (name, None) => name?,
        };
        let known = here.iter().chain(&listed).map(ModelName::as_str);
        // Only the coordinator can find another node's first download.
        ensure!(!is_local || is_known(&name), unknown_name("model", text, known));
        if is_local
            && !is_here(&name)
            && let Some(copies) = copies(config, &name)
            && !copies.nodes.is_empty()
        {
            bail!(
                "{name} is not stored on this machine, but on {}: add --node NODE or --all to remove it there",
                copies.nodes.join(", ")
            );
        }
        if !names.contains(&name) {
            names.push(name);
        }
    }
    // The coordinator then refuses a typo before any stored model is deleted.
    names.sort_by_key(is_known);
    Ok(names)
}

fn copies(config: &Config, model: &ModelName) -> Option<Copies> {
    admin::call(config, &api::COPIES, [model], &()).ok()
}
