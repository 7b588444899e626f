//! Asks the planner why models on this machine's disk are loaded only elsewhere.

use std::collections::BTreeMap;

use pomona_admin::placement::{EXPLAIN, VerdictKind};
use pomona_admin::status::{NodeStatus, Status};
use pomona_cluster_config::Config;
use pomona_common::ModelName;

use crate::client::admin;

/// Each costs a call, and a line.
const MAX_MODELS: usize = 3;

pub(super) fn reasons(config: &Config, status: &Status, node: &NodeStatus) -> BTreeMap<ModelName, String> {
    let folder = config.state_folder().models();
    let is_missing =
        |model: &&ModelName| !node.has_loaded(model) && pomona_node::store::is_stored(&folder, model);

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
    status.loaded.iter().filter(is_missing).take(MAX_MODELS).filter_map(reason).collect()
}
