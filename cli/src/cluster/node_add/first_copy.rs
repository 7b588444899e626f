//! Brings one of the cluster's models to a new node, so that it answers at once.

use std::cmp::Reverse;
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use pomona_admin::models::{self as api, Pull, PullRequest, Stage};
use pomona_admin::placement::{PLAN, PlannedModel};
use pomona_admin::status::{NodeStatus, Status};
use pomona_cluster_config::Config;
use pomona_common::{MachineRole, ModelName, ModelTask};
use pomona_decide::Replicas;

use crate::client::admin;
use crate::client::pulls::follow_pull;
use crate::host::interrupt::{self, Interrupted};
use crate::models::fleet;
use crate::terminal::progress::Progress;
use crate::terminal::pull_bars::PullBars;
use crate::terminal::{format, tables};

/// Models to try, since each one that does not fit costs a wait.
const MAX_ATTEMPTS: usize = 3;
/// The copy continues in the cluster after this.
const WAIT_TIMEOUT: Duration = Duration::from_hours(6);

/// Returns the model that answers there, or `None` if the cluster has none for this node.
pub(super) fn bring(config: &Config, node: &NodeStatus) -> anyhow::Result<Option<ModelName>> {
    let (plan, status) = (admin::get(config, &PLAN)?, admin::status(config)?);
    let (mut attempts, mut failure) = (0, None);
    for model in candidates(&plan.models, &status, node) {
        // A private model is refused here, as is one without a connected copy.
        let Ok(pull) = start(config, model, node) else {
            continue;
        };
        let bytes = status.model(model.name.as_str()).map_or(0, |listed| listed.record.disk_bytes());
        tables::inform(&format!(
            "Copying {} ({}). It continues after Ctrl-C.",
            model.name,
            format::gib(bytes as f64)
        ));
        match follow(config, &pull) {
            Ok(Ok(())) => return Ok(Some(pull.model)),
            Ok(Err(reason)) => failure = Some(format!("{} does not answer there: {reason}", model.name)),
            Err(error) if error.is::<Interrupted>() => bail!("the copy of {} continues", model.name),
            Err(error) => return Err(error),
        }
        attempts += 1;
        if attempts == MAX_ATTEMPTS {
            break;
        }
    }
    failure.map_or(Ok(None), |failure| Err(anyhow::Error::msg(failure)))
}

/// Models that the planner has placed there, then chat models, each by their last use. A number of replicas is
/// the operator's choice, and gets no extra copy. So is whether a rented Mac gets a model that is not public.
fn candidates<'a>(models: &'a [PlannedModel], status: &Status, node: &NodeStatus) -> Vec<&'a PlannedModel> {
    let hardware = fleet::hardware_of(node);
    let ranked = models.iter().filter_map(|model| {
        let (listed, policy) = (status.model(model.name.as_str())?, &model.policy);
        let is_allowed = policy.replicas.0 == Replicas::Everywhere
            && (policy.pools.is_empty() || policy.pools.contains(&node.role))
            && (listed.is_public || node.role != MachineRole::Rented || !policy.pools.is_empty())
            && !listed.record.digests.is_adopted()
            && hardware.is_none_or(|hardware| hardware.fits(&listed.record));
        let is_planned = is_planned(model, node);
        let rank = (is_planned, listed.task == Some(ModelTask::Chat), model.used_s);
        (is_planned || is_allowed).then_some((Reverse(rank), model))
    });
    let mut ranked: Vec<_> = ranked.collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, model)| model).collect()
}

fn is_planned(model: &PlannedModel, node: &NodeStatus) -> bool {
    model.holders.iter().any(|holder| holder.node == node.id)
}

fn start(config: &Config, model: &PlannedModel, node: &NodeStatus) -> anyhow::Result<Pull> {
    if is_planned(model, node) {
        return Ok(Pull {
            model: model.name.clone(),
            nodes: vec![node.id],
            downloader: None,
            skipped: Vec::new(),
        });
    }
    let request = PullRequest {
        model: model.name.clone(),
        source: None,
        token: None,
        nodes: vec![node.id.to_string()],
        pools: Vec::new(),
        dry_run: false,
        ends_privacy: false,
    };
    admin::call(config, &api::PULL, [], &request)
}

