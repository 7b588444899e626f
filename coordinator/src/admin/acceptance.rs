//! The cluster's side of `pomona accept`: trials of knobs, and the stored steps of runs.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use pomona_admin::acceptance::{self as api, TrialRequest};
use pomona_admin::{Empty, unknown_name};
use pomona_api::Backend;
use pomona_common::ModelName;
use pomona_common::protocol::stream_request::StreamRequest;
use pomona_common::protocol::trial::{TrialNode, TrialStage, TrialView};
use pomona_decide::knob_sets::{starting_set, trial_forbidden, trial_pools};
use pomona_ledger::{Book, Ledger};
use serde_json::Value;

use super::versioned::reject_problems;
use super::{Admin, AdminCaller, AdminError, Routes, conflict, knobs, not_found, unavailable};

pub(super) fn routes() -> Routes {
    Routes::new().add(&api::LIST_STEPS, steps).add(&api::ADD_STEP, add_step).add(&api::RENEW_TRIAL, renew)
}

async fn steps(admin: AdminCaller, []: [String; 0], (): ()) -> Result<Vec<Value>, AdminError> {
    admin.peers.ledger().call(Ledger::steps).await.map_err(unavailable)
}

async fn add_step(admin: AdminCaller, []: [String; 0], step: Value) -> Result<Empty, AdminError> {
    let add = move |ledger: &Ledger| ledger.add(Book::Steps, &[step.to_string()]);
    admin.peers.ledger().call(add).await.map_err(unavailable)?;
    Ok(Empty {})
}

async fn renew(
    admin: AdminCaller,
    [model, laptops]: [String; 2],
    request: TrialRequest,
) -> Result<Option<TrialView>, AdminError> {
    let stage = &request.trial.stage;
    if let TrialStage::Candidate(knobs) = stage {
        reject_problems(&knobs.problems())?;
    }

    let with_laptops = laptops.parse().ok();
    let view =
        (*stage != TrialStage::Over).then(|| view(&admin, &request, &model, with_laptops)).transpose()?;
    let mut nodes = admin.backend.sessions.all();
    let request = StreamRequest::TryKnobs(Box::new(request.trial));
    nodes.retain(|id, _| view.as_ref().is_none_or(|view| view.nodes.contains_key(id)));
    let answers = join_all(nodes.values().map(|node| node.call(&request, 1))).await;
    for (id, answer) in nodes.keys().zip(answers) {
        let problem = match answer.as_deref() {
            Ok([1]) => continue,
            Ok(_) => "is in another acceptance run",
            Err(problem) => problem,
        };
        return Err(conflict(format!("{} {problem}", admin.backend.replica.known().node_name(*id))));
    }
    Ok(view)
}

fn view(
    admin: &Admin,
    request: &TrialRequest,
    model: &str,
    with_laptops: Option<bool>,
) -> Result<TrialView, AdminError> {
    let state = admin.backend.replica.known();
    let known = state.catalogue.keys().map(ModelName::as_str);
    let found = admin.backend.model(model);
    let model = found.ok_or_else(|| not_found(unknown_name("model", model, known)))?;
    let mut nodes = BTreeMap::new();
    for (id, connected) in admin.backend.sessions.all() {
        let snapshot = connected.snapshot();
        if (request.nodes.is_empty() || request.nodes.contains(&id))
            && let Some(report) = snapshot.report.clone()
            && let Some(record) = state.nodes.get(&id)
            && report.engine.as_ref().is_some_and(|engine| engine.models.contains_key(&model.name))
        {
            let node = TrialNode {
                name: record.name.clone(),
                version: connected.version.clone(),
                is_shedding: state.sheds(id),
                report,
                speed: snapshot.model_speeds.get(&model.name).copied(),
            };
            nodes.insert(id, node);
        }
    }

    let pools = trial_pools(nodes.keys().map(|id| state.nodes[id].role), with_laptops);
    nodes.retain(|id, _| pools.allow(state.nodes[id].role));
    if let Some(why) = trial_forbidden(&state, |node| nodes.contains_key(node)) {
        return Err(conflict(why));
    }

    // Knobs that are kept hold for all machines, so a run begins only if all have the same.
    let groups = knobs::in_force(admin, &state, |node| !request.has_begun || nodes.contains_key(node));
    let knobs = starting_set(&groups, |_| false).map_err(conflict)?;
    Ok(TrialView { knobs, slos: state.slos.in_force(), model, pools, nodes })
}
