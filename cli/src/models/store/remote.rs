//! `model pull --node` and `--pool`: starts a pull in the cluster, and shows its progress.

use anyhow::ensure;
use pomona_admin::models::{self as api, NodeProblem, NodeProgress, Pull, PullRequest, Stage};
use pomona_cluster_config::Config;
use pomona_common::protocol::store::HubToken;
use pomona_common::{MachineRole, ModelName, ModelRecord};
use pomona_node::pull::HubSource;
use serde_json::{Value, json};

use super::{CATALOGUE_TIMEOUT, Source, hub, taken_name};
use crate::arguments::PullArguments;
use crate::client::admin;
use crate::client::pulls::follow_pull;
use crate::host::wait::try_wait_until;
use crate::models::losses::Consent;
use crate::terminal::progress::Progress;
use crate::terminal::pull_bars::{PullBars, describe};
use crate::terminal::tables;

pub(super) fn pull(
    config: &Config,
    arguments: &PullArguments,
    consent: Consent,
    json: bool,
    progress: &Progress,
) -> anyhow::Result<()> {
    let source = Source::of_pull(config, arguments)?;
    let is_pool = |role: &MachineRole| arguments.pools.contains(&role.to_string());
    let model = source.name(&arguments.source, arguments.name.as_deref())?;
    let accepted = taken_name::confirm_name(config, &model, consent)?;
    let copy = PullRequest {
        model,
        source: None,
        token: None,
        nodes: arguments.nodes.clone(),
        pools: MachineRole::ALL.into_iter().filter(is_pool).collect(),
        dry_run: false,
        ends_privacy: accepted.ends_privacy,
    };
    // Only this machine adds an adapter.
    let is_from_hub = matches!(source, Source::Hub(_)) && arguments.adapter.is_none();
    let request = if is_from_hub && arguments.source.contains('/') {
        with_download(config, &copy, &arguments.source)
    } else {
        copy.clone()
    };

    let copy_from_here = || {
        // An import may take minutes, and a misspelt node must leave nothing behind.
        admin::call(config, &api::PULL, [], &PullRequest { dry_run: true, ..copy.clone() })?;
        let record = source.store(config, &copy.model, (arguments, consent), progress)?;
        accepted.apply(config, &record)?;
        wait_for_catalogue(config, &record)?;
        admin::call(config, &api::PULL, [], &copy)
    };
    let (pull, is_from_here) = match is_from_hub.then(|| admin::call(config, &api::PULL, [], &request)) {
        Some(Err(refusal)) if has_other_hub(&refusal) => (copy_from_here()?, true),
        Some(started) => (started?, false),
        None => (copy_from_here()?, true),
    };

    let model = &pull.model;
    for skipped in &pull.skipped {
        tables::inform(&format!("{} is left out: {}", skipped.node, skipped.reason));
    }
    tables::inform(&match pull.downloader {
        Some(_) => format!(
            "The cluster downloads {model}. It continues after Ctrl-C, and the same command shows it again."
        ),
        None if is_from_here => {
            format!("{model} is copied from this machine, which must stay awake. It continues after Ctrl-C.")
        }
        None => announce_copy(model, is_for_rented(config, &pull)),
    });
    let nodes = follow(progress, || {
        admin::call(config, &api::PULL_PROGRESS, [], &pull)
            .map_err(|error| error.context("cannot read the progress; repeat the command to resume the pull"))
    })?;
    ensure!(!nodes.is_empty(), "{model} did not arrive: the node has left the cluster");
    let has_failed_download = nodes.iter().any(|node| matches!(node.stage, Stage::Failed { .. }));
    if has_failed_download && !is_from_here && request.token.is_some() {
        tables::inform(
            "Rented machines never get your hub token. Pull a gated model to your own machine first; they copy it from there.",
        );
    }
    report(model, None, &pull.skipped, &nodes, json)
}

