//! Explains why a job makes no progress or is no faster, from what any coordinator knows and from what the leader has noted.

use std::collections::BTreeMap;
use std::time::Duration;

use pomona_admin::batches::JobProgress;
use pomona_api::{Backend, Reported};
use pomona_clocks::wall_s;
use pomona_common::policy::spending::Account;
use pomona_common::protocol::stall_cause::StallCause;
use pomona_common::{Audience, KeyId, ModelName, NodeId};
use pomona_decide::{ClusterState, JobRecord, JobStatus, Ladder, NodeSignals, RequestScope, planner};
use pomona_routing::{Drawback, Purpose};

use super::kept_model::kept_model;
use crate::endpoint::backend::CoordinatorBackend;
use crate::nodes::inventory::{inventory, signals};

/// Batch work often yields for a moment, which needs no explanation.
const NOTABLE_STALL: Duration = Duration::from_secs(10);
/// A line reserves its longest answer, so lines stop before a daily limit is used up.
const NOTABLE_QUOTA_PERCENT: u64 = 95;
const MAX_NAMED_MACHINES: usize = 3;

/// `None` if the job runs or has ended.
fn reason(backend: &CoordinatorBackend, job: &JobRecord) -> Option<String> {
    if job.status.has_ended() {
        return None;
    }
    if backend.replica.leader().is_none() {
        return Some("the coordinators have no leader: see `pomona coordinator list`".to_owned());
    }
    let noted = backend.job_waits.get(job.number);

    // Lines that name an alias go on after their job's model was removed.
    let has_rate = backend.job_paces.time_left(job).is_some();
    let runs_on_another_model =
        has_rate && kept_model(backend, &job.spec).is_none() && job.spec.model.is_some();
    noted.or_else(|| evident_reason(backend, job).filter(|_| !runs_on_another_model))
}

/// Everything about a job that the replicated state does not tell.
pub(crate) fn progress(backend: &CoordinatorBackend, state: &ClusterState, job: &JobRecord) -> JobProgress {
    let waiting = reason(backend, job);
    let time_left = backend.job_paces.time_left(job).filter(|_| waiting.is_none());

    JobProgress {
        waiting,
        speed_limit: speed_limit(backend, state, job),
        estimated_end_s: time_left.map(|left| wall_s().saturating_add(left.as_secs())),
        keeps_model: !job.status.has_ended() && kept_model(backend, &job.spec).is_some(),
    }
}

/// The reason that the state and the nodes' reports show, without sending a line.
pub(super) fn evident_reason(backend: &CoordinatorBackend, job: &JobRecord) -> Option<String> {
    if job.status != JobStatus::InProgress {
        return None;
    }
    let (state, now_s) = (backend.replica.known(), wall_s());
    let (key, model) = (job.spec.owner.key(), job.spec.model.as_ref());
    if let Some(why) = key.and_then(|key| daily_limit(&state, key, model, now_s)) {
        return Some(why);
    }
    if let Some(why) = state.batches.refuses_results(job.spec.owner) {
        return Some(why);
    }
    let mut holders = backend.reports();
    let Some(model) = model else {
        return holders.is_empty().then(|| "no node is connected".to_owned());
    };
    if !state.catalogue.contains_key(model) {
        return Some(format!("the model `{model}` was removed: pull it again"));
    }
    holders.retain(|holder| {
        let engine = holder.report.engine.as_ref();
        engine.is_some_and(|engine| engine.models.contains_key(model))
    });
    if holders.is_empty() {
        return Some(backend.dispatcher.not_loaded(model).to_string());
    }
    let pools = state.job_pools(job.spec.owner);
    let scope = RequestScope::of_batch(model, &pools, None);
    // An owner's refusal is named below.
    holders.retain(|holder| state.rank_for(scope, holder.node, Audience::Team).is_some());
    if holders.is_empty() {
        return Some(format!(
            "no machine that has `{model}` may take this batch: see the key's pools and `pomona fallback show`"
        ));
    }
    let signals = signals(&backend.sessions);
    let obstacles = holders
        .iter()
        .map(|holder| obstacle(&state, &signals, (holder, model), state.job_origin(job.spec.owner), now_s));
    let mut obstacles = obstacles.collect::<Option<Vec<String>>>()?;
    obstacles.truncate(MAX_NAMED_MACHINES);
    Some(obstacles.join("; "))
}

