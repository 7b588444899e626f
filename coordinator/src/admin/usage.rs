//! Usage of the whole cluster: a month for `pomona report`, and the present for the page.

pub(super) mod compaction;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use pomona_admin::usage::{self as api, CurrentUsage};
use pomona_clocks::wall_s;
use pomona_common::policy::spending::IngressId;
use pomona_common::{CloudName, ModelName, Prices};
use pomona_decide::ClusterState;
use pomona_ledger::{
    Fact, FoundRequests, Month, RequestQuery, SeriesIndex, Steps, Summary, Totals, UsageSeries,
};
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::{Admin, AdminCaller, AdminError, Routes, bad_request, unavailable};
use crate::endpoint::gather::facts;

/// The page's summary lasts this many times as long as it took, which bounds its share of a core.
const CACHE_FACTOR: u32 = 200;

/// Wait for a new summary where an earlier one can be shown. The page waits 15 s.
const FRESH_TIMEOUT: Duration = Duration::from_secs(5);

/// This month's totals.
#[derive(Clone, Default)]
struct MonthTotals {
    keys: Vec<Totals>,
    senders: Vec<Totals>,
}

/// The summary for the page. Clones share it.
#[derive(Clone, Default)]
struct PageSummary {
    totals: Arc<parking_lot::Mutex<Option<MonthTotals>>>,
    /// Locked while a summary runs.
    cache: Arc<Mutex<Cache>>,
}

/// The lifetime of the latest summary.
#[derive(Default)]
struct Cache {
    expires: Option<Instant>,
    last_duration: Duration,
}

impl Cache {
    fn is_expired(&self, now: Instant) -> bool {
        self.expires <= Some(now)
    }

    /// The faster of the last two summaries counts, or one stall of 5 s would freeze the totals for 17 minutes.
    fn renew(&mut self, began: Instant, duration: Duration) {
        self.expires = Some(began + duration.min(self.last_duration) * CACHE_FACTOR);
        self.last_duration = duration;
    }
}

pub(super) fn routes() -> Routes {
    let summary = PageSummary::default();
    let index = Arc::<Mutex<SeriesIndex>>::default();
    Routes::new()
        .add(&api::CURRENT, move |admin, [], ()| present(admin, summary.clone()))
        .add(&api::REQUESTS, requests)
        .add(&api::MONTH, month)
        .add(&api::SERIES, move |admin, parameters, ()| series(admin, parameters, index.clone()))
}

async fn month(admin: AdminCaller, [month]: [String; 1], (): ()) -> Result<Summary, AdminError> {
    let month = month.parse().map_err(bad_request)?;
    let unread = admin.gatherer.gather().await;
    let mut summary = summarise(&admin, month).await?;
    summary.incomplete.extend(unread.iter().map(|(source, why)| format!("{} {why}", source.name)));
    Ok(summary)
}

async fn requests(
    admin: AdminCaller,
    []: [String; 0],
    query: RequestQuery,
) -> Result<FoundRequests, AdminError> {
    let unread = admin.gatherer.gather().await;
    let facts = facts(&admin.backend.replica.known());
    let found = admin.peers.ledger().call(move |ledger| ledger.find_requests(&query, facts));

    let mut found = found.await.map_err(unavailable)?;
    found.incomplete.extend(unread.iter().map(|(source, why)| format!("{} {why}", source.name)));
    Ok(found)
}

async fn present(admin: AdminCaller, summary: PageSummary) -> Result<CurrentUsage, AdminError> {
    summary.refresh(&admin).await?;
    let totals = summary.totals.lock().clone().unwrap_or_default();

    let state = admin.backend.replica.known();
    Ok(CurrentUsage {
        month: totals.keys,
        senders: totals.senders,
        latest: admin.peers.ledger().latest(|sender| sender_name(&state, sender)),
    })
}

impl PageSummary {
    /// A summary outlasts a caller that stops waiting, so that the page's next poll finds it.
    async fn refresh(&self, admin: &Admin) -> Result<(), AdminError> {
        let has_totals = || self.totals.lock().is_some();
        let refresh_timeout = || if has_totals() { FRESH_TIMEOUT } else { Duration::MAX };
        let Ok(mut cache) = timeout(refresh_timeout(), self.cache.clone().lock_owned()).await else {
            return Ok(());
        };
        let began = Instant::now();
        if !cache.is_expired(began) {
            return Ok(());
        }

        let (admin, totals) = (admin.clone(), self.totals.clone());
        #[expect(
            clippy::disallowed_methods,
            reason = "one at a time, and it ends with its reading of the ledger"
        )]
        let running = tokio::spawn(async move {
            let Summary { keys, senders, .. } = summarise(&admin, Month::of(wall_s())).await?;
            *totals.lock() = Some(MonthTotals { keys, senders });
            cache.renew(began, began.elapsed());
            Ok(())
        });
        timeout(refresh_timeout(), running).await.map_or(Ok(()), |outcome| outcome.map_err(unavailable)?)
    }
}

