//! `pomona why`: where this machine's work runs.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Context;
use hyper::Method;
use pomona_cluster_config::Config;
use serde_json::{Value, json};

use crate::admin::ask;
use crate::nodes;
use crate::tables::{self, STATUS, ago, list, text};

/// Age of the oldest requests to include.
const LATELY_S: u64 = 600;

pub(crate) fn run(config: &Config, json: bool) -> anyhow::Result<()> {
    let status = ask(config, &Method::GET, STATUS)?;
    let folder = config.state.join("node");
    let own = ["membership/node", "id"].map(|name| std::fs::read_to_string(folder.join(name)).ok());
    let own = own.into_iter().flatten().next();
    let own = own.context("no node runs on this machine: `pomona nodes` shows where work is done")?;
    let nodes = list(&status["nodes"]);
    let node = nodes.iter().find(|node| node["id"] == own.trim());
    let node = node.context("the cluster does not know this machine's node yet")?;
    let now_s = pomona_clocks::wall_s();
    let left = elsewhere(&folder.join("usage"), own.trim(), now_s.saturating_sub(LATELY_S))?;
    let named: BTreeMap<String, u64> = left
        .into_iter()
        .map(|(id, count)| {
            let found = nodes.iter().find(|node| node["id"] == id.as_str());
            (found.map_or(id, |node| text(&node["name"])), count)
        })
        .collect();
    if json {
        tables::print_json(&json!({ "node": node, "answered_elsewhere": named }));
        return Ok(());
    }
    for line in lines(node, &named) {
        tables::say(&line);
    }
    Ok(())
}

fn lines(node: &Value, elsewhere: &BTreeMap<String, u64>) -> Vec<String> {
    let classes = node["report"]["engine"]["classes"].as_object();
    let running = classes.into_iter().flatten().filter_map(|(class, report)| {
        let running = report["running"].as_u64().filter(|running| *running > 0)?;
        Some((running, class))
    });
    let running: Vec<(u64, &String)> = running.collect();
    let classes = running.iter().map(|(count, class)| format!("{count} {class}"));
    let classes = classes.collect::<Vec<_>>().join(", ");
    let work = match &running[..] {
        [] => "nothing".to_owned(),
        [(1, _)] => format!("{classes} request"),
        _ => format!("{classes} requests"),
    };
    let mut lines = vec![format!("{} works on {work}.", text(&node["name"]))];
    let machine = &node["report"]["machine"];
    let watts = ["Measured", "Scripted"]
        .iter()
        .find_map(|kind| machine["power"][kind].as_f64());
    if let Some(watts) = watts {
        let comfort = node["comfort_watts"].as_f64();
        let comfort = comfort.map_or("nobody minds how much".to_owned(), |comfort| {
            format!("{comfort:.0} W are comfortable")
        });
        lines.push(format!("It draws {watts:.0} W; {comfort}."));
    }
    lines.extend(nodes::standing(&json!({ "nodes": [node] })));
    let shed = &node["relieved"];
    let shed_level = shed["relief"]["rung"].as_str().unwrap_or("normal");
    let is_hot = watts > node["comfort_watts"].as_f64().or(watts);
    lines.push(match shed_level {
        "normal" if is_hot => "Batch work has no time here now, and goes to other machines.".to_owned(),
        "normal" => "It takes batch work.".to_owned(),
        _ => format!(
            "New batch work goes to other machines since {}: {}.",
            ago(&shed["since_s"]),
            text(&shed["reason"])
        ),
    });
    if !elsewhere.is_empty() {
        let places = elsewhere.iter().map(|(name, count)| format!("{name} {count}"));
        lines.push(format!(
            "Of what was asked here in the last ten minutes, others answered: {}.",
            places.collect::<Vec<_>>().join(", ")
        ));
    }
    lines
}

/// Answers that other nodes gave to requests at this machine's endpoint since then, by node.
fn elsewhere(usage: &Path, own: &str, since_s: u64) -> anyhow::Result<BTreeMap<String, u64>> {
    let mut made = BTreeMap::new();
    for line in pomona_journal::lines(usage)?.iter().rev() {
        let record: Value = serde_json::from_str(line)?;
        if record["at_ms"].as_u64().unwrap_or(0) / 1000 < since_s {
            break;
        }
        for answer in list(&record["answers"]) {
            if let Some(node) = answer["node"].as_str().filter(|node| *node != own) {
                *made.entry(node.to_owned()).or_default() += 1;
            }
        }
    }
    Ok(made)
}