/// Why a running job is no faster.
fn speed_limit(backend: &CoordinatorBackend, state: &ClusterState, job: &JobRecord) -> Option<String> {
    if job.status != JobStatus::InProgress {
        return None;
    }
    planner::speed_limit(state, &inventory(&backend.sessions), job, wall_s())
}

/// The connected nodes that have loaded a job's model, and may take its lines. `None` for a job of several models.
pub(crate) fn eligible_nodes(
    backend: &CoordinatorBackend,
    state: &ClusterState,
    job: &JobRecord,
) -> Option<Vec<NodeId>> {
    let (model, pools) = (job.spec.model.as_ref()?, state.job_pools(job.spec.owner));
    let scope = RequestScope::of_batch(model, &pools, state.job_origin(job.spec.owner));

    let eligible = backend.sessions.all().into_iter().filter(|(id, connected)| {
        let drawbacks = state.drawbacks(*id, connected.vitals(model), model, wall_s());
        let snapshot = connected.snapshot();
        let engine = snapshot.report.as_ref().and_then(|report| report.engine.as_ref());
        engine.is_some_and(|engine| engine.models.contains_key(model))
            && state.rank_for(scope, *id, snapshot.audience).is_some()
            && drawbacks.allow(Purpose::ReplacesReplica)
    });
    Some(eligible.map(|(id, _)| id).collect())
}

/// Why a machine that has the model runs no batch work.
fn obstacle(
    state: &ClusterState,
    signals: &BTreeMap<NodeId, NodeSignals>,
    (holder, model): (&Reported, &ModelName),
    origin: Option<NodeId>,
    now_s: u64,
) -> Option<String> {
    let (node, name, own) = (holder.node, &holder.name, signals.get(&holder.node)?);
    if !own.audience.includes(origin) {
        return Some(format!("the owner of {name} declined other people's requests (`node.share`)"));
    }

    match own.drawbacks(node, state, model, now_s).bar(Purpose::JobWindow) {
        Some(drawback @ (Drawback::Shedding | Drawback::Unloading)) => Some(format!(
            "{name} {drawback}: {}",
            Ladder::present_record(node, signals, state, now_s)?.reason
        )),
        Some(drawback) => Some(format!("{name} {drawback}")),
        None => {
            let stalled = holder.stalled_for.filter(|stalled| *stalled >= NOTABLE_STALL)?;
            let cause = StallCause::describe(own.facts.stall_cause);
            Some(format!("{name} has had no time for batch work for {} s: {cause}", stalled.as_secs()))
        }
    }
}

fn daily_limit(state: &ClusterState, key: KeyId, model: Option<&ModelName>, now_s: u64) -> Option<String> {
    let terms = &state.keys.keys.get(&key)?.terms;
    let of_model = model.and_then(|model| Some((Some(model.clone()), terms.of_models.get(model)?)));
    let mut accounts = std::iter::once((None, &terms.limits)).chain(of_model);
    accounts.find_map(|(model, quota)| {
        let limit = quota.tokens_per_day?;
        let used = state.keys.spent.get(&Account { key, model })?.day(now_s).tokens;
        (used.saturating_mul(100) >= limit.saturating_mul(NOTABLE_QUOTA_PERCENT)).then(|| {
            format!(
                "this key has used {used} of its {limit} tokens a day: lines that do not fit wait for the next day, or \
                 for a higher limit"
            )
        })
    })
}

#[cfg(test)]
mod tests {
    use pomona_common::policy::key::KeyRecord;
    use pomona_common::policy::spending::Amount;
    use pomona_keys::KeySecret;

    use super::*;

    #[test]
    fn nearly_used_daily_limit_explains_a_wait_until_the_next_day() {
        let (key, now_s) = (KeyId::from_bits(1), 600);
        let mut record = KeyRecord::new("night", KeySecret::new(key, 7).hash(), 0);
        record.terms.limits.tokens_per_day = Some(1000);
        let mut state = ClusterState::default();
        state.keys.keys.insert(key, record);
        for (tokens, is_explained) in [(500, false), (480, true)] {
            let windows = state.keys.spent.entry(Account { key, model: None }).or_default();
            windows.add(now_s, now_s, Amount { requests: 1, tokens });
            assert_eq!(daily_limit(&state, key, None, now_s).is_some(), is_explained);
        }
        assert_eq!(daily_limit(&state, key, None, now_s + 86_400), None);
    }
}
