//! What a command does. Total and deterministic: the same log gives the same state everywhere.

mod batches;
mod clouds;
mod coordinators;
mod dials;
mod gates;
mod keys;
mod lease;
mod membership;
mod offload;
mod operators;
mod placement;
mod stops;
mod token_uses;
mod tokens;

use pomona_common::model_versions::{ModelVersion, newest_distinct};
use pomona_common::policy::plan::Plan;
use pomona_common::{ClusterId, ModelName, ModelRecord, NodeId, limits};

use crate::command::{Audited, Command};
use crate::records::reply::Reply;
use crate::state::ClusterState;

/// Kills that are remembered per node: more than any gate looks back for.
const MAX_KILLS_PER_NODE: usize = 32;

#[rustfmt::skip] // A dispatch table: rustfmt would give each field of a pattern its own line.
#[expect(clippy::too_many_lines, reason = "one line for each command")]
pub fn apply(state: &mut ClusterState, command: &Command) -> Reply {
    use Command::*;
    match command {
        Found(id) => found(state, *id),
        AdmitNode { id, name, now_s } => membership::admit_node(state, *id, name, *now_s),
        ReadmitNode { id, name, key, role, now_s } => membership::readmit_node(state, *id, name, *key, *role, *now_s),
        MakeToken { id, token, now_s } => tokens::make_token(state, *id, token, *now_s),
        OpenToken { id, token, lease, now_s } => tokens::open_token(state, *id, token, *lease, *now_s),
        OpenMultiUseToken { id, token, uses, lease, now_s } => tokens::open_multi_use(state, *id, token, *uses, *lease, *now_s),
        RevokeToken(id) => tokens::revoke_token(state, *id),
        SetLease { node, lease, now_s } => lease::set(state, *node, *lease, *now_s),
        DoubtNode(id) => membership::doubt_node(state, *id),
        TrustNode(id) => membership::trust_node(state, *id),
        Shed { node, seen, shed } => offload::shed_work(state, *node, *seen, shed),
        Unload { node, model, until_s, seen, shed } => offload::unload(state, (*node, model), *until_s, *seen, shed),
        SetKnobs(made) => state.knobs.add(made),
        SetFallbacks(made) => state.fallbacks.add(made),
        SetSlos(made) => state.slos.add(made),
        SetAliases(made) => state.aliases.add(made),
        SetSampling(made) => state.sampling.add(made),
        SetTruncation(made) => state.truncation.add(made),
        ApproveCloud { cloud, approval } => clouds::approve(state, cloud, approval),
        RevokeCloud(cloud) => clouds::revoke(state, cloud),
        SetPrivate { model, private } => clouds::set_private(state, model, *private),
        SetBudget { key, monthly } => clouds::set_budget(state, *key, *monthly),
        ReserveSpill(spill) => clouds::reserve(state, spill),
        SettleSpill { id, took } => clouds::settle(state, *id, took),
        PassGate(transition) => gates::pass(state, transition),
        CountKills { node, instance, totals, now_s } => gates::count_kills(state, *node, *instance, totals, *now_s),
        CloseTicket(number) => gates::close_ticket(state, *number),
        ForgiveKills { node, model } => gates::forgive_kills(state, *node, model),
        MakeKey { id, record } => keys::make(state, *id, record),
        RotateKey { id, secret, grace_until_s, now_s } => keys::rotate(state, *id, *secret, *grace_until_s, *now_s),
        ChangeKey { id, terms } => keys::change(state, *id, terms, None),
        ProlongKey { id, terms, expires_s } => keys::change(state, *id, terms, Some(*expires_s)),
        RevokeKey(id) => keys::revoke(state, *id),
        Audited(audited) => apply_audited(state, audited),
        ChargeKeys { charges, now_s } => keys::charge(state, charges, *now_s),
        SetComfort { node, comfort } => offload::set_comfort(state, *node, *comfort),
        Evict { node, seen, now_s } => lease::evict(state, *node, *seen, *now_s),
        EndLease { node, seen, now_s } => membership::end_lease(state, *node, *seen, *now_s),
        ConsumeToken { token, node, name, key, approved, now_s } => {
            let applicant = membership::Applicant { node: *node, name, key: *key, approved: *approved };
            membership::consume_token(state, *token, &applicant, *now_s)
        }
        ApproveNode(node) => membership::approve_node(state, *node),
        RevokeNode { node, now_s } => membership::revoke_node(state, *node, *now_s),
        RenameNode { node, name } => membership::rename_node(state, *node, name),
        SetRole { node, role } => membership::set_role(state, *node, *role),
        AddModel(record) => add_model(state, record),
        UpdateModel(version) => update_model(state, version),
        RemoveModel(name) => remove_model(state, name),
        RetireModel(name) => retire_model(state, name),
        SetPlan(plan) => set_plan(state, plan),
        RecordKills { node, instance, total, now_s } => record_kills(state, *node, (*instance, *total), *now_s),
        AnnounceCoordinator { number, name, laptop, address } => coordinators::announce(state, *number, name, *laptop, *address),
        RemoveCoordinator(number) => coordinators::remove(state, *number),
        RetireCoordinator { number, heir } => coordinators::retire(state, *number, *heir),
        GiveBatchesToCoordinator(node) => batches::give_to_coordinator(state, *node),
        Replan { step, now_s } => placement::advance(state, step, *now_s),
        SetPolicy { model, policy } => placement::set_policy(state, model, policy),
        SetAvailability { node, availability } => operators::set_availability(state, *node, *availability),
        GrantOperator { node, name, now_s } => operators::grant(state, *node, name, *now_s),
        GrantFormerCoordinator { node, name, now_s } => operators::grant_any(state, *node, name, *now_s),
        RevokeOperator { name, node } => operators::revoke(state, name, *node),
        OpenOperatorToken { id, token, operator, now_s } => tokens::open_for_operator(state, *id, token, operator, *now_s),
        SetOwnDrain { node, until_s } => operators::set_own_drain(state, *node, *until_s),
        SetDial { target, address } => dials::set(state, *target, address.as_ref()),
        BeginEpoch { now_s } => begin_epoch(state, *now_s),
        SkipCoordinatorNumbers { last } => coordinators::skip_numbers(state, *last),
        NoOp => Reply::Done,
        Batch(command) => batches::apply(state, command),
        StopModel { model, node, now_s } => stops::stop(state, model, *node, *now_s),
        ResumeModel { model, node, now_s } => stops::resume(state, model, *node, *now_s),
        MarkUnpublished(weights) => mark_unpublished(state, weights),
        CapUses { now_s } => placement::cap_uses(state, *now_s),
        UseModels { models, now_s } => placement::use_models(state, models, *now_s),
    }
}

