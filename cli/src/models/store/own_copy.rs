//! Copies a model of the cluster to this machine, which needs no operator.

use anyhow::Context;
use pomona_admin::ErrorCode;
use pomona_admin::models::{self as api, CopyRequest, NodeProgress, Stage};
use pomona_admin::operators::WHOAMI;
use pomona_cluster_config::Config;
use pomona_common::ModelName;

use super::remote::{announce_copy, follow, report};
use crate::arguments::PullArguments;
use crate::client::admin;
use crate::client::nodes::find_node;
use crate::host::machine::Machine;
use crate::terminal::progress::Progress;
use crate::terminal::pull_bars::describe;
use crate::terminal::tables;

/// Whether `--node` names only this machine, and it has no operator grant.
pub(super) fn is_for_itself(config: &Config, arguments: &PullArguments) -> bool {
    if !arguments.pools.is_empty() || is_operator(config) {
        return false;
    }
    let (Some(id), Ok(status)) = (config.state_folder().node_id(), admin::status(config)) else {
        return false;
    };
    let mut named = arguments.nodes.iter().map(|text| find_node(&status.nodes, text));
    named.all(|node| node.is_ok_and(|node| node.id == id))
}

fn is_operator(config: &Config) -> bool {
    Machine::of(config).has_coordinator()
        || admin::get(config, &WHOAMI).is_ok_and(|identity| identity.is_operator)
}

/// Serves a pull from the cluster. False if the model has to come from its source.
pub(super) fn pull(
    config: &Config,
    arguments: &PullArguments,
    json: bool,
    progress: &Progress,
) -> anyhow::Result<bool> {
    let machine = Machine::of(config);
    let text = &arguments.source;
    let is_renamed = arguments.name.as_ref().is_some_and(|name| name != text);
    // With --name, a file of that name is imported.
    let is_import =
        arguments.name.is_some() && (arguments.adapter.is_some() || std::path::Path::new(text).exists());
    let (Ok(model), Ok(_)) = (text.parse::<ModelName>(), machine.node_id()) else {
        return Ok(false);
    };
    let is_hub_name = text.contains('/');
    // An operator's pull is how the cluster gets a newer revision.
    if is_renamed || is_import || is_hub_name && is_operator(config) {
        return Ok(false);
    }
    let Err(error) = request(config, &model, true) else {
        let nodes = copy(config, &model, progress)?;
        // Scripts read the record's fields, as after a download.
        let stored = pomona_node::store::scan(&super::folder(config));
        let record = stored.iter().find(|record| record.name == model);
        report(&model, record, &[], &nodes, json)?;
        return Ok(true);
    };
    let was_known = || admin::own_status(config).is_some_and(|own| own.value.model(text).is_some());
    match admin::code(&error) {
        Some(ErrorCode::Conflict | ErrorCode::Unavailable) if !is_hub_name => return Err(error),
        Some(ErrorCode::Unreachable) if !is_hub_name && was_known() => return Err(error),
        Some(ErrorCode::NotFound) => {}
        _ if machine.is_member() => tables::inform(&format!(
            "{model} cannot be copied from the cluster, so the hub is asked: {error:#}"
        )),
        _ => {}
    }
    Ok(false)
}

/// Copies a model with progress, and returns its last stage here.
fn copy(config: &Config, model: &ModelName, progress: &Progress) -> anyhow::Result<Vec<NodeProgress>> {
    if matches!(request(config, model, false)?.stage, Stage::Copying { .. }) {
        progress.inform(&announce_copy(model, pomona_node::is_rented(&config.state_folder())));
    }
    follow(progress, || {
        let own = request(config, model, false);
        Ok(vec![own.with_context(|| format!("`pomona pull {model}` resumes the copy"))?])
    })
}

/// Copies a model for `pomona join`, whose own result is on standard output.
pub(crate) fn copy_here(config: &Config, model: &ModelName, progress: &Progress) -> anyhow::Result<()> {
    for node in copy(config, model, progress)? {
        progress.inform(&match node.stage {
            Stage::Ready => format!("{model} answers on this machine."),
            Stage::Stored { reason } => format!("{model} is stored here, not loaded: {reason}"),
            stage => anyhow::bail!("{model} did not arrive: {}", describe(&stage)),
        });
    }
    Ok(())
}

/// Whether the cluster would copy a model here and load it.
pub(crate) fn would_copy(config: &Config, model: &ModelName) -> bool {
    request(config, model, true).is_ok_and(|own| matches!(own.stage, Stage::Copying { .. }))
}

fn request(config: &Config, model: &ModelName, dry_run: bool) -> anyhow::Result<NodeProgress> {
    let node = Machine::of(config).node_id()?;
    admin::call(config, &api::COPY_TO_NODE, [&node, model], &CopyRequest { dry_run })
}
