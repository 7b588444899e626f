//! Asks the planner why models on this machine's disk are loaded only elsewhere.

use std::collections::BTreeMap;

use pomona_admin::models::COPIES;
use pomona_admin::placement::{EXPLAIN, VerdictKind};
use pomona_admin::status::{NodeStatus, Status};
use pomona_cluster_config::Config;
use pomona_common::ModelName;

use crate::client::admin;

/// Each costs a call.
const MAX_ASKED: usize = 16;
/// Each takes a line.
const MAX_MODELS: usize = 3;

pub(super) fn reasons(config: &Config, status: &Status, node: &NodeStatus) -> BTreeMap<ModelName, String> {
    // A look into the models' folder could hang.
    let is_stored = |model: &&ModelName| {
        admin::call(config, &COPIES, [*model], &()).is_ok_and(|copies| copies.nodes.contains(&node.name))
    };
    let elsewhere = status.loaded.iter().filter(|model| !node.has_loaded(model)).take(MAX_ASKED);

    let reason = |model: &ModelName| {
        // The rest of the explanation holds without it.
        let explanation = admin::call(config, &EXPLAIN, [model], &()).ok()?;
        let own = explanation.nodes.into_iter().find(|verdict| verdict.node == node.id)?;
        let why = match own.verdict {
            VerdictKind::Holds => "its load has not ended, or has failed (`pomona status`)".to_owned(),
            VerdictKind::Could => {
                format!("its policy wants no further replica (`pomona plan explain {model}`)")
            }
            VerdictKind::Cannot => own.why.trim_start_matches("cannot: ").to_owned(),
        };
        Some((model.clone(), why))
    };
    elsewhere.filter(is_stored).take(MAX_MODELS).filter_map(reason).collect()
}
