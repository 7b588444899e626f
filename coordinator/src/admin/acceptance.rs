//! The cluster's side of `pomona accept`: trials of knobs, and the stored steps of runs.

use std::collections::BTreeMap;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, Path as UrlPath};
use axum::http::Uri;
use axum::routing::{get, put};
use futures_util::future::join_all;
use pomona_api::Backend;
use pomona_common::policy::trial::{Trial, TrialNode, TrialStage, TrialView};
use pomona_common::protocol::control::StreamRequest;
use pomona_decide::knob_sets::{trial_forbidden, trial_pools};
use pomona_ledger::{Book, Ledger};
use serde_json::{Value, json};

use super::versioned::reject_problems;
use super::{Admin, AdminCaller, AdminError, Answer, Json, conflict, knobs, not_found, parsed, unavailable};

/// The first step describes every machine.
const MAX_STEP_BYTES: usize = 512 << 10;

pub(super) fn routes() -> Router<Admin> {
    let steps = get(steps)
        .post(add_step)
        .layer(DefaultBodyLimit::max(MAX_STEP_BYTES));
    Router::new()
        .route("/admin/v1/acceptance/steps", steps)
        .route("/admin/v1/acceptance/trial/{*model}", put(renew))
}

async fn steps(admin: AdminCaller) -> Answer {
    let steps = admin.peers.ledger().call(Ledger::steps).await;
    Ok(Json(steps.map_err(unavailable)?.into()))
}

async fn add_step(admin: AdminCaller, body: Bytes) -> Answer {
    let line = parsed::<Value>(&body)?.to_string();
    let added = admin
        .peers
        .ledger()
        .call(move |ledger| ledger.add(Book::Steps, &[line]));
    added.await.map_err(unavailable)?;
    Ok(Json(json!({})))
}

async fn renew(admin: AdminCaller, UrlPath(model): UrlPath<String>, uri: Uri, body: Bytes) -> Answer {
    let trial: Trial = parsed(&body)?;
    if let TrialStage::Candidate(knobs) = &trial.stage {
        reject_problems(&knobs.problems())?;
    }
    let with_laptops = uri.query().map(|query| query == "laptops=true");
    let view = (trial.stage != TrialStage::Over)
        .then(|| view(&admin, &model, with_laptops))
        .transpose()?;
    let mut nodes = admin.backend.sessions.all();
    let request = StreamRequest::TryKnobs(Box::new(trial));
    nodes.retain(|id, _| view.as_ref().is_none_or(|view| view.nodes.contains_key(id)));
    let answers = join_all(nodes.values().map(|node| node.call(&request, 1))).await;
    for (node, answer) in nodes.values().zip(answers) {
        let problem = match answer.as_deref() {
            Ok([1]) => continue,
            Ok(_) => "is in another acceptance run",
            Err(problem) => problem,
        };
        return Err(conflict(format!("{} {problem}", node.name)));
    }
    Ok(Json(json!(view)))
}

fn view(admin: &Admin, model: &str, with_laptops: Option<bool>) -> Result<TrialView, AdminError> {
    let state = admin.backend.replica.known();
    let model = admin
        .backend
        .model(model)
        .ok_or_else(|| not_found(format!("there is no model `{model}`: see `pomona models`")))?;
    let mut nodes = BTreeMap::new();
    for (id, connected) in admin.backend.sessions.all() {
        if let Some((_, report)) = connected.report()
            && let Some(record) = state.nodes.get(&id)
            && report
                .engine
                .as_ref()
                .is_some_and(|engine| engine.models.contains_key(&model.name))
        {
            let node = TrialNode {
                name: record.name.clone(),
                version: connected.version.clone(),
                is_shedding: state.sheds(id),
                report,
            };
            nodes.insert(id, node);
        }
    }
    let pools = trial_pools(nodes.keys().map(|id| state.nodes[id].role), with_laptops);
    nodes.retain(|id, _| pools.allow(state.nodes[id].role));
    if let Some(why) = trial_forbidden(&state, |node| nodes.contains_key(node)) {
        return Err(conflict(why));
    }
    Ok(TrialView {
        knobs: knobs::in_force(admin, &state)?,
        slos: state.slos.in_force(),
        model,
        pools,
        nodes,
    })
}
