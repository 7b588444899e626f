//! `model pull --node` and `--pool`: starts a pull in the cluster, and shows its progress.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use indicatif::ProgressBar;
use pomona_admin::ErrorCode;
use pomona_admin::models::{self as api, NodeProblem, NodeProgress, Pull, PullRequest, Stage};
use pomona_cluster_config::Config;
use pomona_common::protocol::store::HubToken;
use pomona_common::{MachineRole, ModelName, ModelRecord};
use serde_json::{Value, json};

use super::{CATALOGUE_TIMEOUT, Source, hub};
use crate::arguments::PullArguments;
use crate::client::admin;
use crate::client::pulls::{self, follow_pull};
use crate::host::wait::try_wait_until;
use crate::terminal::progress::Progress;
use crate::terminal::{format, tables};

/// Interval between lines of progress where there is no terminal for bars.
const LINE_INTERVAL: Duration = Duration::from_secs(10);

pub(super) fn pull(
    config: &Config,
    arguments: &PullArguments,
    json: bool,
    progress: &Progress,
) -> anyhow::Result<()> {
    let source = Source::of(&arguments.source)?;
    let is_pool = |role: &MachineRole| arguments.pools.contains(&role.to_string());
    let mut request = PullRequest {
        model: source.name(&arguments.source, arguments.name.as_deref())?,
        source: None,
        token: None,
        nodes: arguments.nodes.clone(),
        pools: MachineRole::ALL.into_iter().filter(is_pool).collect(),
        dry_run: false,
    };
    let is_import = !matches!(source, Source::Hub(_));
    if is_import {
        // An import may take minutes, and a misspelt node must leave nothing behind.
        start(config, &PullRequest { dry_run: true, ..request.clone() })?;
        let record = source.store(config, &request.model, progress)?;
        wait_for_catalogue(config, &record)?;
    } else if arguments.source.contains('/') {
        let hub = hub();
        request.source = Some(arguments.source.clone());
        request.token = hub.token.map(|secret| HubToken { endpoint: hub.endpoint, secret });
    }
    let pull = start(config, &request)?;
    let model = &pull.model;
    for skipped in &pull.skipped {
        tables::inform(&format!("{} is left out: {}", skipped.node, skipped.reason));
    }
    tables::inform(&match pull.downloader {
        Some(_) => format!(
            "The cluster downloads {model}. It continues after Ctrl-C, and the same command shows it again."
        ),
        None if is_import => {
            format!("{model} is copied from this machine, which must stay awake. It continues after Ctrl-C.")
        }
        None => {
            format!("The cluster has {model}, so it is copied, not downloaded. It continues after Ctrl-C.")
        }
    });
    let nodes = follow(progress, || {
        admin::call(config, &api::PULL_PROGRESS, [], &pull)
            .map_err(|error| error.context("cannot read the progress; repeat the command to resume the pull"))
    })?;
    let has_failed_download = nodes.iter().any(|node| matches!(node.stage, Stage::Failed { .. }));
    if has_failed_download && request.token.is_some() {
        tables::inform(
            "Rented machines never get your hub token. Pull a gated model to your own machine first; they copy it from there.",
        );
    }
    report(model, None, &pull.skipped, &nodes, json)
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

fn start(config: &Config, request: &PullRequest) -> anyhow::Result<Pull> {
    match admin::call(config, &api::PULL, [], request) {
        Err(error) if admin::code(&error) == Some(ErrorCode::UnknownRoute) => bail!(
            "the coordinator is too old for --node and --pool: update it, or pull the model here and run `pomona model place {} --pin NODE`",
            request.model
        ),
        started => started,
    }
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
    let mut bars = Bars { progress, by_node: BTreeMap::new(), last_line: None };
    let nodes = follow_pull(poll, |nodes| {
        bars.show(nodes);
        Ok(())
    })?;
    bars.by_node.values().for_each(ProgressBar::finish_and_clear);
    Ok(nodes)
}

/// A bar for each node; without a terminal, a line for each now and then.
struct Bars<'a> {
    progress: &'a Progress,
    by_node: BTreeMap<String, ProgressBar>,
    last_line: Option<Instant>,
}

impl Bars<'_> {
    fn show(&mut self, nodes: &[NodeProgress]) {
        let is_line_due = self.last_line.is_none_or(|at| at.elapsed() >= LINE_INTERVAL);
        for NodeProgress { node, stage } in nodes {
            let bar = self.by_node.entry(node.clone()).or_insert_with(|| self.progress.bytes());
            let line = match stage {
                // The next plan usually ends this state.
                Stage::Blocked { reason } => format!("{node}: waiting ({reason})"),
                _ => format!("{node}: {}", describe(stage)),
            };
            let (done, total) = pulls::bytes(stage).unwrap_or_default();
            if bar.is_hidden() && is_line_due {
                let amount = (total > 0)
                    .then(|| format!(", {} of {}", format::gib(done as f64), format::gib(total as f64)));
                tables::inform(&format!("{line}{}", amount.unwrap_or_default()));
                self.last_line = Some(Instant::now());
            }
            bar.set_message(line);
            bar.set_length(total.max(done));
            bar.set_position(done);
        }
    }
}

pub(super) fn describe(stage: &Stage) -> String {
    match stage {
        Stage::Downloading { file, .. } => format!("downloading {file}").trim_end().to_owned(),
        Stage::Copying { .. } => "copying".to_owned(),
        Stage::Loading { .. } => "loading".to_owned(),
        Stage::Ready => "ready".to_owned(),
        Stage::Stored { reason } => format!("stored, not loaded: {reason}"),
        Stage::Blocked { reason } | Stage::Failed { reason } => reason.clone(),
    }
}
