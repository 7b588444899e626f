//! `pomona status`, `models` and `ps`: views of the cluster's status.

mod brief;
mod view;

use pomona_admin::attention::cluster::{
    MEND_DISK, busiest_caller, full_ledger, own_removal, removed_but_running,
};
use pomona_admin::attention::machines::{
    of_folder, of_gates, of_gpu, of_selftest, of_state, of_unsaved_keys,
};
use pomona_admin::attention::replicas::{QUIET_BEHIND_S, nodes_ahead, own_duplicate};
use pomona_admin::attention::{Item, Topic, clocks};
use pomona_admin::node_state::{DECLINES, NodeState};
use pomona_admin::status::{ModelStatus, NodeStatus, RaftStatus, Status};
use pomona_cluster_config::Config;
use pomona_common::protocol::prefill::PrefillProgress;
use pomona_common::{ModelName, NodeId};
use pomona_link::coordinator_credentials::RemovalState;
use serde::Serialize;
use serde_json::json;

use crate::arguments::Remote;
use crate::client::admin;
use crate::client::endpoint::Endpoint;
use crate::host::machine::Machine;
use crate::host::start::Setup;
use crate::inspect::{remote_models, urls, voters};
use crate::terminal::format::{gib, or_dash, prefill};
use crate::terminal::screen::Screen;
use crate::terminal::tables;
pub(crate) use brief::{by_urgency, is_one_machine};
pub(crate) use view::View;

/// The topics for which the status has lines of its own.
const OWN_TOPICS: [Topic; 7] = [
    Topic::Coordinators,
    Topic::Models,
    Topic::Callers,
    Topic::Clocks,
    Topic::NodeState,
    Topic::Gpu,
    Topic::Gate,
];

pub(crate) fn show(config: &Config, all: bool, json: bool) -> anyhow::Result<()> {
    let mut view = View::fetch(config)?;
    let node_url = urls::node_url(config);
    if json {
        if let Some(fields) = view.json.as_object_mut() {
            fields.insert("this_mac".to_owned(), json!({ "url": node_url }));
            fields.insert("unreachable".to_owned(), json!(view.unreachable));
        }
        tables::print_json(&view.json);
        return view.require_cluster();
    }
    let address = admin::endpoint(config);
    let url = node_url.unwrap_or_else(|| format!("{}://{address}/v1", config.scheme(address)));
    let status = &view.status;
    let items = own_removal(status)
        .into_iter()
        .chain(own_duplicate(&status.coordinators))
        .chain(nodes_ahead(status, QUIET_BEHIND_S))
        .chain(full_ledger(status))
        .chain(busiest_caller(status))
        .chain(removed_but_running(status))
        .chain(clocks::wrong(status));
    let mut notes: Vec<_> = items.map(|item| format!("warning: {}: {}", item.problem, item.remedy)).collect();
    if Machine::of(config).removal() == RemovalState::Removed {
        let remedy = Setup::of(config).removed_coordinator_remedy();
        notes.push(format!("warning: this machine's coordinator was removed: {remedy}"));
    }
    let (summary, of_cluster) = match &view.unreachable {
        Some(why) => (away_summary(status, why), None),
        None => (summary(status, &url), Some(status)),
    };
    let endpoints = urls::endpoint_lines(config, of_cluster);
    let lines = match Screen::unless(all) {
        None => [summary, notes, vec![endpoints]].concat(),
        Some(screen) if of_cluster.is_none() || status.restricted || status.is_of_suspended_coordinator() => {
            brief::own_lines(screen, &[summary, notes].concat(), &endpoints)
        }
        Some(screen) => {
            let warnings = [notes, urgent_warnings(status)].concat();
            brief::lines(
                screen,
                status,
                &brief::Texts { readiness: readiness(status, &url), warnings, endpoints },
            )
        }
    };
    tables::say(&lines.join("\n"));
    Ok(())
}

