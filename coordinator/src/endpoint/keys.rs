//! API keys at this coordinator's endpoint: learns them from the cluster, and reports their usage.

use std::path::PathBuf;
use std::time::Duration;

use pomona_api::Access;
use pomona_clocks::wall_s;
use pomona_cluster_config::Config;
use pomona_common::durable;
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

/// The endpoint's rules of access, still without keys. `instance` is the random id of the process.
pub(crate) fn access(config: &Config, instance: u64) -> Access {
    let access = Access::new(config.needs_keys(config.coordinator_http), instance)
        .with_origins(&config.origins)
        .with_shown_schemas(config.schema_in_prompt)
        .with_proxies_need_keys(config.proxies_need_keys)
        .for_team(!config.require_keys)
        .with_metrics_keys(config.metrics_keys.as_deref());
    // Two commands that drew it at once would overwrite each other's.
    if let Err(error) = pomona_api::owner_secret(&config.state) {
        tracing::error!(%error, "failed to save the owner's secret, so commands here need an API key: check the disk");
    }
    if config.state_folder().had_key_marker().exists() {
        access.note_key();
    }
    access
}

/// Updates the endpoint's keys whenever the replicated state changes, and writes the marker with the first key.
pub(crate) async fn follow(replica: Replica, access: Access, had_key_marker: PathBuf) {
    let mut state = replica.state();
    let mut unwritten = Some(had_key_marker).filter(|marker| !marker.exists());
    loop {
        state.mark_unchanged();
        learn(&access, &replica);
        if let Some(marker) = unwritten.take_if(|_| access.has_known_key()) {
            let written = tokio::task::spawn_blocking(move || durable::write(&marker, "")).await;
            if let Err(error) = written.unwrap_or_else(|error| Err(error.into())) {
                tracing::error!(%error, "failed to record that the cluster has an API key: check the disk");
            }
        }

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
    let mut ticks = pomona_clocks::ticks(USAGE_REPORT_INTERVAL);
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
