//! The placement plan, its explanation, and the policies of models. Any coordinator answers, from what it sees.

use std::collections::BTreeSet;
use std::future::{Ready, ready};

use pomona_admin::placement::{
    self as api, Explanation, Holder, KeepSetting, MoveAction, Moves, NodeVerdict, PastPlan, Plan,
    PlannedModel, Policy, PolicyChange, PolicySet, Privacy, PrivacySet, ReplicasSetting, VerdictKind,
};
use pomona_admin::withdrawal::{Unconfirmed, Withdrawal};
use pomona_admin::{Changed, unknown_name};
use pomona_clocks::wall_s;
use pomona_common::{MachineRole, ModelName, NodeId};
use pomona_decide::planner::switchable;
use pomona_decide::{ClusterState, Command, Inventory, ModelPolicy, Move, Verdict, explain, plan};

use super::last_copies::at_risk;
use super::membership::{find, name_of, named};
use super::{AdminCaller, AdminError, Routes, bad_request, conflict, current, not_found, write};
use crate::nodes::inventory::inventory;
use crate::nodes::private_bases;

pub(super) fn routes() -> Routes {
    Routes::new()
        .add(&api::PLAN, show)
        .add(&api::MOVES, moves)
        .add(&api::EXPLAIN, |admin, [name]: [String; 1], ()| ready(explained(&admin, &name)))
        .add(&api::CHANGE_POLICY, change_policy)
        .add(&api::SET_PRIVATE, set_private)
        .add(&api::FORGIVE_KILLS, forgive_kills)
        .add(&api::STOP_ON_NODE, stop_on_node)
        .add(&api::STOP_EVERYWHERE, stop_everywhere)
}

/// Finds a model among the `known` ones. The error has the nearest name.
fn model_named<'a>(
    known: impl Iterator<Item = &'a ModelName> + Clone,
    text: &str,
) -> Result<ModelName, String> {
    let found = known.clone().find(|name| name.as_str() == text);
    found.cloned().ok_or_else(|| unknown_name("model", text, known.map(ModelName::as_str)))
}

fn show(admin: AdminCaller, []: [String; 0], (): ()) -> Ready<Result<Plan, AdminError>> {
    let state = admin.backend.replica.known();
    let inventory = inventory(&admin.backend.sessions);
    let mut unplaced = plan(&state, &inventory, wall_s()).unplaced;
    for model in switchable(&state, &inventory, unplaced.keys(), wall_s()) {
        let remedy = "; a request loads it in place of other models";
        unplaced.entry(model).or_default().push_str(remedy);
    }
    let models = state.catalogue.keys().map(|model| PlannedModel {
        name: model.clone(),
        policy: with_names(&state, state.placement.policy(model)),
        used_s: state.placement.used_s(model),
        holders: holders(&state, &inventory, model),
        unplaced: unplaced.remove(model),
        unmet_pins: unmet_pins(&state, &inventory, model),
    });
    ready(Ok(Plan {
        plan: state.plan.id,
        made_s: state.placement.history.back().map(|last| last.at_s),
        models: models.collect(),
        last_copies: at_risk(&admin),
    }))
}

fn unmet_pins(state: &ClusterState, inventory: &Inventory, model: &ModelName) -> Vec<NodeVerdict> {
    let mut pins = state.placement.policy(model).pins;
    pins.retain(|pin| !state.is_planned_on(model, *pin));
    let explanation = (!pins.is_empty()).then(|| explain(state, inventory, model, wall_s())).flatten();

    let verdicts = explanation.into_iter().flat_map(|explanation| explanation.nodes);
    let unmet = verdicts.filter(|(id, verdict)| pins.contains(id) && matches!(verdict, Verdict::Cannot(_)));
    unmet.map(|(id, verdict)| node_verdict(state, id, &verdict)).collect()
}

fn holders(state: &ClusterState, inventory: &Inventory, model: &ModelName) -> Vec<Holder> {
    let targets = state.plan.nodes.iter();
    let holders = targets.filter_map(|(id, target)| {
        let reason = target.models.get(model)?.clone();
        let node = inventory.get(id);
        Some(Holder {
            node: *id,
            name: name_of(state, *id),
            loaded: node.map(|node| node.loaded.contains(model)),
            copying: node.is_some_and(|node| node.stored.iter().all(|own| own.name != *model)),
            reason,
        })
    });
    holders.collect()
}