fn away_summary(status: &Status, why: &str) -> Vec<String> {
    let mut lines = vec![format!("cluster   unreachable: {why}")];
    lines.extend(status.nodes.iter().map(node_line));
    lines.push(loaded_line(status));
    lines.extend(dormant_lines(status));
    lines.extend(status.nodes.iter().filter_map(of_folder).map(|item| warning(&item)));
    lines.extend(status.nodes.iter().filter_map(of_selftest).map(|item| warning(&item)));
    lines.extend(status.nodes.iter().filter_map(of_unsaved_keys).map(|item| warning(&item)));
    let elsewhere: Vec<_> = status.unavailable.iter().map(|model| model.model.as_str()).collect();
    if !elsewhere.is_empty() {
        lines.push(format!("elsewhere {} (unreachable)", elsewhere.join(", ")));
    }
    lines
}

fn node_line(node: &NodeStatus) -> String {
    format!("node      {} is {}: {}", node.name, node.state_name(), node.state_reason())
}

fn loaded_line(status: &Status) -> String {
    let loaded = status.loaded.iter().map(ModelName::as_str).collect::<Vec<_>>().join(", ");
    format!("loaded    {}", or_dash((!loaded.is_empty()).then_some(loaded)))
}

fn summary(status: &Status, url: &str) -> Vec<String> {
    let mut lines = vec![format!("cluster   {}", or_dash(status.cluster))];
    let loaded = loaded_line(status);
    if status.restricted {
        lines.extend(status.nodes.iter().map(node_line));
        lines.push(loaded);
        lines.extend(gate_lines(status));
        lines.extend(attention_lines(status));
        lines.push("A rented machine sees only its own state.".to_owned());
        return lines;
    }
    if status.is_of_suspended_coordinator() {
        lines.push(format!("raft      {}", raft(&status.raft)));
        lines.push(format!("ready     {}", readiness(status, url)));
        return lines;
    }
    lines.extend(stopped_line(status));
    let connected = status.nodes.iter().filter(|node| node.connected).count();
    lines.extend([
        format!("raft      {}", raft(&status.raft)),
        format!("nodes     {connected} of {} connected", status.nodes.len()),
    ]);
    lines.extend(brief::by_state(&by_urgency(status)).map(|group| format!("          {group}")));
    lines.extend([
        format!("plan      {}", status.plan),
        loaded,
        format!("ready     {}", readiness(status, url)),
    ]);
    lines.extend(loading_lines(status));
    lines.extend(dormant_lines(status));
    lines.extend(status.nodes.iter().filter(|node| is_troubled(node)).map(node_line));
    lines.extend(declining_lines(status));
    lines.extend(alerts(status));
    lines.extend(voters::warnings(&status.coordinators));
    lines.extend(attention_lines(status));
    lines
}

/// The warnings of the summary for a screen that may not hold all: those of the whole cluster come first.
fn urgent_warnings(status: &Status) -> Vec<String> {
    let mut lines = Vec::from_iter(stopped_line(status));
    if !is_one_machine(status) {
        lines.extend(voters::warnings(&status.coordinators));
    }
    lines.extend(by_urgency(status).into_iter().filter(|node| is_troubled(node)).map(node_line));
    lines.extend(alerts(status));
    lines.extend(attention_lines(status));
    lines.extend(loading_lines(status));
    lines.extend(dormant_lines(status));
    lines.extend(declining_lines(status));
    lines
}

fn attention_lines(status: &Status) -> impl Iterator<Item = String> {
    let others = status.attention.iter().filter(|item| !OWN_TOPICS.contains(&item.topic));
    others.map(warning)
}

fn warning(item: &Item) -> String {
    format!("warning: {}; {}", item.problem, item.remedy)
}

fn loading_lines(status: &Status) -> impl Iterator<Item = String> {
    status
        .nodes
        .iter()
        .flat_map(|node| node.loading.iter().map(|model| format!("loading   {model} on {}", node.name)))
}

