//! A pull that changes a served model: shows the update until the new version answers, or has failed.

use anyhow::{Context, bail};
use pomona_admin::models::{self as api, NodeProgress, Stage, UpdateProgress};
use pomona_admin::operators::WHOAMI;
use pomona_cluster_config::Config;
use pomona_common::{ModelRecord, ModelTask};
use pomona_link::coordinator_credentials::RemovalState;
use pomona_node::pull::{Served, withdraw_next_version};
use pomona_node::store::{is_being_promoted, next_folder, recorded, scan};

use super::remote::follow;
use super::{CATALOGUE_TIMEOUT, folder};
use crate::client::admin;
use crate::host::machine::Machine;
use crate::host::part::Part;
use crate::host::store_node;
use crate::host::wait::{try_wait_until, wait_until};
use crate::terminal::progress::Progress;
use crate::terminal::pull_bars::describe;

/// The cluster's models, as last known if it is out of reach, and those that a node without a cluster serves.
pub(super) fn served(config: &Config) -> Served {
    let machine = Machine::of(config);
    let status = admin::status(config).ok();
    // A rented machine's status has only the models that are placed on it.
    let is_complete = status.as_ref().is_some_and(|status| !status.restricted);
    let listed = status.into_iter().flat_map(|status| status.models);
    let mut models: Vec<_> = listed.map(|model| model.record).collect();
    if !is_complete {
        models.extend(pomona_node::saved_catalogue(&machine.node_folder()));
    }
    let is_alone = !machine.has_coordinator() && !machine.is_member();
    if is_alone && machine.runs(Part::Node) {
        models = scan(&folder(config));
    }
    let identity = machine.is_member().then(|| admin::get(config, &WHOAMI).ok());
    Served {
        models,
        is_read_only: machine.removal() != RemovalState::Member
            || identity.flatten().is_some_and(|identity| !identity.is_operator),
    }
}

/// Whether a pull has left a next version that waits to replace the served one.
pub(super) fn is_pending(config: &Config, pulled: &ModelRecord) -> bool {
    let next = recorded(&next_folder(&folder(config), &pulled.name), &pulled.name);
    next.is_some_and(|next| next.record == *pulled)
}

/// Follows the update that a pull has begun. A version that fails is withdrawn.
pub(super) fn finish(
    config: &Config,
    old: &ModelRecord,
    new: &ModelRecord,
    progress: &Progress,
) -> anyhow::Result<()> {
    let machine = Machine::of(config);
    let name = &new.name;
    if old.task() == ModelTask::Embedding && !old.digests.loads_like(&new.digests) {
        progress.inform(&format!(
            "warning: the new version of {name} gives other vectors: rebuild every index that was made with it"
        ));
    }
    let fetch = || admin::call(config, &api::UPDATE_PROGRESS, [name], &());
    let is_offered = machine.runs(Part::Node) || (machine.has_coordinator() && store_node::is_needed(config));
    let outcome = match fetch() {
        Ok(_) if is_offered => {
            progress.inform(&format!(
                "{name} has changed. The old version serves until the new one has loaded; keep this machine awake. The update continues after Ctrl-C."
            ));
            // The node offers it with its next scan, and until then there is no progress to show.
            let is_seen =
                |update: UpdateProgress| update.proposed.is_some() || update.current.digests == new.digests;
            let _ = try_wait_until(CATALOGUE_TIMEOUT, || fetch().map(is_seen));
            let stages = follow(progress, || Ok(stages(fetch()?, new)))
                .context("cannot read the progress; the update continues")?;
            outcome(&fetch()?, new, &stages)
        }
        _ => return Ok(()),
    };
    if let Err(why) = outcome {
        // A later pull may have taken its place.
        if is_pending(config, new) {
            withdraw_next_version(&folder(config), name)?;
        }
        bail!("{name} is not updated, and the old version keeps serving: {why}");
    }
    // A laptop that was not awaited follows by itself.
    let has_switched = || !is_pending(config, new) && !is_being_promoted(&folder(config), name);
    wait_until(CATALOGUE_TIMEOUT, has_switched);
    progress.inform(&format!("{name} is updated. Its placement and aliases stay, and other copies follow."));
    Ok(())
}

/// The holders' stages, and one for the cluster's switch, so that the wait ends with that.
fn stages(update: UpdateProgress, new: &ModelRecord) -> Vec<NodeProgress> {
    let cluster = |stage| NodeProgress { node: "the cluster".to_owned(), stage };
    let blocked = |reason: &str| cluster(Stage::Blocked { reason: reason.to_owned() });
    if update.current.digests == new.digests {
        return vec![cluster(Stage::Ready)];
    }
    // A later pull of the same files completes this one too.
    let is_other =
        |proposed: ModelRecord| proposed.digests != new.digests || proposed.created_s < new.created_s;
    if update.proposed.is_none_or(is_other) {
        return vec![blocked("it has not seen this version yet, or has a newer one")];
    }
    let mut stages = update.nodes;
    let has_failed = |node: &NodeProgress| matches!(node.stage, Stage::Failed { .. });
    if stages.is_empty() || !stages.iter().all(has_failed) {
        stages.push(blocked("it switches once its machines are ready and its coordinators run this Pomona"));
    }
    stages
}

fn outcome(update: &UpdateProgress, new: &ModelRecord, stages: &[NodeProgress]) -> Result<(), String> {
    if update.current.digests == new.digests {
        return Ok(());
    }
    let unready = stages.iter().filter(|node| node.stage != Stage::Ready);
    let reasons = unready.map(|node| format!("\n  {}: {}", node.node, describe(&node.stage)));
    Err(reasons.collect())
}
