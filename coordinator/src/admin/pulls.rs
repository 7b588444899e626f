//! Brings a model to nodes for an operator: one node downloads it, and the others copy it outside the plan.
//!
//! Nothing is stored for a pull. Its progress is read from the nodes, so any coordinator reports it, and repeating the
//! request resumes it.

mod copies;
mod progress;
mod targets;

use std::sync::Arc;

use parking_lot::Mutex;
use pomona_admin::models::{self as api, PULL_POLL_INTERVAL, Pull, PullRequest, Stage};
use pomona_admin::unknown_name;
use pomona_common::protocol::store::{StoreReply, StoreRequest};
use pomona_common::{ModelName, NodeId, limits};
use pomona_decide::{ClusterState, Command};
use tokio::task::{AbortHandle, JoinSet};

use self::progress::is_offered;
pub(super) use self::progress::{copying_stage, progress, waiting_stage};
use self::targets::{Candidate, candidates, downloader, select};
use super::audit::record_action;
use super::membership::named;
use super::models::call_store;
use super::{AdminCaller, AdminError, Routes, bad_request, conflict, current, not_found, unavailable};
use crate::nodes::model_updates::taken_name;
use crate::nodes::private_names;

const MAX_RUNNING_PULLS: usize = 16;

/// The pulls that this coordinator sees through. They end with its admin API.
#[derive(Default)]
struct Running {
    tasks: JoinSet<()>,
    pulls: Vec<(Pull, AbortHandle)>,
}

impl Running {
    fn has_room(&mut self) -> bool {
        while self.tasks.try_join_next().is_some() {}
        self.pulls.retain(|(_, task)| !task.is_finished());
        self.pulls.len() < MAX_RUNNING_PULLS
    }

    fn start(&mut self, admin: AdminCaller, pull: Pull, ends_privacy: bool) {
        if self.pulls.iter().any(|(other, task)| *other == pull && !task.is_finished()) {
            return;
        }
        let own = pull.clone();
        let task = self.tasks.spawn(async move {
            if let Err(error) = finish(&admin, &own, ends_privacy).await {
                tracing::warn!(model = %own.model, %error, "a pull did not finish");
            }
        });
        self.pulls.push((pull, task));
    }
}

pub(super) fn routes() -> Routes {
    let running = Arc::new(Mutex::new(Running::default()));
    Routes::new()
        .add(&api::PULL, move |admin, [], request| start(admin, request, running.clone()))
        .add(&api::PULL_PROGRESS, |admin, [], pull| async move { Ok(progress(&admin, &pull).await) })
}

async fn start(
    admin: AdminCaller,
    request: PullRequest,
    running: Arc<Mutex<Running>>,
) -> Result<Pull, AdminError> {
    if request.nodes.is_empty() && request.pools.is_empty() {
        return Err(bad_request("a pull needs a node or a pool"));
    }
    let state = current(&admin).await?;
    let chosen = request.nodes.iter().map(|name| named(&state, name).map_err(not_found));
    let chosen = chosen.collect::<Result<Vec<NodeId>, _>>()?;
    let candidates = candidates(&admin, &state, &request.model).await;
    let (targets, skipped) = select(&candidates, &chosen, &request.pools).map_err(conflict)?;
    let mut pull = Pull {
        model: request.model.clone(),
        nodes: targets.iter().map(|node| node.id).collect(),
        downloader: None,
        skipped,
    };
    if request.dry_run {
        return Ok(pull);
    }
    let lock = || running.lock();
    if !lock().has_room() {
        return Err(unavailable(format!(
            "{MAX_RUNNING_PULLS} pulls are running: pull again when one has finished"
        )));
    }
    let ends_privacy = request.ends_privacy;
    if !ends_privacy {
        keep_private_name(&state, &pull.model)?;
    }
    let mut downloading = None;
    if !is_offered(&admin, &pull.model) {
        if request.source.is_none() {
            let known = state.catalogue.keys().map(ModelName::as_str);
            return Err(if state.catalogue.contains_key(&pull.model) {
                conflict(format!("no connected node stores `{}`: pull it from its source", pull.model))
            } else {
                not_found(unknown_name("model", pull.model.as_str(), known))
            });
        }
        downloading = Some(downloader(&targets, request.token.is_some()).map_err(conflict)?);
    }
    // The audit record comes first, because a disconnect cancels this handler.
    let names = targets.iter().map(|node| node.name.as_str()).collect::<Vec<_>>().join(", ");
    record_action(&admin, "model.pull", pull.model.to_string(), names).await;
    if let Some(node) = downloading {
        download(&admin, node, request).await?;
        pull.downloader = Some(node.id);
    }
    tracing::info!(model = %pull.model, nodes = pull.nodes.len(), by = admin.by, "pull started");
    lock().start(admin, pull.clone(), ends_privacy);
    Ok(pull)
}

async fn download(admin: &AdminCaller, node: &Candidate, request: PullRequest) -> Result<(), AdminError> {
    let request = StoreRequest::Pull {
        model: request.model,
        source: request.source.unwrap_or_default(),
        token: node.trusted_with(request.token),
    };
    let reply = match admin.backend.sessions.get(node.id) {
        Some(connected) => call_store(&connected, request).await,
        None => Err("is not connected"),
    };
    match reply {
        Ok(StoreReply::Failed(why)) => Err(conflict(format!("{} cannot download it: {why}", node.name))),
        Ok(_) => Ok(()),
        Err(problem) => {
            Err(unavailable(format!("{} {problem}: see `pomona nodes`, and pull again", node.name)))
        }
    }
}

fn keep_private_name(state: &ClusterState, model: &ModelName) -> Result<(), AdminError> {
    match private_names::hidden_by(state, model) {
        Some(private) => Err(conflict(format!(
            "`{model}` leads to the private model `{private}`: take another name, or accept the loss with --yes (`\"ends_privacy\": true`)"
        ))),
        None => Ok(()),
    }
}

/// Adds a finished download that the leader leaves out for its name: an operator has chosen that name.
async fn list_download(admin: &AdminCaller, pull: &Pull) -> Option<()> {
    let id = pull.downloader?;
    let node = admin.backend.sessions.get(id)?;
    let record = node.snapshot().stored_as(&pull.model)?.clone();
    taken_name(&admin.backend.replica.known(), id, &record)?;
    let state = call_store(&node, StoreRequest::PullState(pull.model.clone())).await;
    if matches!(state, Ok(StoreReply::Done)) {
        // The next poll repeats a failed write.
        admin.backend.replica.write(Command::AddModel(record)).await.ok()?;
    }
    Some(())
}

/// Waits for the download, and then for the copies.
async fn finish(admin: &AdminCaller, pull: &Pull, ends_privacy: bool) -> Result<(), AdminError> {
    let downloaded = async {
        // Outlasts a disconnection of the downloader, which keeps downloading.
        while !is_offered(admin, &pull.model) {
            if let Some(Stage::Failed { reason }) = progress(admin, pull).await.pop().map(|node| node.stage) {
                return Err(conflict(reason));
            }
            // The name may have become private during the download.
            if !ends_privacy {
                keep_private_name(&admin.backend.replica.known(), &pull.model)?;
            }
            list_download(admin, pull).await;
            tokio::time::sleep(PULL_POLL_INTERVAL).await;
        }
        Ok(())
    };
    tokio::time::timeout(limits::COPY_TIMEOUT, downloaded).await.map_err(unavailable)??;

    copies::follow(admin, pull).await
}
