//! The doctor's result for a public bug report: verdicts, numbers and states. Its sentences name machines, models and
//! addresses, so they are left out.

use pomona_admin::network_check::NetworkCheck;
use pomona_admin::status::{NodeStatus, Status};
use serde_json::{Value, json};

use super::facts::{Facts, Port};
use super::findings::findings;
use crate::host::start::PartState;

/// The one field with sentences: the engine's own, from its short self-test.
pub(crate) const FIRST_START: &str = "engine_selftest";

pub(super) fn of(facts: &Facts) -> Value {
    let checks = findings(facts).into_iter().map(|one| json!({ "what": one.what, "level": one.level }));
    let ports = facts.ports.iter().map(|(what, _, port)| {
        let used_by = match port {
            Port::Free => None,
            Port::Ours | Port::Stalled => Some("pomona"),
            Port::Taken => Some("another program"),
        };
        json!({ "what": what, "used_by": used_by })
    });
    let round_trips =
        facts.coordinators.iter().map(|(_, trip)| Some(trip.as_ref().ok()?.as_secs_f64() * 1e3));
    let part = |part: PartState| json!({ "is_service": part.is_service, "is_running": part.is_running });
    json!({
        "checks": checks.collect::<Vec<_>>(),
        "network_check": facts.network.as_ref().map(network),
        FIRST_START: facts.selftest,
        "coordinator": facts.is_coordinator.then(|| part(facts.setup.coordinator)),
        "node": part(facts.setup.node),
        "has_joined": facts.setup.has_joined,
        "is_laptop": facts.is_laptop,
        "sleep_minutes": facts.sleep_minutes,
        "disk_free_bytes": facts.disk_free,
        "ports": ports.collect::<Vec<_>>(),
        "other_servers": facts.servers.iter().map(|(program, _)| *program).collect::<Vec<_>>(),
        "coordinator_round_trips_ms": round_trips.collect::<Vec<_>>(),
        "coordinators_seen_over_mdns": facts.sightings.as_ref().map(Vec::len),
        "cluster": facts.status.iter().flatten().next().map(cluster),
        "own_node": facts.own.as_ref().map(own_node),
    })
}

/// The result for each subnet, without the subnet.
fn network(check: &NetworkCheck) -> Value {
    let results = check.subnets.iter().map(|subnet| {
        let refusal = subnet.refusal.as_ref();
        json!({ "is_allowed": subnet.has_sent, "errno": refusal.and_then(|refusal| refusal.errno) })
    });
    results.collect::<Value>()
}

fn cluster(status: &Status) -> Value {
    json!({
        "coordinators": status.coordinators.len(),
        "has_leader": status.raft.leader.is_some(),
        "nodes": status.nodes.iter().map(node).collect::<Vec<_>>(),
        "models": status.models.len(),
        "loaded_models": status.loaded.len(),
    })
}

fn node(node: &NodeStatus) -> Value {
    json!({ "role": node.role, "state": node.state(), "version": node.version })
}

/// With the readings of the running node: a daemon may see other ones than a terminal.
fn own_node(own: &NodeStatus) -> Value {
    let mut summary = node(own);
    summary["engine_kills"] = own.kills_s.len().into();
    summary["readings"] = json!(own.report.as_ref().map(|report| &report.machine));
    summary
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;
    use crate::inspect::doctor::facts::{Certificate, ModelProblem, NODE_PORT, Unreached};
    use crate::inspect::status::fixtures;

    #[test]
    fn a_machine_full_of_problems_names_nothing() {
        let address: SocketAddr = "192.0.2.7:7712".parse().unwrap();
        let own = NodeStatus { address: Some(address), ..fixtures::node("secret-mini", &[]) };
        let models = vec![fixtures::model("secret-model", 1, 1)];
        let refused = json!({
            "subnet": { "address": "192.0.2.7", "prefix_bits": 24 },
            "refusal": { "errno": 65, "error": "No route" },
            "has_sent": false,
        });
        let network = json!({ "pid": 1, "is_macos": true, "subnets": [refused] });
        let facts = Facts {
            state: "/Users/secret/state".into(),
            engine: Some(Err("/Users/secret/engine".into())),
            model_problems: vec![ModelProblem::NotStored("secret-model".parse().unwrap())],
            servers: vec![("Ollama", "http://secret.local".into())],
            ports: vec![(NODE_PORT, address, Port::Taken)],
            tls: Some(Ok(Certificate { hosts: vec!["secret.local".into()], left: None })),
            coordinators: vec![(address, Err(Unreached { why: "secret".into(), clocks_differ: false }))],
            status: Some(Ok(Status { nodes: vec![own.clone()], models, ..Status::default() })),
            own: Some(own),
            network: Some(serde_json::from_value(network).unwrap()),
            ..Facts::default()
        };
        let summary = of(&facts);
        let text = summary.to_string();
        assert!(!text.contains("secret") && !text.contains("192.0.2"), "{summary:#}");
        assert_eq!(summary["network_check"], json!([{ "is_allowed": false, "errno": 65 }]));
        let engine = json!({ "what": "engine", "level": "broken" });
        assert!(summary["checks"].as_array().unwrap().contains(&engine), "{summary:#}");
    }
}
