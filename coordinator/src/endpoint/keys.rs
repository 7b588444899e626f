//! API keys at this coordinator's endpoint: learns them from the cluster, and reports their usage.

use std::time::Duration;

use pomona_api::Access;
use pomona_clocks::wall_s;
use pomona_common::policy::spending::IngressId;
use pomona_decide::Command;
use pomona_raft::Replica;
use tokio_util::sync::CancellationToken;

/// Interval at which usage is reported. Limits can be exceeded by what other endpoints admit meanwhile.
const USAGE_REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Time limit for a report: a write takes as long as an election at most.
const USAGE_REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for the last report of a coordinator that stops: a write through a far leader takes five round trips.
const FINAL_REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Updates the endpoint's keys whenever the replicated state changes.
pub(crate) async fn follow(replica: Replica, access: Access) {
    let mut state = replica.state();
    loop {
        state.mark_unchanged();
        learn(&access, &replica);
        if state.changed().await.is_err() {
            return;
        }
    }
}

/// Updates the endpoint's keys from the state as applied here.
pub(crate) fn learn(access: &Access, replica: &Replica) {
    let ingress = IngressId::Coordinator(replica.number());
    access.learn(|ring| {
        // Read under the ring's lock, so that another caller cannot put an older state in its place.
        let state = replica.known();
        let book = &state.keys;
        if ring.keys != book.keys {
            ring.keys.clone_from(&book.keys);
        }
        if ring.spent != book.spent {
            ring.spent.clone_from(&book.spent);
        }
        ring.charged = book.charged.get(&ingress).map(|counted| counted.latest);
    });
}

/// Reports the keys' usage here to the cluster until `stop` is cancelled. Failed reports are repeated.
pub(crate) async fn report_usage(replica: Replica, access: Access, stop: CancellationToken) {
    let ingress = IngressId::Coordinator(replica.number());
    let mut ticks = tokio::time::interval(USAGE_REPORT_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        let is_last = tokio::select! {
            _ = ticks.tick() => false,
            () = stop.cancelled() => true,
        };
        // A wrong time would erase the day's usage. Until it is reported, it counts against limits here.
        if pomona_clocks::jump().is_none()
            && let Some(batch) = access.batch()
        {
            let charges = vec![(ingress, batch)];
            let now_s = wall_s();
            let written = replica.write(Command::ChargeKeys { charges, now_s });
            match tokio::time::timeout(
                if is_last { FINAL_REPORT_TIMEOUT } else { USAGE_REPORT_TIMEOUT },
                written,
            )
            .await
            {
                Ok(Ok(_)) => {}
                Ok(Err(error)) => tracing::debug!(%error, "what keys took here is not counted yet"),
                Err(_) => tracing::debug!("what keys took here is not counted in time"),
            }
        }
        if is_last {
            return;
        }
    }
}
