//! Listing and removal of coordinators.

use axum::Router;
use axum::extract::Path as UrlPath;
use axum::routing::{delete, get};
use pomona_decide::Command;
use pomona_raft::{Replica, STORED, Transport};
use serde_json::{Value, json};

use super::{Admin, AdminCaller, Answer, Json, bad_request, write};
use crate::peers::Peers;

pub(super) fn routes() -> Router<Admin> {
    Router::new()
        .route("/admin/v1/coordinators", get(list))
        .route("/admin/v1/coordinators/{number}", delete(remove))
}

async fn list(admin: AdminCaller) -> Json {
    let listed = listed(&admin.backend.replica, &admin.peers);
    Json(listed.into())
}

async fn remove(admin: AdminCaller, UrlPath(number): UrlPath<String>) -> Answer {
    match number.parse() {
        Ok(number) => write(&admin, Command::RemoveCoordinator(number)).await,
        Err(_) => {
            let why = format!("`{number}` is not a coordinator's number; see `pomona coordinator list`");
            Err(bad_request(why))
        }
    }
}

/// All coordinators as seen from here; without a quorum this may be out of date.
pub(super) fn listed(replica: &Replica, peers: &Peers) -> Vec<Value> {
    let state = replica.known();
    let (members, leader, connected) = (replica.members(), replica.leader(), peers.peers());
    let records = state.coordinators.iter();
    records
        .map(|(number, record)| {
            let itself = *number == replica.number();
            json!({
                "number": number,
                "name": record.name,
                "address": record.address,
                "laptop": record.laptop,
                "votes": members.voters.contains(number),
                "behind": members.learners.get(number),
                "leads": leader == Some(*number),
                "connected": itself || connected.contains(number),
                "this": itself,
                "stored_version": if itself { Some(u16::from(STORED)) } else { peers.version(*number) },
            })
        })
        .collect()
}
