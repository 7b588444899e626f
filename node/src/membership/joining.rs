//! Joining and leaving a cluster, as far as the state folder is concerned.

use std::fs;
use std::net::SocketAddr;

use pomona_cluster_config::Config;
use pomona_link::join::{self, Joined};
use pomona_link::{Authority, JoinToken, LinkError, Membership};

use crate::kv::disk_cache;
use crate::membership::lease;
use crate::{NodeError, files, node_id, state_error};

/// Joins a token's cluster through a coordinator, and stores the membership below the state folder for the next start.
///
/// # Errors
/// The coordinator is not reached or refuses, or this machine belongs to a cluster already.
pub async fn join_cluster(
    config: &Config,
    token: &JoinToken,
    coordinator: SocketAddr,
    name: &str,
) -> Result<Joined, NodeError> {
    let state = config.state_folder();
    let folder = state.node();
    lease::finish(&folder).map_err(state_error(&folder))?;
    fs::create_dir_all(&folder).map_err(state_error(&folder))?;
    if state.has_coordinator() {
        return Err(match Authority::open(&state.authority()) {
            Ok(authority) if authority.cluster() == token.cluster() => NodeError::OwnCoordinator,
            _ => NodeError::OwnCluster(config.state.clone()),
        });
    }
    let place = state.membership();
    let (id_file, key_file) = (state.own_id(), state.join_key());
    let own = Membership::open(&place)?;
    join::check_cluster(token, own.as_ref().map(Membership::cluster))?;
    let id = match &own {
        Some(membership) => membership.node(),
        None => node_id(&id_file)?,
    };
    // The key is on disk before it is sent: a lost answer can be asked for again.
    let applicant = join::Applicant::open(&key_file, id, name.to_owned())?;
    let joined = match join::join(coordinator, token, &applicant).await {
        // A revoked id and key are refused for ever: the token lets the machine in under new ones.
        Err(LinkError::Revoked) => {
            for gone in [&state.dashboard_sessions(), &state.node_blobs(), &place, &id_file, &key_file] {
                files::remove(gone).map_err(state_error(gone))?;
            }
            let applicant = join::Applicant::open(&key_file, node_id(&id_file)?, name.to_owned())?;
            join::join(coordinator, token, &applicant).await?
        }
        joined => joined?,
    };
    match &joined {
        Joined::Node { membership, .. } => {
            // A repeated join keeps the lease.
            if own.is_none() || membership.node() != id {
                lease::forget(&folder).map_err(state_error(&folder))?;
            }
            membership.save(&place)?;
        }
        Joined::Coordinator(commission) => {
            commission.save(&state.authority())?;
        }
    }
    Ok(joined)
}

/// Lets the node of a coordinator's machine do without the cluster's authority. It keeps its id.
///
/// # Errors
/// The authority cannot be read, or the membership not written.
pub fn issue_own_membership(config: &Config, coordinators: Vec<SocketAddr>) -> Result<(), NodeError> {
    let state = config.state_folder();
    let folder = state.node();
    let place = state.membership();
    if Membership::open(&place)?.is_some() {
        return Ok(());
    }
    fs::create_dir_all(&folder).map_err(state_error(&folder))?;
    let authority = Authority::open(&state.authority())?;
    Membership::issue(&authority, node_id(&state.own_id())?, coordinators)?.save(&place)?;
    Ok(())
}

/// Deletes the identity, the dashboard's sessions, the disk cache, the tuning records and the blobs of a stopped node. A
/// rented machine loses its models too; any other keeps them.
///
/// # Errors
/// Something cannot be removed.
pub fn leave_cluster(config: &Config) -> Result<(), NodeError> {
    let state = config.state_folder();
    let folder = state.node();
    lease::destroy_if_rented(&folder).map_err(state_error(&folder))?;
    disk_cache::erase(&folder).map_err(state_error(&folder))?;
    // The membership goes last: while it is there, the command can be repeated.
    for path in [
        state.dashboard_sessions(),
        state.node_blobs(),
        state.join_key(),
        state.tuning(),
        state.own_id(),
        state.membership(),
    ] {
        files::remove(&path).map_err(state_error(&path))?;
    }
    Ok(())
}
