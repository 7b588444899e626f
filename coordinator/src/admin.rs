//! The admin API: a handler for each route that `pomona_admin` declares, served on a Unix socket that admits only the
//! same user.

mod acceptance;
mod aliases;
pub(crate) mod audit;
mod backup;
mod batches;
mod caller;
mod clouds;
mod coordinators;
mod dials;
mod fallback;
mod gates;
mod handover;
mod history;
mod invitation;
mod keys;
mod knobs;
mod last_copies;
mod leases;
mod losses;
mod membership;
mod models;
mod offload;
mod operators;
mod overview;
mod own_copies;
mod placement;
mod prune;
mod pulls;
mod readable_copies;
mod routes;
mod sampling;
mod slo;
mod status;
mod tls;
mod truncation;
mod updates;
mod usage;
mod usage_copy;
mod versioned;
mod withdrawal;

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use pomona_admin::{AdminError, AdminSocket, Changed, Empty, ErrorCode, PING};
use pomona_api::Backend;
use pomona_decide::gates::GateOptions;
use pomona_decide::{Audited, ClusterState, Command, Reply};
use pomona_link::Authority;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::activity::audit::Chain;
use crate::activity::recent::ShedHistory;
use crate::coordinators::peers::Peers;
use crate::endpoint::backend::CoordinatorBackend;
use crate::endpoint::gather::Gatherer;
use caller::AdminCaller;
use routes::Routes;

/// Shared state of the admin API.
#[derive(Clone)]
pub(crate) struct Admin {
    pub(crate) backend: Arc<CoordinatorBackend>,
    pub(crate) authority: Arc<Authority>,
    pub(crate) authority_folder: PathBuf,
    pub(crate) state_folder: PathBuf,
    pub(crate) peers: Peers,
    pub(crate) blobs: crate::batches::blobs::Blobs,
    pub(crate) gatherer: Arc<Gatherer>,
    pub(crate) shed_history: ShedHistory,
    pub(crate) presence: tokio::sync::watch::Receiver<crate::activity::presence::PresenceLog>,
    /// Operator's settings for gates.
    pub(crate) choices: GateOptions,
    /// Log of operators' changes.
    pub(crate) audit: Chain,
    /// Log of requests sent to clouds.
    pub(crate) spills: Chain,
    pub(crate) listening: crate::ports::listening::Listening,
    pub(crate) team_listener: crate::ports::team_endpoint::TeamListener,
}

fn routes() -> Routes {
    Routes::new()
        .add(&PING, |_, [], ()| async { Ok(Empty {}) })
        .merge(acceptance::routes())
        .merge(aliases::routes())
        .merge(audit::routes())
        .merge(backup::routes())
        .merge(batches::routes())
        .merge(clouds::routes())
        .merge(coordinators::routes())
        .merge(fallback::routes())
        .merge(gates::routes())
        .merge(history::routes())
        .merge(invitation::routes())
        .merge(keys::routes())
        .merge(knobs::routes())
        .merge(last_copies::routes())
        .merge(dials::routes())
        .merge(leases::routes())
        .merge(losses::routes())
        .merge(membership::routes())
        .merge(models::routes())
        .merge(offload::routes())
        .merge(operators::routes())
        .merge(overview::routes())
        .merge(own_copies::routes())
        .merge(updates::routes())
        .merge(placement::routes())
        .merge(prune::routes())
        .merge(pulls::routes())
        .merge(sampling::routes())
        .merge(slo::routes())
        .merge(status::routes())
        .merge(tls::routes())
        .merge(truncation::routes())
        .merge(usage::routes())
}

/// Serves the admin API on `path` until `stop` is cancelled.
pub(crate) fn serve(
    path: &Path,
    admin: Admin,
    tasks: &mut JoinSet<()>,
    stop: CancellationToken,
) -> io::Result<()> {
    let socket = AdminSocket::bind(path)?;
    let service = admin.backend.admin.clone();
    tasks.spawn(crate::until_stop(&stop, usage::compaction::run(admin.clone())));
    let router = routes().into_router(admin);
    let attached = service.attach(router.clone());
    tasks.spawn(async move {
        let _attached = attached;
        stop.run_until_cancelled(socket.serve(router)).await;
    });
    Ok(())
}

/// State that includes everything acknowledged anywhere, for responses that decide something.
async fn current(admin: &Admin) -> Result<Arc<ClusterState>, AdminError> {
    require_member(admin)?;
    admin.backend.replica.read().await.map_err(no_quorum)
}

/// Coordinators that were given up together may still have a quorum among themselves.
fn require_member(admin: &Admin) -> Result<(), AdminError> {
    match admin.backend.suspension() {
        Some(suspension) => {
            Err(no_quorum(format!("{suspension}, so nothing was changed: see `pomona status`")))
        }
        None => Ok(()),
    }
}

/// Commits a command with its audit record, and returns the outcome.
async fn write(caller: &AdminCaller, command: Command) -> Result<Changed, AdminError> {
    require_member(caller)?;

    let replica = &caller.backend.replica;
    crate::membership::epoch::await_beginning(replica).await;
    let state = replica.known();
    let command = caller.origin.permit(&state, command)?;
    let record = audit::record_of(&state, &command, &caller.by);
    let audited = Command::Audited(Box::new(Audited { record, command }));
    match replica.write(audited).await {
        Ok(Reply::Done) => {
            // The caller's next request may come before the task that follows the state has run.
            crate::endpoint::keys::learn(caller.backend.access(), replica);
            Ok(Changed { changed: true })
        }
        Ok(Reply::Unchanged) => Ok(Changed { changed: false }),
        Ok(Reply::Refused(why)) => Err(conflict(why)),
        Err(error) => Err(no_quorum(error)),
    }
}

/// The request is invalid.
fn bad_request(why: impl Display) -> AdminError {
    AdminError::new(ErrorCode::BadRequest, why)
}

/// The request names an unknown node, key or model.
fn not_found(why: impl Display) -> AdminError {
    AdminError::new(ErrorCode::NotFound, why)
}

/// The cluster's state forbids the change.
fn conflict(why: impl Display) -> AdminError {
    AdminError::new(ErrorCode::Conflict, why)
}

/// The request is valid, but cannot be served now.
fn unavailable(why: impl Display) -> AdminError {
    AdminError::new(ErrorCode::Unavailable, why)
}

/// Raft could not read or commit.
fn no_quorum(why: impl Display) -> AdminError {
    AdminError::new(ErrorCode::NoQuorum, why)
}
