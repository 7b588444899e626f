//! Keeps the ledger within its limit, and counts the records that came too late for a compacted month.

use std::io;
use std::time::Duration;

use pomona_api::Backend;
use pomona_clocks::{settled_s, wall_s};

use super::{cloud_prices, unstored_facts};
use crate::admin::Admin;

const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Each attempt reads a whole month.
const RETRY_DELAY: Duration = Duration::from_mins(10);

pub(in crate::admin) async fn run(admin: Admin) {
    loop {
        pomona_clocks::tick(POLL_INTERVAL).await;
        admin.backend.usage().count_lost(admin.peers.ledger().take_late_count());

        // The ledger's handle has logged the error.
        if Box::pin(compact_old_months(&admin)).await.is_err() {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

async fn compact_old_months(admin: &Admin) -> io::Result<()> {
    let ledger = admin.peers.ledger();
    let next_month = || ledger.call(|ledger| ledger.month_to_compact(settled_s()));
    if next_month().await?.is_none() {
        return Ok(());
    }

    // A compacted month takes no more records, so those that other machines have come first.
    admin.gatherer.gather().await;

    while let Some(month) = next_month().await? {
        let (facts, prices) = (unstored_facts(admin), cloud_prices(admin));
        if !ledger.call(move |ledger| ledger.compact(month, facts, prices, wall_s())).await? {
            break;
        }
        tracing::warn!(%month, "the ledger has reached its limit, so this month keeps only its sums");
    }
    Ok(())
}