/// Applies a command, and adds it to the audit log if it changed the state.
fn apply_audited(state: &mut ClusterState, audited: &Audited) -> Reply {
    if matches!(audited.command, Command::Audited(_)) {
        return Reply::Refused("an audited command cannot be nested in another".into());
    }
    let reply = apply(state, &audited.command);
    if reply == Reply::Done {
        state.audit.write(&audited.record);
    }
    reply
}

fn found(state: &mut ClusterState, id: ClusterId) -> Reply {
    match state.cluster {
        None => {
            state.cluster = Some(id);
            coordinators::found(state);
            Reply::Done
        }
        Some(own) if own == id => Reply::Unchanged,
        Some(own) => Reply::Refused(format!("this is cluster {own}")),
    }
}

/// At the limit, the oldest mark that the catalogue does not need gives way.
fn mark_unpublished(state: &mut ClusterState, weights: &String) -> Reply {
    if state.unpublished.contains(weights) {
        return Reply::Unchanged;
    }
    let is_unused = |old: &String| state.catalogue.values().all(|model| model.digests.weights != *old);
    if state.unpublished.len() >= limits::UNPUBLISHED_WEIGHTS
        && let Some(oldest) = state.unpublished.iter().position(is_unused)
    {
        state.unpublished.remove(oldest);
    }
    state.unpublished.push(weights.clone());
    Reply::Done
}

fn begin_epoch(state: &mut ClusterState, now_s: u64) -> Reply {
    /// A restore and a recovery each begin an epoch, and a laptop may be away for several.
    const KEPT_ENDS: usize = 16;

    if state.epoch_ends.len() >= KEPT_ENDS {
        state.epoch_ends.remove(0);
    }
    state.epoch_ends.push(state.position(state.recent.index()));
    state.epoch = now_s.max(state.epoch.saturating_add(1));
    Reply::Done
}

fn add_model(state: &mut ClusterState, record: &ModelRecord) -> Reply {
    match state.catalogue.get(&record.name) {
        Some(own) if own.digests == record.digests => Reply::Unchanged,
        Some(_) => {
            Reply::Refused(format!("`{}` is already in the catalogue with a different digest", record.name))
        }
        None if !record.is_plausible() => {
            Reply::Refused(format!("`{}` has invalid model metadata", record.name))
        }
        None if state.catalogue.len() >= limits::MODELS => Reply::Refused(format!(
            "the catalogue has reached its limit of {} models: remove one with `pomona model remove --all`",
            limits::MODELS
        )),
        None => {
            state.catalogue.insert(record.name.clone(), record.clone());
            Reply::Done
        }
    }
}

fn update_model(state: &mut ClusterState, version: &ModelVersion) -> Reply {
    let record = &version.record;
    let listed = state.catalogue.get_mut(&record.name);
    let Some(listed) = listed.filter(|listed| version.replaces.contains(&listed.digests)) else {
        return Reply::Refused(format!("`{}` was changed or removed meanwhile", record.name));
    };
    let before = std::mem::replace(listed, record.clone());
    let history = state.versions.entry(record.name.clone()).or_default();
    let replaced = [before.digests].into_iter();
    let replaced =
        replaced.chain(std::mem::take(&mut history.replaced)).chain(version.replaces.iter().cloned());
    history.replaced = newest_distinct(replaced.filter(|digests| *digests != record.digests));
    history.files.clone_from(&version.files);
    Reply::Done
}

