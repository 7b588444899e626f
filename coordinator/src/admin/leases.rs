//! Leases of rented nodes.

use pomona_admin::Changed;
use pomona_admin::leases::{self as api, Eviction, LeaseTerms};
use pomona_clocks::{latest_s, wall_s};
use pomona_decide::{Command, Lease, lease};

use super::last_copies::lost_with;
use super::membership::find;
use super::readable_copies::checked_inventory;
use super::{AdminCaller, AdminError, Routes, current, write};

pub(super) fn routes() -> Routes {
    Routes::new().add(&api::SET, set).add(&api::REMOVE, remove).add(&api::EVICT, evict)
}

async fn set(admin: AdminCaller, [node]: [String; 1], terms: LeaseTerms) -> Result<Changed, AdminError> {
    change(&admin, &node, Some(terms)).await
}

async fn remove(admin: AdminCaller, [node]: [String; 1], (): ()) -> Result<Changed, AdminError> {
    change(&admin, &node, None).await
}

async fn change(admin: &AdminCaller, node: &str, terms: Option<LeaseTerms>) -> Result<Changed, AdminError> {
    let node = find(admin, node).await?;
    let now_s = wall_s();
    let lease = terms.map(|terms| terms.starting_at(latest_s()));
    write(admin, Command::SetLease { node, lease, now_s }).await
}

async fn evict(admin: AdminCaller, [node]: [String; 1], (): ()) -> Result<Eviction, AdminError> {
    let node = find(&admin, &node).await?;
    let state = current(&admin).await?;
    // Before the command: afterwards the node's store is empty.
    let lost = lost_with(&admin, &checked_inventory(&admin, node).await, node);
    if !state.leases.of_nodes.contains_key(&node) {
        let now_s = wall_s();
        let lease = Some(Lease::until(now_s + lease::DRAIN_S, lease::DRAIN_S));
        write(&admin, Command::SetLease { node, lease, now_s }).await?;
    }
    let (seen, now_s) = (None, wall_s());
    let Changed { changed } = write(&admin, Command::Evict { node, seen, now_s }).await?;
    Ok(Eviction { changed, lost })
}