fn moves(admin: AdminCaller, []: [String; 0], (): ()) -> Ready<Result<Moves, AdminError>> {
    let state = admin.backend.replica.known();
    let outcome = plan(&state, &inventory(&admin.backend.sessions), wall_s());
    let listed = |moves: &[Move]| -> Vec<api::Move> {
        let shown = |one: &Move| api::Move {
            model: one.model.clone(),
            node: one.node,
            name: name_of(&state, one.node),
            action: if one.load { MoveAction::Load } else { MoveAction::Unload },
            reason: one.reason.clone(),
        };
        moves.iter().map(shown).collect()
    };
    let history = state.placement.history.iter().map(|plan| PastPlan {
        plan: plan.plan,
        at_s: plan.at_s,
        moves: listed(&plan.moves),
    });
    ready(Ok(Moves {
        history: history.collect(),
        next: outcome.step.map_or_else(Vec::new, |step| listed(&step.moves)),
    }))
}

fn explained(admin: &AdminCaller, name: &str) -> Result<Explanation, AdminError> {
    let state = admin.backend.replica.known();
    let model = model_named(state.catalogue.keys(), name).map_err(not_found)?;
    let explanation = explain(&state, &inventory(&admin.backend.sessions), &model, wall_s())
        .ok_or_else(|| not_found(format!("`{model}` is not in the catalogue")))?;
    let nodes = explanation.nodes.iter().map(|(id, verdict)| node_verdict(&state, *id, verdict));
    Ok(Explanation {
        nodes: nodes.collect(),
        model,
        policy: with_names(&state, explanation.policy),
        used_s: explanation.used_s,
    })
}

fn node_verdict(state: &ClusterState, id: NodeId, verdict: &Verdict) -> NodeVerdict {
    let (kind, score) = match verdict {
        Verdict::Holds { score, .. } => (VerdictKind::Holds, score.as_ref()),
        Verdict::Could(score) => (VerdictKind::Could, Some(score)),
        Verdict::Cannot(_) => (VerdictKind::Cannot, None),
    };
    NodeVerdict {
        node: id,
        name: name_of(state, id),
        role: state.nodes.get(&id).map(|node| node.role),
        verdict: kind,
        points: score.map(|score| score.points),
        why: verdict.to_string(),
    }
}

fn with_names(state: &ClusterState, policy: ModelPolicy) -> Policy {
    Policy {
        replicas: ReplicasSetting(policy.replicas),
        pins: policy.pins.iter().map(|pin| name_of(state, *pin)).collect(),
        pools: policy.pools,
        spread: policy.spread,
        keep: KeepSetting(policy.keep),
    }
}

async fn change_policy(
    admin: AdminCaller,
    [name]: [String; 1],
    change: PolicyChange,
) -> Result<PolicySet, AdminError> {
    let state = current(&admin).await?;
    let model = model_named(state.catalogue.keys(), &name).map_err(conflict)?;
    let policy = changed(&state, &model, change).map_err(bad_request)?;
    let is_unloading = |id: &NodeId| {
        let is_left_out = !policy.is_in_pool(MachineRole::Laptop);
        is_left_out && state.is_personal(*id) && state.is_planned_on(&model, *id) && !policy.pins.contains(id)
    };
    let unloading_laptops =
        state.nodes.keys().copied().filter(is_unloading).map(|id| name_of(&state, id)).collect();
    let resume = state.stops.contains_key(&model).then(|| Command::ResumeModel {
        model: model.clone(),
        node: None,
        now_s: wall_s(),
    });
    let mut outcome = write(&admin, Command::SetPolicy { model, policy }).await?;
    if let Some(resume) = resume {
        outcome.changed |= write(&admin, resume).await?.changed;
    }
    Ok(PolicySet { changed: outcome.changed, unloading_laptops })
}

fn changed(state: &ClusterState, model: &ModelName, change: PolicyChange) -> Result<ModelPolicy, String> {
    let before = state.placement.policy(model);
    let pins = match change.pins {
        Some(pins) => pins.iter().map(|pin| named(state, pin)).collect::<Result<_, _>>()?,
        None => before.pins,
    };
    let policy = ModelPolicy {
        replicas: change.replicas.map_or(before.replicas, |setting| setting.0),
        pools: change.pools.unwrap_or(before.pools),
        pins,
        spread: change.spread.unwrap_or(before.spread),
        keep: change.keep.map_or(before.keep, |setting| setting.0),
    };
    keeps_private(state, (model, state.clouds.is_private(model)), &policy)?;
    Ok(policy)
}

