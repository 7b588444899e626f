//! `pull-for-page`: brings a model of the hub to the machine that suits it, with progress as lines of JSON.

use std::io::Read;
use std::sync::Arc;

use anyhow::{Context, bail};
use parking_lot::Mutex;
use pomona_admin::ErrorCode;
use pomona_admin::models::{self as api, NodeProgress, Pull, PullRequest, RemovalScope, Stage};
use pomona_cluster_config::Config;
use pomona_common::{ModelName, ModelRecord};
use pomona_node::pull::{Hit, Progress, PullError};
use serde_json::json;

use super::remote::{has_other_hub, wait_for_catalogue, with_download};
use super::taken_name::{AcceptedName, confirm_name};
use super::{hub, puller};
use crate::client::admin;
use crate::client::pulls::follow_pull;
use crate::host::machine::Machine;
use crate::host::part::Part;
use crate::host::settings::running_config;
use crate::models::losses::Consent;
use crate::models::{fleet, hub_search};
use crate::terminal::pull_bars::describe;
use crate::terminal::tables;

/// The other node that a cancellation has to stop.
type Downloader = Arc<Mutex<Option<String>>>;

/// What replaces a download that another node cannot be asked for.
#[derive(Debug, PartialEq, Eq)]
enum Detour {
    StoreHere,
    CopyFromHere,
}

/// The page has asked about what the name loses.
pub(crate) fn pull_for_page(config: &Config, model: &ModelName) -> anyhow::Result<()> {
    let config = &running_config(&running_config(config, Part::Coordinator), Part::Node);
    let accepted = confirm_name(config, model, Consent::Given)?;
    let downloader = Downloader::default();
    end_with_input(config.clone(), model.clone(), downloader.clone());
    let Some(node) = other_destination(config, model)? else {
        return store_here(config, model, accepted).map(drop);
    };
    let copy = PullRequest {
        model: model.clone(),
        source: None,
        token: None,
        nodes: vec![node.clone()],
        pools: Vec::new(),
        dry_run: false,
        ends_privacy: accepted.ends_privacy,
    };
    let download = with_download(config, &copy, model.as_str());
    // The lock keeps a cancellation from overtaking the start.
    let mut stopped_on = downloader.lock();
    let started = admin::call(config, &api::PULL, [], &download);
    *stopped_on = started.is_ok().then(|| node.clone());
    drop(stopped_on);
    match started {
        Ok(pull) => {
            let stage = follow(config, &pull);
            *downloader.lock() = None;
            match stage? {
                Stage::Failed { reason } if PullError::means_unreachable(&reason) => {}
                stage => return outcome(&node, &stage),
            }
        }
        Err(error) => match detour(&error) {
            Some(Detour::StoreHere) => return store_here(config, model, accepted).map(drop),
            Some(Detour::CopyFromHere) => {}
            None => return Err(error),
        },
    }
    // The destination has no way to this hub, so it copies the model from here.
    wait_for_catalogue(config, &store_here(config, model, accepted)?)?;
    let pull = admin::call(config, &api::PULL, [], &copy)
        .with_context(|| format!("{model} is stored on this machine, but not copied to {node}"))?;
    outcome(&node, &follow(config, &pull)?)
}

fn detour(refusal: &anyhow::Error) -> Option<Detour> {
    // Without a grant, a copy cannot be asked for either.
    if admin::code(refusal)? == ErrorCode::Forbidden {
        return Some(Detour::StoreHere);
    }
    has_other_hub(refusal).then_some(Detour::CopyFromHere)
}

/// Ends this process with its input. A line before that is a cancellation; without one the server has ended, and
/// another node's download goes on.
fn end_with_input(config: Config, model: ModelName, downloader: Downloader) {
    std::thread::spawn(move || {
        let is_cancelled = std::io::stdin().read_exact(&mut [0]).is_ok();
        let mut downloader = downloader.lock();
        if let Some(node) = downloader.take().filter(|_| is_cancelled)
            && let Err(error) = cancel_download(&config, &model, node)
        {
            tables::complain(&error.context("the download could not be stopped"));
        }
        #[expect(clippy::exit, clippy::disallowed_methods, reason = "a download blocks the main thread")]
        std::process::exit(1);
    });
}