/// A line for each model, since most of a team's laptops are idle at any time.
fn dormant_lines(status: &Status) -> impl Iterator<Item = String> {
    status.models.iter().filter_map(|model| {
        let model = &model.record.name;
        let nodes: Vec<_> = status.nodes.iter().filter(|node| node.dormant.contains(model)).collect();
        let place = match nodes[..] {
            [] => return None,
            [node] => node.name.clone(),
            _ => format!("{} laptops", nodes.len()),
        };
        Some(format!("dormant   {model} on {place}: its memory is free until the next request"))
    })
}

fn declining_lines(status: &Status) -> impl Iterator<Item = String> {
    let declining = status.nodes.iter().filter(|node| node.declines);
    declining.map(|node| format!("node      {}: {DECLINES}", node.name))
}

fn stopped_line(status: &Status) -> Option<String> {
    let why = status.raft.stopped.as_ref()?;
    Some(format!("STOPPED   the coordinator cannot write its state: {why}; {MEND_DISK}"))
}

/// `alerts` has the stalled nodes.
fn is_troubled(node: &NodeStatus) -> bool {
    node.stopped || (of_state(node).is_some() && node.state() != NodeState::Stalled)
}

/// Tripped gates, paused batch work, limits after failures of a GPU, and models that are about to lose their last copy.
pub(crate) fn alerts(status: &Status) -> impl Iterator<Item = String> {
    let stalled = status.nodes.iter().filter_map(NodeStatus::stalled_line);
    let limited = status.nodes.iter().flat_map(of_gpu).map(|item| item.problem);
    gate_lines(status)
        .chain(stalled)
        .chain(limited)
        .chain(status.last_copies.iter().map(|copy| format!("warning: {copy}")))
}

fn gate_lines(status: &Status) -> impl Iterator<Item = String> {
    status.nodes.iter().flat_map(of_gates).map(|item| warning(&item))
}

fn raft(raft: &RaftStatus) -> String {
    let role = match raft.leader {
        _ if raft.stopped.is_some() => "has stopped writing".to_owned(),
        _ if !raft.member => "is not part of the cluster".to_owned(),
        _ if raft.leads => "leads".to_owned(),
        Some(leader) => format!("follows coordinator {leader}"),
        None => "knows no leader".to_owned(),
    };
    format!("coordinator {} {role}; term {}, applied {}", raft.number, raft.term, raft.applied)
}

fn readiness(status: &Status, url: &str) -> String {
    if status.not_ready.is_empty() {
        format!("yes: {url}")
    } else if status.is_fresh() {
        format!("no model yet: `pomona model pull OWNER/MODEL` adds one, then {url} answers")
    } else {
        format!("no: {}", status.not_ready.join("\n              "))
    }
}

/// Lists the catalogue.
pub(crate) fn models(config: &Config, remote: &Remote, json: bool) -> anyhow::Result<()> {
    if let Some(endpoint) = Endpoint::remote(config, remote)? {
        return remote_models::list(&endpoint, json);
    }

    let view = View::fetch(config)?;
    if json {
        view.require_cluster()?;
        tables::print_json(&view.json.get("models"));
        return Ok(());
    }
    let status = &view.status;
    let row = |model: &ModelStatus| {
        let record = &model.record;
        let holders = status.nodes.iter().filter(|node| node.has_loaded(&record.name));
        let holders: Vec<_> = holders.map(|node| node.name.as_str()).collect();
        let is_elsewhere = status.unavailable.iter().any(|other| other.model == record.name);
        vec![
            record.name.to_string(),
            gib(record.weight_bytes as f64),
            model.usable_context.unwrap_or(record.context).to_string(),
            if view.unreachable.is_some() && is_elsewhere {
                "unreachable".to_owned()
            } else if holders.is_empty()
                && status.nodes.iter().any(|node| node.loading.contains(&record.name))
            {
                "loading".to_owned()
            } else if holders.is_empty() {
                "not loaded".to_owned()
            } else {
                holders.join(", ")
            },
            record.context.to_string(),
            or_dash(record.known_task()),
        ]
    };
    let rows = status.models.iter().map(row).collect();
    tables::table(&["MODEL", "SIZE", "CONTEXT", "LOADED ON", "TRAINED", "TASK"], rows);
    view.note_unreachable();
    Ok(())
}

