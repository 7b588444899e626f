//! Decides whether a node may copy a model from another node on its own initiative. Such a copy is not part of the
//! placement plan, and changes no policy.

use pomona_common::{MachineRole, ModelName, ModelRecord, NodeId};

use crate::planner::inventory::Inventory;
use crate::planner::rejection::Rejected;
use crate::planner::site::sites;
use crate::state::ClusterState;

/// Checks that a node may start copying a model. `reserved` is the disk space, in bytes, needed by the copies that the
/// node has already requested.
pub fn admit_own_copy(
    state: &ClusterState,
    inventory: &Inventory,
    (node, model): (NodeId, &ModelRecord),
    reserved: u64,
    now_s: u64,
) -> Result<(), Rejected> {
    let sites = sites(state, inventory, now_s);
    let site = sites.get(&node).ok_or(Rejected::Away)?;
    match site.may_hold(model) {
        // The node's owner may fetch a model again after deleting it.
        Ok(()) | Err(Rejected::NotCopied | Rejected::NotStored) => {}
        // The owner may want an update that waits for mains.
        Err(Rejected::OtherContents) if site.is_outdated(model) && !site.has_failed(model) => {}
        Err(rejected) => return Err(rejected),
    }
    if site.stored(model).is_some() {
        return Ok(());
    }
    policy_allows_copy(state, node, &model.name)?;
    let has_source = sites.values().any(|other| other.stores_same(model));
    if !has_source || model.digests.is_adopted() {
        return Err(Rejected::NotStored);
    }
    site.could_store(model, reserved)?;
    if site.could_ever_run(model) {
        return Ok(());
    }
    // The node cannot run the model. `fits` produces the error that says why.
    site.fits(model, &[])
}

/// Checks the policy for a copy. The check is repeated while the copy runs, since an operator may change the policy.
pub fn policy_allows_copy(state: &ClusterState, node: NodeId, model: &ModelName) -> Result<(), Rejected> {
    let record = state.nodes.get(&node).filter(|record| record.approved);
    let role = record.ok_or(Rejected::Unapproved)?.role;
    if role == MachineRole::Rented && state.clouds.is_private(model) {
        return Err(Rejected::Private);
    }
    let policy = state.placement.policy(model);
    if !policy.is_in_pool(role) && !policy.pins.contains(&node) {
        return Err(Rejected::OtherPool(role));
    }
    Ok(())
}