/// Lets a target download the model. A rented Mac gets a URL of this machine's hub, so that it names a company's model
/// to no other hub.
pub(super) fn with_download(config: &Config, copy: &PullRequest, source: &str) -> PullRequest {
    let may_be_rented = || {
        let targets = admin::call(config, &api::PULL, [], &PullRequest { dry_run: true, ..copy.clone() });
        targets.ok().is_none_or(|pull| is_for_rented(config, &pull))
    };

    let hub = hub();
    let url = hub.own_url(source).filter(|_| may_be_rented());
    PullRequest {
        source: Some(url.unwrap_or_else(|| source.to_owned())),
        token: hub.token.map(|secret| HubToken { endpoint: hub.endpoint, secret }),
        ..copy.clone()
    }
}

pub(super) fn has_other_hub(refusal: &anyhow::Error) -> bool {
    HubSource::means_other_hub(&refusal.to_string())
}

fn is_for_rented(config: &Config, pull: &Pull) -> bool {
    let nodes = admin::status(config).unwrap_or_default().nodes;
    nodes.iter().any(|node| node.role == MachineRole::Rented && pull.nodes.contains(&node.id))
}

pub(super) fn announce_copy(model: &ModelName, is_for_rented: bool) -> String {
    let way = if is_for_rented {
        ". A rented Mac takes it from the hub if it can, and otherwise copies it"
    } else {
        ", so it is copied, not downloaded"
    };
    format!("The cluster has {model}{way}. It continues after Ctrl-C.")
}

/// Prints the outcome on each node, and fails if one lacks the model. The JSON also has the fields of `record`.
pub(super) fn report(
    model: &ModelName,
    record: Option<&ModelRecord>,
    skipped: &[NodeProblem],
    nodes: &[NodeProgress],
    json: bool,
) -> anyhow::Result<()> {
    if json {
        let mut outcome = json!({ "name": model, "nodes": nodes, "skipped": skipped });
        if let (Some(fields), Value::Object(more)) = (outcome.as_object_mut(), json!(record)) {
            fields.extend(more);
        }
        tables::print_json(&outcome);
    }
    let mut failures = Vec::new();
    for node in nodes {
        let line = format!("{}: {}", node.node, describe(&node.stage));
        match node.stage {
            Stage::Ready | Stage::Stored { .. } if json => {}
            Stage::Ready | Stage::Stored { .. } => tables::say(&line),
            _ => failures.push(line),
        }
    }
    ensure!(failures.is_empty(), "{model} did not arrive on {}", failures.join("\nnor on "));
    Ok(())
}

/// Waits until the cluster offers exactly what was imported.
pub(super) fn wait_for_catalogue(config: &Config, record: &ModelRecord) -> anyhow::Result<()> {
    let name = &record.name;
    let is_offered = try_wait_until(CATALOGUE_TIMEOUT, || {
        let status = admin::status(config)?;
        let Some(listed) = status.model(name.as_str()) else {
            return Ok(false);
        };
        ensure!(
            listed.record.digests == record.digests,
            "{name} is stored here, but not copied: the cluster still has another version. Pull it again when this \
             machine's node runs"
        );
        Ok(!admin::call(config, &api::COPIES, [name], &())?.nodes.is_empty())
    })?;
    ensure!(
        is_offered,
        "{name} is stored here, but this machine does not offer it to the cluster: see `pomona doctor`"
    );
    Ok(())
}

/// Shows one bar for each node until the pull has ended, and returns the last stages.
pub(super) fn follow(
    progress: &Progress,
    poll: impl Fn() -> anyhow::Result<Vec<NodeProgress>>,
) -> anyhow::Result<Vec<NodeProgress>> {
    let mut bars = PullBars::new(progress);
    let nodes = follow_pull(poll, |nodes| {
        bars.show(nodes);
        Ok(())
    })?;
    bars.clear();
    Ok(nodes)
}