/// A model that is loaded on one node.
#[derive(Debug, Serialize)]
struct Replica<'a> {
    model: &'a ModelName,
    node: &'a str,
    node_id: NodeId,
    weight_bytes: u64,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    dormant: bool,
    backend: &'a str,
    /// Usable context on this node, in tokens.
    context: Option<u32>,
    running: u32,
    waiting: u32,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    prefills: Vec<PrefillProgress>,
}

fn replicas(status: &Status) -> Vec<Replica<'_>> {
    let mut replicas = Vec::new();
    for node in &status.nodes {
        let Some(engine) = node.engine() else { continue };
        for (model, loaded) in &engine.models {
            // Adopted servers report no usable context.
            let trained = status.model(model.as_str()).map(|model| model.record.context);
            let prefills = node.prefills.iter().filter(|prefill| prefill.model == *model);
            replicas.push(Replica {
                model,
                node: &node.name,
                node_id: node.id,
                weight_bytes: loaded.weight_bytes,
                dormant: node.dormant.contains(model),
                backend: &engine.build.backend,
                context: node.context(model).into_iter().chain(trained).min(),
                running: loaded.running,
                waiting: loaded.waiting,
                prefills: prefills.map(|prefill| prefill.progress).collect(),
            });
        }
    }
    replicas.sort_by_key(|replica| (replica.node, replica.model));
    replicas
}

/// Lists the loaded models by machine.
pub(crate) fn ps(config: &Config, json: bool) -> anyhow::Result<()> {
    let view = View::fetch(config)?;
    let replicas = replicas(&view.status);
    let row = |replica: &Replica<'_>| {
        vec![
            replica.model.to_string(),
            replica.node.to_owned(),
            match replica.weight_bytes {
                _ if replica.dormant => "dormant".to_owned(),
                bytes => or_dash((bytes > 0).then(|| gib(bytes as f64))),
            },
            replica.backend.to_owned(),
            or_dash(replica.context),
            replica.running.to_string(),
            replica.waiting.to_string(),
        ]
    };
    let parked = parked_rows(&view.status);
    if json {
        view.require_cluster()?;
        tables::print_json(&replicas);
    } else if replicas.is_empty() && parked.is_empty() {
        tables::say("No model is loaded. `pomona models` lists the stored ones.");
    } else {
        let header = ["MODEL", "NODE", "SIZE", "ENGINE", "CONTEXT", "RUNNING", "WAITING"];
        tables::table(&header, replicas.iter().map(row).chain(parked).collect());
        for Replica { model, node, prefills, .. } in &replicas {
            for progress in prefills {
                tables::say(&format!("{node} prefills for {model}: {}", prefill(*progress)));
            }
        }
    }
    // On standard error, because scripts wait until the output names a model.
    loading_lines(&view.status).filter(|_| !json).for_each(|line| tables::inform(&line));
    view.note_unreachable();
    Ok(())
}

/// The rows of `ps` for models that requests wait for.
fn parked_rows(status: &Status) -> Vec<Vec<String>> {
    let mut rows = Vec::new();
    for node in &status.nodes {
        for (model, waiting) in &node.parked {
            let cells = [model.as_str(), &node.name, "-", "not loaded", "-", "0", &waiting.to_string()];
            rows.push(cells.map(str::to_owned).into());
        }
    }
    rows
}

/// Parts of a status for tests.
#[cfg(test)]
pub(crate) mod fixtures {
    use std::sync::Arc;

    use pomona_common::machine::report::{EngineReport, LoadedModel, NodeReport};
    use pomona_common::{ModelDigests, ModelRecord};

    use super::*;