fn remove_model(state: &mut ClusterState, name: &ModelName) -> Reply {
    match state.catalogue.remove(name) {
        Some(_) => {
            placement::forget_model(state, name);
            state.versions.remove(name);
            Reply::Done
        }
        None => Reply::Unchanged,
    }
}

fn retire_model(state: &mut ClusterState, name: &ModelName) -> Reply {
    let pools = state.placement.policy(name).pools;
    let reply = remove_model(state, name);
    if !pools.is_empty() {
        state.placement.policies.insert(name.clone(), crate::ModelPolicy { pools, ..Default::default() });
    }
    reply
}

fn set_plan(state: &mut ClusterState, plan: &Plan) -> Reply {
    if plan.id == state.plan.id && *plan == state.plan {
        return Reply::Unchanged;
    }
    let follows = plan.parent == Some(state.plan.id) && plan.id == state.plan.id + 1;
    let backwards = plan.nodes.iter().any(|(id, target)| {
        let own = state.plan.nodes.get(id).map_or(0, |own| own.generation);
        target.generation < own
    });
    if !follows || backwards {
        return Reply::Refused(format!("plan {} does not follow plan {}", plan.id, state.plan.id));
    }
    state.plan = plan.clone();
    // It may have been made before a node was revoked.
    let nodes = &state.nodes;
    state.plan.nodes.retain(|id, _| nodes.contains_key(id));
    Reply::Done
}

fn record_kills(state: &mut ClusterState, node: NodeId, counted: (u64, u64), now_s: u64) -> Reply {
    let Some(record) = state.nodes.get_mut(&node) else {
        return Reply::Refused(format!("no node {node}"));
    };
    let (instance, total) = counted;
    let before = match record.kills_counted {
        (known, before) if known == instance => before,
        // A process that was not known before has counted from zero.
        _ => 0,
    };
    if total <= before {
        return Reply::Unchanged;
    }
    record.kills_counted = counted;
    let new = usize::try_from(total - before).unwrap_or(MAX_KILLS_PER_NODE).min(MAX_KILLS_PER_NODE);
    record.kills_s.extend(std::iter::repeat_n(now_s, new));
    let surplus = record.kills_s.len().saturating_sub(MAX_KILLS_PER_NODE);
    record.kills_s.drain(..surplus);
    Reply::Done
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn cluster_is_initialised_only_once() {
        let mut state = ClusterState::default();
        let found = |id| Command::Found(ClusterId::from_bits(id));
        assert_eq!(apply(&mut state, &found(1)), Reply::Done);
        assert_eq!(apply(&mut state, &found(1)), Reply::Unchanged);
        assert_matches!(apply(&mut state, &found(2)), Reply::Refused(_));
    }

    #[test]
    fn new_target_must_descend_from_the_current_one() {
        let mut state = ClusterState::default();
        let plan = |id, parent| Command::SetPlan(Plan { id, parent: Some(parent), ..Plan::default() });
        assert_eq!(apply(&mut state, &plan(1, 0)), Reply::Done);
        assert_matches!(apply(&mut state, &plan(1, 0)), Reply::Unchanged);
        assert_matches!(apply(&mut state, &plan(3, 2)), Reply::Refused(_));
        assert_eq!(apply(&mut state, &plan(2, 1)), Reply::Done);
    }

    #[test]
    fn kills_are_counted_once_and_bounded() {
        let mut state = ClusterState::default();
        let node = NodeId::from_bits(1);
        apply(&mut state, &Command::AdmitNode { id: node, name: "a".into(), now_s: 0 });
        let mut record = |instance, total, now_s| {
            let command = Command::RecordKills { node, instance, total, now_s };
            apply(&mut state, &command)
        };
        for total in 1..=100 {
            assert_eq!(record(7, total, total), Reply::Done);
        }
        // The next leader reports what the last one did.
        assert_eq!(record(7, 100, 200), Reply::Unchanged);
        // The node's process was started anew.
        assert_eq!(record(8, 1, 201), Reply::Done);
        assert_eq!(state.nodes[&node].kills_s.len(), 32);
        assert_eq!(state.nodes[&node].kills_s[30..], [100, 201]);
    }

    #[test]
    fn positions_grow_over_restores_of_the_same_backup_and_with_a_slow_clock() {
        let backup = ClusterState::default();
        let restored = |mut state: ClusterState, now_s| {
            apply(&mut state, &Command::BeginEpoch { now_s });
            state
        };
        let first = restored(backup.clone(), 1_800_000_000);
        let second = restored(backup.clone(), 1_800_000_001);
        let third = restored(second.clone(), 0);
        assert_eq!(backup.position(7), 7);
        for (before, after) in [(&backup, &first), (&first, &second), (&second, &third)] {
            assert!(before.position(500_000_000) < after.position(0));
        }
    }
}