fn cancel_download(config: &Config, model: &ModelName, node: String) -> anyhow::Result<()> {
    let scope = RemovalScope::Nodes(vec![node]);
    let removal: api::Removal = admin::call(config, &api::REMOVE_COPIES, [model], &scope)?;
    match removal.failed.first() {
        Some(problem) => bail!("{}: {}", problem.node, problem.reason),
        None => Ok(()),
    }
}

/// Returns `None` if the model belongs on this machine, fits none, or is an update, which only this machine can offer.
fn other_destination(config: &Config, model: &ModelName) -> anyhow::Result<Option<String>> {
    let status = admin::status(config).unwrap_or_default();
    let groups = fleet::of_cluster(&status, Machine::of(config).node_id().ok().as_deref());
    let mut members = groups.iter().flat_map(|group| &group.members);
    if status.model(model.as_str()).is_some() || members.all(|member| member.is_own) {
        return Ok(None);
    }
    let hit = Hit { name: model.clone(), downloads: None, pipeline: None };
    let shape = hub_search::judge(&hit, &hub().preview(model)?).shape;
    let member = shape.and_then(|shape| fleet::destination(&shape, &groups));
    Ok(member.filter(|member| !member.is_own).map(|member| member.name.clone()))
}

fn store_here(config: &Config, model: &ModelName, accepted: AcceptedName) -> anyhow::Result<ModelRecord> {
    let mut print = |Progress { file, done, total }| {
        tables::say(&json!(Stage::Downloading { file, done, total }).to_string());
    };
    let snapshot = hub().snapshot(&model.clone().into())?;
    let mut puller = puller(config)?;
    // The page asks before the download, when only the name is known.
    puller.confirm_replacement = Some(Box::new(|old, new| {
        if new.drops_adapter_of(old) {
            let name = &new.name;
            return Err(format!(
                "{name} would lose its adapter: to accept that, run `pomona pull {name}` in a terminal"
            ));
        }
        Ok(())
    }));
    let record = puller.pull(&snapshot, model, &mut print)?;
    accepted.apply(config, &record)?;
    Ok(record)
}

/// Prints the progress of a pull to one node, and returns its last stage.
fn follow(config: &Config, pull: &Pull) -> anyhow::Result<Stage> {
    let last = follow_pull(
        || {
            admin::call(config, &api::PULL_PROGRESS, [], pull)
                .context("cannot read the progress; pull again to resume")
        },
        |nodes| print_stage(nodes).map(drop),
    )?;
    print_stage(&last)
}

fn print_stage(nodes: &[NodeProgress]) -> anyhow::Result<Stage> {
    let node = nodes.first().context("the node has left the cluster")?;
    tables::say(&json!(node).to_string());
    Ok(node.stage.clone())
}

fn outcome(node: &str, stage: &Stage) -> anyhow::Result<()> {
    match stage {
        Stage::Ready | Stage::Stored { .. } => Ok(()),
        stage => bail!("{node}: {}", describe(stage)),
    }
}

#[cfg(test)]
mod tests {
    use pomona_admin::AdminError;

    use super::*;

    #[test]
    fn a_viewer_downloads_on_this_machine() {
        for (code, message, expected) in [
            (ErrorCode::Forbidden, "", Some(Detour::StoreHere)),
            (ErrorCode::Conflict, "mini-1 cannot take the model", None),
            (ErrorCode::Unavailable, "16 pulls are running", None),
            (ErrorCode::NoQuorum, "", None),
        ] {
            let refusal = anyhow::Error::from(AdminError::new(code, message));
            assert_eq!(detour(&refusal), expected, "{code:?}: {message}");
        }
    }
}