async fn set_private(
    admin: AdminCaller,
    [name]: [String; 1],
    privacy: Privacy,
) -> Result<Withdrawal<PrivacySet>, AdminError> {
    let state = current(&admin).await?;
    let private = privacy.private;
    // The mark outlasts a model's removal, and can still be taken off.
    let marked = state.clouds.private.iter().filter(|_| !private);
    let model = model_named(state.catalogue.keys().chain(marked), &name).map_err(conflict)?;
    keeps_private(&state, (&model, private), &state.placement.policy(&model)).map_err(bad_request)?;
    let sessions = &admin.backend.sessions;
    if !private
        && let Some((_, base)) =
            private_bases::fine_tunes(&state, sessions).iter().find(|(tuned, _)| *tuned == model)
    {
        return Err(conflict(format!(
            "`{model}` contains the weights of `{base}`, and so stays private while that model is"
        )));
    }
    let Changed { changed } = write(&admin, Command::SetPrivate { model: model.clone(), private }).await?;
    if !private {
        let outcome = PrivacySet { changed, fine_tunes: Vec::new() };
        return Ok(Withdrawal { outcome, unconfirmed: Unconfirmed::default() });
    }
    // The leader marks a fine-tune only once a node names its base, and that node may be away.
    let mut fine_tunes = private_bases::possible_fine_tunes(&state, sessions, &model);
    fine_tunes.retain(|tuned| !state.clouds.is_private(tuned));
    for tuned in &fine_tunes {
        write(&admin, Command::SetPrivate { model: tuned.clone(), private }).await?;
    }
    let unconfirmed = super::withdrawal::of_model(&admin, &state, &model).await;
    Ok(Withdrawal { outcome: PrivacySet { changed, fine_tunes }, unconfirmed })
}

/// Refuses a policy that needs rented machines for a private model.
fn keeps_private(
    state: &ClusterState,
    (model, private): (&ModelName, bool),
    policy: &ModelPolicy,
) -> Result<(), String> {
    let needs_rented = policy.pools == BTreeSet::from([MachineRole::Rented])
        || policy.pins.iter().any(|pin| state.is_rented(*pin));
    if private && needs_rented {
        Err(format!(
            "`{model}` cannot be private and placed on rented machines: change `pomona model place` or `pomona cloud private`"
        ))
    } else {
        Ok(())
    }
}

async fn stop_on_node(admin: AdminCaller, [node, name]: [String; 2], (): ()) -> Result<Changed, AdminError> {
    let node = find(&admin, &node).await?;
    stop(&admin, &name, Some(node)).await
}

async fn stop_everywhere(admin: AdminCaller, [name]: [String; 1], (): ()) -> Result<Changed, AdminError> {
    stop(&admin, &name, None).await
}

async fn stop(admin: &AdminCaller, name: &str, node: Option<NodeId>) -> Result<Changed, AdminError> {
    let state = current(admin).await?;
    // A rented node learns nothing of the models of others.
    let is_visible =
        |model: &&ModelName| admin.rented_node().is_none_or(|own| state.is_planned_on(model, own));
    let known: Vec<&ModelName> = state.catalogue.keys().filter(is_visible).collect();
    let model = model_named(known.into_iter(), name).map_err(not_found)?;
    if state.catalogue.get(&model).is_some_and(|record| record.digests.is_adopted()) {
        return Err(conflict(format!(
            "`{model}` is in the memory of an adopted server: unload it with that server's own command"
        )));
    }
    let now_s = wall_s();
    write(admin, Command::StopModel { model, node, now_s }).await
}

async fn forgive_kills(admin: AdminCaller, [node, name]: [String; 2], (): ()) -> Result<Changed, AdminError> {
    let node = find(&admin, &node).await?;
    let state = admin.backend.replica.known();
    let killed = state
        .gates
        .kills
        .get(&node)
        .into_iter()
        .flat_map(|kills| kills.within_week(wall_s()).map(|(model, _)| model));
    let known: Vec<&ModelName> = state.catalogue.keys().chain(killed).collect();
    let model = model_named(known.into_iter(), &name).map_err(not_found)?;
    write(&admin, Command::ForgiveKills { node, model }).await
}