/// Both endpoints of one machine go by the name of its node.
fn sender_name(state: &ClusterState, sender: IngressId) -> Option<String> {
    match sender {
        IngressId::Node(id) => {
            let member = state.nodes.get(&id).map(|node| &node.name);
            member.or_else(|| state.revoked.get(&id).map(|node| &node.name)).cloned()
        }
        IngressId::Coordinator(number) => match state.node_beside(number) {
            Some(node) => Some(state.node_name(node)),
            None => state.coordinators.get(&number).map(|coordinator| coordinator.name.clone()),
        },
    }
}

async fn series(
    admin: AdminCaller,
    [since_s, step_s]: [String; 2],
    index: Arc<Mutex<SeriesIndex>>,
) -> Result<UsageSeries, AdminError> {
    let seconds = |text: &str| {
        let invalid = |_| bad_request(format!("invalid time `{text:.32}`: use a whole number of seconds"));
        text.parse::<u64>().map_err(invalid)
    };
    let steps = Steps::new(seconds(&since_s)?, seconds(&step_s)?, wall_s()).map_err(bad_request)?;
    // Callers wait here while a month is read for the first time, and not on the ledger's few threads.
    let mut index = index.lock_owned().await;
    let series = admin.peers.ledger().call(move |ledger| index.series(ledger, steps));
    series.await.map_err(unavailable)
}

async fn summarise(admin: &Admin, month: Month) -> Result<Summary, AdminError> {
    let (facts, prices) = (unstored_facts(admin), cloud_prices(admin));
    let summary = admin.peers.ledger().call(move |ledger| ledger.summary(month, facts, prices, wall_s()));
    summary.await.map_err(unavailable)
}

fn cloud_prices(admin: &Admin) -> BTreeMap<(CloudName, ModelName), Prices> {
    let clouds = admin.backend.clouds.known().iter();
    let prices = clouds.flat_map(|(name, cloud)| {
        cloud
            .models
            .iter()
            .filter_map(move |(model, there)| Some(((name.clone(), model.clone()), there.prices?)))
    });
    prices.collect()
}

/// A full disk keeps these out of the ledger.
fn unstored_facts(admin: &Admin) -> Vec<Fact> {
    let state = admin.backend.replica.known();
    [facts(&state), admin.gatherer.own_losses(), ended_leases(&state, wall_s())].concat()
}

/// Without a leader, a node stays a member after its lease. Its rent has ended all the same.
fn ended_leases(state: &ClusterState, now_s: u64) -> Vec<Fact> {
    let ended = state.leases.of_nodes.iter().filter(|(_, lease)| lease.ends_s <= now_s);
    ended.map(|(&id, lease)| Fact::Left { id, name: state.node_name(id), at_s: lease.ends_s }).collect()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn only_repeated_slow_summaries_are_cached_for_long() {
        let (mut cache, began) = (Cache::default(), Instant::now());
        assert!(cache.is_expired(began));
        for (duration_ms, lifetime_s) in [(5000, 0), (10, 2), (5000, 2), (5000, 1000), (10, 2)] {
            cache.renew(began, Duration::from_millis(duration_ms));
            let end = began + Duration::from_secs(lifetime_s);
            assert_eq!(cache.expires, Some(end));
            assert_eq!(cache.is_expired(began), lifetime_s == 0);
        }
    }

    #[test]
    fn rent_ends_with_the_lease_and_not_before() {
        let (mut state, node) = (ClusterState::default(), pomona_common::NodeId::from_bits(1));
        state.leases.of_nodes.insert(node, pomona_decide::Lease::until(100, 10));

        assert!(ended_leases(&state, 99).is_empty());
        assert_matches!(ended_leases(&state, 300)[..], [Fact::Left { at_s: 100, .. }]);
        assert_eq!([99, 300].map(|now_s| state.leases.departure_s(node, now_s)), [99, 100]);
    }
}
