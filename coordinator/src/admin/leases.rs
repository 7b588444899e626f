//! Leases of rented nodes.

use axum::Router;
use axum::body::Bytes;
use axum::extract::Path as UrlPath;
use axum::routing::{post, put};
use pomona_clocks::wall_s;
use pomona_decide::{Command, Lease, lease};
use serde::Deserialize;

use super::membership::find;
use super::{Admin, AdminCaller, Answer, current, parsed, write};

pub(super) fn routes() -> Router<Admin> {
    Router::new()
        .route("/admin/v1/nodes/{node}/lease", put(set).delete(remove))
        .route("/admin/v1/nodes/{node}/eviction", post(evict))
}

/// A lease from now on.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Wanted {
    /// Seconds until it ends.
    ends_in_s: u64,
    /// Seconds before the end at which the drain begins.
    #[serde(default = "usual_drain_s")]
    drain_s: u64,
}

fn usual_drain_s() -> u64 {
    lease::DRAIN_S
}

impl Wanted {
    pub(super) fn from(self, now_s: u64) -> Lease {
        Lease::until(now_s.saturating_add(self.ends_in_s), self.drain_s)
    }
}

async fn set(admin: AdminCaller, UrlPath(node): UrlPath<String>, body: Bytes) -> Answer {
    let wanted: Wanted = parsed(&body)?;
    let now_s = wall_s();
    change(&admin, &node, Some(wanted.from(now_s)), now_s).await
}

async fn remove(admin: AdminCaller, UrlPath(node): UrlPath<String>) -> Answer {
    change(&admin, &node, None, wall_s()).await
}

async fn change(admin: &AdminCaller, node: &str, lease: Option<Lease>, now_s: u64) -> Answer {
    let node = find(admin, node).await?;
    write(admin, Command::SetLease { node, lease, now_s }).await
}

async fn evict(admin: AdminCaller, UrlPath(node): UrlPath<String>) -> Answer {
    let node = find(&admin, &node).await?;
    let state = current(&admin).await?;
    if !state.leases.of_nodes.contains_key(&node) {
        let now_s = wall_s();
        let lease = Some(Lease::until(now_s + lease::DRAIN_S, lease::DRAIN_S));
        write(&admin, Command::SetLease { node, lease, now_s }).await?;
    }
    let (seen, now_s) = (None, wall_s());
    write(&admin, Command::Evict { node, seen, now_s }).await
}