    /// A connected node with these models loaded.
    pub(crate) fn node(name: &str, models: &[&str]) -> NodeStatus {
        let node = json!({
            "id": NodeId::from_bits(1), "name": name, "role": "rack", "joined_s": 1, "approved": true,
            "connected": true, "kills_s": [], "availability": "Open", "presence": "here",
        });
        let models = models.iter().map(|name| (name.parse().unwrap(), LoadedModel::default()));
        let report = NodeReport {
            engine: Some(EngineReport { models: models.collect(), ..EngineReport::default() }),
            ..NodeReport::default()
        };
        NodeStatus { report: Some(Arc::new(report)), ..serde_json::from_value(node).unwrap() }
    }

    /// Idle nodes with names of this length, and a lost one at the end.
    pub(crate) fn fleet(count: usize, name_chars: usize) -> Status {
        let mut nodes: Vec<_> =
            (0..count).map(|nth| node(&format!("{nth:m>name_chars$}"), &["coder"])).collect();
        let lost = nodes.last_mut().unwrap();
        (lost.connected, lost.presence) = (false, pomona_decide::Presence::Lost);
        lost.target = serde_json::from_value(json!({ "generation": 1, "models": {} })).unwrap();
        Status { nodes, ..Status::default() }
    }

    pub(crate) fn model(name: &str, weight_bytes: u64, context: u32) -> ModelStatus {
        let record = ModelRecord {
            name: name.parse().unwrap(),
            digests: ModelDigests::default(),
            weight_bytes,
            dequantized_bytes: 0,
            kv_bytes_per_token: 0,
            context,
            created_s: 0,
        };
        ModelStatus {
            record,
            task: None,
            trained_context: None,
            usable_context: None,
            fingerprint: None,
            is_public: true,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use pomona_common::machine::capacity::{EngineCapacity, NodeCapacity};

    use super::fixtures::{model, node};
    use super::*;

    #[test]
    fn pull_hint_appears_only_without_any_model() {
        let mut status = Status {
            nodes: vec![node("studio", &[])],
            not_ready: vec!["no model is loaded yet".into()],
            ..Status::default()
        };
        assert!(readiness(&status, "URL").starts_with("no model yet: `pomona model pull "));
        status.models.push(model("coder", 1, 8192));
        assert_eq!(readiness(&status, "URL"), "no: no model is loaded yet");
        status.not_ready.clear();
        assert_eq!(readiness(&status, "URL"), "yes: URL");
    }

    #[test]
    fn rented_machine_status_omits_cluster_details() {
        let status =
            Status { nodes: vec![node("mini-9", &["coder"])], restricted: true, ..Status::default() };
        let text = summary(&status, "URL").join("\n");
        assert!(text.contains("mini-9 is idle"), "{text}");
        assert!(!text.contains("raft") && !text.contains("1 of 1"), "{text}");
    }

    #[test]
    fn a_model_that_is_loading_is_named_in_both_views() {
        let mini = NodeStatus { loading: vec!["coder".parse().unwrap()], ..fixtures::node("mini", &[]) };
        let status = Status { nodes: vec![mini], ..Status::default() };

        for lines in [summary(&status, "URL"), urgent_warnings(&status)] {
            assert!(lines.contains(&"loading   coder on mini".to_owned()), "{lines:?}");
        }
    }

    #[test]
    fn ps_lists_each_replica_with_the_context_of_its_node() {
        let mut engine = EngineCapacity::default();
        engine.contexts.insert("coder".parse().unwrap(), 28_000);
        let mut mini = node("mini", &["coder"]);
        mini.capacity = Some(Arc::new(NodeCapacity { engine: Some(engine), ..NodeCapacity::default() }));
        let mut away = node("away", &[]);
        away.report = None;
        let status = Status {
            nodes: vec![node("studio", &["coder", "removed"]), away, mini],
            models: vec![model("coder", 1, 262_144), model("stored", 1, 8192)],
            ..Status::default()
        };
        let replicas = replicas(&status);
        let rows = replicas.iter().map(|one| (one.node, one.model.as_str(), one.context));
        let expected = [
            ("mini", "coder", Some(28_000)),
            ("studio", "coder", Some(262_144)),
            ("studio", "removed", None),
        ];
        assert_eq!(rows.collect::<Vec<_>>(), expected);
    }
}
