//! Commands on approvals, budgets and reservations of clouds.

use pomona_common::{CloudName, KeyId, ModelName, Money};

use crate::records::clouds::{Approval, CloudUsage, Open, Spill, SpillId, month_of};
use crate::records::reply::Reply;
use crate::state::ClusterState;

/// Limit on approved clouds.
const MAX_APPROVALS: usize = 32;
const ADDRESS_CHARS: usize = 512;

pub(super) fn approve(state: &mut ClusterState, cloud: &CloudName, approval: &Approval) -> Reply {
    if state.cluster.is_none() {
        return Reply::Refused("the cluster is not initialized yet: try again in a moment".into());
    }
    if approval.until_s <= approval.at_s {
        return Reply::Refused("an approval must end after it begins".into());
    }
    if approval.address.is_empty() || approval.address.chars().count() > ADDRESS_CHARS {
        return Reply::Refused(format!("an address must have 1 to {ADDRESS_CHARS} characters"));
    }
    let approvals = &mut state.clouds.approvals;
    if approvals.get(cloud) == Some(approval) {
        return Reply::Unchanged;
    }
    if approvals.len() >= MAX_APPROVALS && !approvals.contains_key(cloud) {
        return Reply::Refused(format!(
            "the limit of {MAX_APPROVALS} approved clouds is reached: revoke one with `pomona cloud revoke`"
        ));
    }
    approvals.insert(cloud.clone(), approval.clone());
    Reply::Done
}

pub(super) fn revoke(state: &mut ClusterState, cloud: &CloudName) -> Reply {
    match state.clouds.approvals.remove(cloud) {
        Some(_) => Reply::Done,
        None => Reply::Refused(format!("`{cloud}` is not approved; see `pomona cloud list`")),
    }
}

pub(super) fn set_private(state: &mut ClusterState, model: &ModelName, private: bool) -> Reply {
    if private && !state.catalogue.contains_key(model) {
        return Reply::Refused(format!("no model `{model}`; see `pomona models`"));
    }
    let marks = &mut state.clouds.private;
    let changed = if private { marks.insert(model.clone()) } else { marks.remove(model) };
    if changed { Reply::Done } else { Reply::Unchanged }
}

pub(super) fn set_budget(state: &mut ClusterState, key: KeyId, monthly: Option<Money>) -> Reply {
    if !state.keys.keys.contains_key(&key) {
        return Reply::Refused(format!("no key {key}; see `pomona key list`"));
    }
    let budgets = &mut state.clouds.budgets;
    let before = match monthly {
        Some(monthly) => budgets.insert(key, monthly),
        None => budgets.remove(&key),
    };
    if before == monthly { Reply::Unchanged } else { Reply::Done }
}

pub(super) fn reserve(state: &mut ClusterState, spill: &Spill) -> Reply {
    let reserved = &spill.reserved;
    let known = state.clouds.open.get(&spill.id);
    if known.is_some_and(|known| known.reserved == *reserved) {
        return Reply::Unchanged;
    }
    if let Some(why) = state.refuses_spill(spill) {
        return Reply::Refused(why);
    }
    let book = &mut state.clouds;
    book.open.retain(|_, open| !open.is_over(reserved.at_s));
    let of_cloud = book.spent.entry(reserved.cloud.clone()).or_default();
    let of_key = reserved.key.map(|key| book.of_keys.entry(key).or_default());
    // One month for both, also where a clock lags behind what was booked already.
    let latest = of_cloud.month.max(of_key.as_ref().map_or(0, |month| month.month));
    let month = latest.max(month_of(reserved.at_s));
    of_cloud.take(month, reserved);
    if let Some(of_key) = of_key {
        of_key.take(month, reserved);
    }
    let open = Open { reserved: reserved.clone(), month };
    book.open.insert(spill.id, open);
    book.spills.write(&spill.record);
    Reply::Done
}

/// Without a settlement, a request counts with all that was reserved.
pub(super) fn settle(state: &mut ClusterState, id: SpillId, took: &CloudUsage) -> Reply {
    let book = &mut state.clouds;
    let Some(open) = book.open.remove(&id) else {
        return Reply::Unchanged;
    };
    if let Some(month) = book.spent.get_mut(&open.reserved.cloud) {
        month.settle(&open, took);
    }
    if let Some(month) = open.reserved.key.and_then(|key| book.of_keys.get_mut(&key)) {
        month.settle(&open, took);
    }
    Reply::Done
}

pub(super) fn forget_key(state: &mut ClusterState, key: KeyId) {
    state.clouds.budgets.remove(&key);
    state.clouds.of_keys.remove(&key);
}

#[cfg(test)]
mod tests;
