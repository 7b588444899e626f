//! `pomona list --url`: the models that an API key may use, for a machine outside the cluster.

use serde_json::json;

use crate::client::endpoint::Endpoint;
use crate::client::endpoint::models::ModelEntry;
use crate::terminal::format::{or_dash, printable};
use crate::terminal::tables;

pub(super) fn list(endpoint: &Endpoint, json: bool) -> anyhow::Result<()> {
    let models = endpoint.model_entries()?;
    if json {
        tables::print_json(&models.iter().map(object).collect::<Vec<_>>());
    } else if models.is_empty() {
        tables::say(&format!("{} has no model for this key: ask its operator.", endpoint.origin()));
    } else {
        tables::table(&["MODEL", "CONTEXT", "TRAINED", "TASK"], models.iter().map(row).collect());
    }
    Ok(())
}

/// Names its fields as `pomona --json list` does on a machine of the cluster.
fn object(model: &ModelEntry) -> serde_json::Value {
    json!({
        "name": model.id,
        "task": model.task,
        "trained_context": model.trained_context_window,
        "usable_context": model.context_window,
    })
}

fn row(model: &ModelEntry) -> Vec<String> {
    vec![
        printable(&model.id),
        model.context_window.to_string(),
        or_dash(model.trained_context_window),
        or_dash(model.task),
    ]
}
