//! `pomona stop`: unloads a model until its next request.

use std::time::{Duration, Instant};

use anyhow::Context;
use pomona_admin::placement::{STOP_EVERYWHERE, STOP_ON_NODE};
use pomona_admin::status::{NodeStatus, Status};
use pomona_admin::unknown_name;
use pomona_cluster_config::Config;
use pomona_common::{ModelName, NodeId};
use serde::Serialize;

use super::untagged;
use crate::arguments::Stop;
use crate::client::admin;
use crate::client::nodes::find_node;
use crate::terminal::tables;

/// Longest wait for the unload. The stop holds beyond it.
const UNLOAD_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The result, with nodes by name.
#[derive(Debug, Serialize)]
struct Outcome {
    model: ModelName,
    unloaded: Vec<String>,
    /// Nodes that still answer with it, or are not connected.
    pending: Vec<String>,
    /// Nodes that keep it loaded.
    elsewhere: Vec<String>,
}

pub(crate) fn run(config: &Config, options: &Stop, json: bool) -> anyhow::Result<()> {
    let mut status = admin::status(config)?;
    let model = model_named(&status, &options.model)?;
    let chosen = chosen_nodes(config, options, &status)?;
    let holders = status.nodes.iter().filter(|node| chosen.contains(&node.id) && holds(node, &model));
    let holders: Vec<_> = holders.map(|node| node.id).collect();
    if !holders.is_empty() {
        // Named nodes without the model are stopped too, or a replica could move from one to the other.
        record_stop(config, &model, (!options.all).then_some(chosen.as_slice()))?;
        status = wait_for_unload(config, &model, &holders)?;
    }
    let names = |is_stopped: bool, is_held: bool| {
        let nodes = status.nodes.iter();
        let nodes =
            nodes.filter(|node| holders.contains(&node.id) == is_stopped && holds(node, &model) == is_held);
        nodes.map(|node| node.name.clone()).collect::<Vec<_>>()
    };
    let outcome = Outcome {
        unloaded: names(true, false),
        pending: names(true, true),
        elsewhere: names(false, true),
        model: model.clone(),
    };
    if json {
        tables::print_json(&outcome)
    } else {
        tables::say(&describe(&outcome))
    }
    Ok(())
}

fn model_named(status: &Status, text: &str) -> anyhow::Result<ModelName> {
    let found = status.model(text).or_else(|| status.model(untagged(text)?));
    let known = status.models.iter().map(|model| model.record.name.as_str());
    let found = found.with_context(|| unknown_name("model", text, known))?;
    Ok(found.record.name.clone())
}

fn chosen_nodes(config: &Config, options: &Stop, status: &Status) -> anyhow::Result<Vec<NodeId>> {
    let ids = status.nodes.iter().map(|node| node.id);
    if options.all {
        return Ok(ids.collect());
    }
    if options.nodes.is_empty() {
        // A coordinator may have no node.
        let own = config.state_folder().node_id();
        return Ok(ids.filter(|id| Some(*id) == own).collect());
    }
    options.nodes.iter().map(|text| Ok(find_node(&status.nodes, text)?.id)).collect()
}

/// Whether a node has the model in memory, or is to load it.
fn holds(node: &NodeStatus, model: &ModelName) -> bool {
    node.engine().is_some_and(|engine| engine.models.contains_key(model))
        || node.target.as_ref().is_some_and(|target| target.models.contains_key(model))
}

/// Stops a model on these nodes, or with `None` on all.
fn record_stop(config: &Config, model: &ModelName, nodes: Option<&[NodeId]>) -> anyhow::Result<()> {
    match nodes {
        None => admin::call(config, &STOP_EVERYWHERE, [model], &()).map(drop),
        Some(nodes) => {
            nodes.iter().try_for_each(|node| admin::call(config, &STOP_ON_NODE, [node, model], &()).map(drop))
        }
    }
}

fn wait_for_unload(config: &Config, model: &ModelName, nodes: &[NodeId]) -> anyhow::Result<Status> {
    let began = Instant::now();
    loop {
        std::thread::sleep(POLL_INTERVAL);
        let status = admin::status(config)?;
        let mut stopped = nodes.iter().filter_map(|id| status.node(*id));
        let is_pending = stopped.any(|node| node.connected && holds(node, model));
        if !is_pending || began.elapsed() >= UNLOAD_TIMEOUT {
            return Ok(status);
        }
    }
}

fn describe(outcome: &Outcome) -> String {
    let model = &outcome.model;
    let [unloaded, pending, elsewhere] =
        [&outcome.unloaded, &outcome.pending, &outcome.elsewhere].map(|nodes| nodes.join(", "));
    if unloaded.is_empty() && pending.is_empty() {
        return if elsewhere.is_empty() {
            format!("{model} is not loaded.")
        } else {
            format!("{model} is loaded only on {elsewhere}: --node NODE or --all stops it there.")
        };
    }
    let mut sentences = Vec::new();
    if !unloaded.is_empty() {
        sentences.push(format!("{model} is unloaded from {unloaded}."));
    }
    if !pending.is_empty() {
        sentences.push(format!("{model} will be unloaded from {pending} when its answers there have ended."));
    }
    sentences.push(if elsewhere.is_empty() {
        "The next request loads it again.".to_owned()
    } else {
        format!("It still answers on {elsewhere}.")
    });
    sentences.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_result_says_where_the_model_went_and_where_it_stays() {
        let said = |lists: [&str; 3]| {
            let [unloaded, pending, elsewhere] =
                lists.map(|names| names.split_whitespace().map(str::to_owned).collect::<Vec<_>>());
            describe(&Outcome { model: "m".parse().unwrap(), unloaded, pending, elsewhere })
        };
        assert_eq!(said(["", "", ""]), "m is not loaded.");
        assert!(said(["", "", "a b"]).starts_with("m is loaded only on a, b: --node"));
        assert_eq!(said(["a", "", "b"]), "m is unloaded from a. It still answers on b.");
        assert_eq!(
            said(["", "a", ""]),
            "m will be unloaded from a when its answers there have ended. The next request loads it again."
        );
    }
}