/// The inner error is the reason why the model does not answer.
fn follow(config: &Config, pull: &Pull) -> anyhow::Result<Result<(), String>> {
    let progress = Progress::default();
    let mut bars = PullBars::new(&progress);
    let began = Instant::now();
    let last = follow_pull(
        || {
            interrupt::check()?;
            admin::call(config, &api::PULL_PROGRESS, [], pull)
        },
        |nodes| {
            bars.show(nodes);
            ensure!(began.elapsed() < WAIT_TIMEOUT, "the copy of {} continues", pull.model);
            Ok(())
        },
    )?;
    bars.clear();

    match last.into_iter().next().map(|node| node.stage) {
        None => bail!("the node has left the cluster"),
        Some(Stage::Ready) => Ok(Ok(())),
        Some(Stage::Stored { reason } | Stage::Blocked { reason } | Stage::Failed { reason }) => {
            Ok(Err(reason))
        }
        Some(Stage::Downloading { .. } | Stage::Copying { .. } | Stage::Loading { .. }) => {
            bail!("the copy of {} continues", pull.model)
        }
    }
}

#[cfg(test)]
mod tests {
    use pomona_admin::placement::{Holder, Policy};
    use pomona_admin::status::ModelStatus;

    use super::*;
    use crate::inspect::status::fixtures;
    use crate::models::fit::cases::cases;

    fn unplaced(name: &ModelName, used_s: u64) -> PlannedModel {
        PlannedModel {
            name: name.clone(),
            policy: Policy::default(),
            used_s,
            holders: Vec::new(),
            unplaced: None,
            unmet_pins: Vec::new(),
        }
    }

    #[test]
    fn only_a_model_that_fits_is_copied() {
        for case in cases() {
            let listed = ModelStatus { record: case.record(), ..fixtures::model("model", 0, 0) };
            let models = [unplaced(&listed.record.name, 0)];
            let status = Status { models: vec![listed], ..Status::default() };
            assert_eq!(!candidates(&models, &status, &case.node()).is_empty(), case.fits, "{case:?}");
        }
    }

    #[test]
    fn the_planners_choice_comes_first_and_policies_hold() {
        let node = fixtures::node("mini", &[]);
        let (mut status, mut models) = (Status::default(), Vec::new());
        for (name, used_s) in [("old", 1), ("recent", 5), ("embedder", 9), ("pooled", 9), ("planned", 0)] {
            let mut listed = fixtures::model(name, 1, 8192);
            listed.task = Some(ModelTask::Chat);
            models.push(unplaced(&listed.record.name, used_s));
            status.models.push(listed);
        }
        status.models[2].task = Some(ModelTask::Embedding);
        models[3].policy.pools.insert(MachineRole::Laptop);
        models[4].holders.push(Holder {
            node: node.id,
            name: node.name.clone(),
            loaded: Some(false),
            copying: true,
            reason: String::new(),
        });

        let found = candidates(&models, &status, &node);

        let names: Vec<_> = found.iter().map(|model| model.name.as_str()).collect();
        assert_eq!(names, ["planned", "recent", "old", "embedder"]);
    }

    #[test]
    fn a_rented_mac_gets_a_model_that_is_not_public_only_if_a_pool_names_it() {
        for (role, is_public, pool, is_chosen) in [
            (MachineRole::Rented, false, None, false),
            (MachineRole::Rented, false, Some(MachineRole::Rented), true),
            (MachineRole::Rented, true, None, true),
            (MachineRole::Rack, false, None, true),
        ] {
            let listed = ModelStatus { is_public, ..fixtures::model("model", 1, 8192) };
            let mut models = [unplaced(&listed.record.name, 0)];
            models[0].policy.pools.extend(pool);
            let status = Status { models: vec![listed], ..Status::default() };
            let node = NodeStatus { role, ..fixtures::node("mini", &[]) };
            assert_eq!(
                !candidates(&models, &status, &node).is_empty(),
                is_chosen,
                "{role} {is_public} {pool:?}"
            );
        }
    }
}
