//! Finds the keys and approvals that are in use and near their end.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use pomona_admin::Access;
use pomona_admin::attention::endings::{Ending, IN_USE_S, of_clouds, of_keys};
use pomona_common::{CloudName, KeyId};
use pomona_decide::ClusterState;
use pomona_ledger::KeyUseIndex;
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::admin::AdminCaller;

/// The first reading of a large ledger takes longer. It goes on, and serves a later status.
const LEDGER_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) type KeyUses = Arc<Mutex<KeyUseIndex>>;

/// Empty unless an operator asks, since only operators see keys and clouds.
pub(super) async fn find(
    admin: &AdminCaller,
    state: &ClusterState,
    uses: &KeyUses,
    now_s: u64,
) -> Vec<Ending> {
    if !admin.origin.role(state).allows(Access::Operator) {
        return Vec::new();
    }

    let mut endings = of_keys(state, now_s);
    if endings.iter().any(|ending| !ending.is_in_use(&BTreeSet::new())) {
        // A scraper leaves no usage record.
        let scrapers = admin.team_listener.metrics_keys.iter().flatten();
        let mut used = used_keys(admin, uses, now_s).await;
        used.extend(scrapers.filter_map(|name| state.keys.find(name)));
        endings.retain(|ending| ending.is_in_use(&used));
    }

    let has_moved = |cloud: &CloudName, approved: &str| {
        admin.backend.clouds.known().get(cloud).is_some_and(|here| here.address != approved)
    };
    endings.extend(of_clouds(state, has_moved, now_s));
    endings
}

/// The state forgets a key's requests over a weekend, so the ledger is asked.
async fn used_keys(admin: &AdminCaller, uses: &KeyUses, now_s: u64) -> BTreeSet<KeyId> {
    let since_s = now_s.saturating_sub(IN_USE_S);
    let reading = async {
        let mut index = uses.clone().lock_owned().await;
        let ledger = admin.peers.ledger();
        let used = ledger.call(move |ledger| {
            index.catch_up(ledger, since_s, now_s)?;
            Ok(index.used_since(since_s))
        });
        used.await
    };

    let outcome = timeout(LEDGER_TIMEOUT, reading).await;
    let read_before = || uses.try_lock().map_or_default(|index| index.used_since(since_s));
    outcome.ok().and_then(Result::ok).unwrap_or_else(read_before)
}
