//! Findings about what runs on this machine, and about the states of the cluster's nodes.

use pomona_admin::attention::cluster::{CONFIRM_REMOVAL, own_removal};
use pomona_admin::attention::machines::{of_gates, of_state};
use pomona_admin::node_state::engine_crashes;
use pomona_admin::shell_word;
use pomona_admin::status::NodeStatus;
use pomona_common::StateFolder;
use pomona_coordinator::COPY_REMEDY;
use pomona_link::coordinator_credentials::RemovalState;

use super::{COORDINATOR_HERE, Finding, Level, finding};
use crate::inspect::doctor::facts::Facts;

const NODE: &str = "node";

/// A part of Pomona that this machine has, and that does not work for the cluster.
pub(super) fn stopped(facts: &Facts) -> Option<Finding> {
    let start = format!("start it with `{}`", facts.setup.start_command());
    match facts.removal {
        RemovalState::Removed => {
            let remedy = facts.setup.removed_coordinator_remedy();
            return Some(finding(Level::Bad, COORDINATOR_HERE, "it was removed from the cluster", remedy));
        }
        RemovalState::ToldBy(_) => {
            let found = "another coordinator says that it was removed, so it refuses all requests";
            let remedy = facts
                .status
                .as_ref()
                .and_then(|status| own_removal(status.as_ref().ok()?))
                .map_or(CONFIRM_REMOVAL.into(), |item| item.remedy);
            return Some(finding(Level::Bad, COORDINATOR_HERE, found, remedy));
        }
        RemovalState::Member => {}
    }
    if let Some(lost) = facts.lost_state.as_ref().filter(|_| facts.status.is_none()) {
        let found = format!("it has lost its state, and does not start: {}", lost.problem);
        return Some(finding(Level::Bad, COORDINATOR_HERE, found, &lost.remedy));
    }
    if let Some(address) = facts.original_coordinator {
        let found = format!("it did not start, as its state folder is a copy of the one at {address}");
        return Some(finding(Level::Bad, COORDINATOR_HERE, found, COPY_REMEDY));
    }
    if facts.is_coordinator && facts.status.is_none() {
        return Some(finding(Level::Bad, COORDINATOR_HERE, "it is stopped: it does not run", start));
    }
    let node_runs = facts.setup.node.is_running;
    if facts.is_plain_node() {
        let found = "Pomona is stopped on this machine: its node does not run";
        return (!node_runs && facts.status.is_none()).then(|| finding(Level::Bad, NODE, found, start));
    }
    // Only the cluster knows whether a coordinator's machine has a node too.
    facts.own.as_ref().filter(|own| !own.connected)?;
    Some(if node_runs {
        finding(
            Level::Warning,
            NODE,
            "it runs, but is not connected to this machine's coordinator",
            format!(
                "if that lasts, `pomona logs` says why; to restart it: {}",
                facts.setup.restart_commands()
            ),
        )
    } else {
        finding(Level::Warning, NODE, "it is stopped: only the coordinator runs", start)
    })
}

/// A node beside a coordinator has no membership to probe with, so only the cluster's list shows its removal.
pub(super) fn unlisted(facts: &Facts) -> Option<Finding> {
    let is_beside_coordinator = facts.is_coordinator && facts.node.is_none() && facts.setup.node.is_running;
    let is_unlisted = matches!(facts.status, Some(Ok(_))) && facts.own.is_none();
    (is_beside_coordinator && is_unlisted).then(|| {
        let id = shell_word(&StateFolder::new(&facts.state).own_id().to_string_lossy());
        finding(
            Level::Warning,
            NODE,
            "the cluster does not list this machine's node: unless it has just started, it was removed",
            format!("to add it as a new node: `rm {id}`, {}", facts.setup.restart_commands()),
        )
    })
}

/// An update or a restore that has ended before its last step.
pub(super) fn unfinished_work(facts: &Facts) -> Vec<Finding> {
    let update = facts.has_unfinished_update.then(|| {
        let found = "an update is unfinished, so this machine may be stopped or drained";
        finding(Level::Bad, "update", found, "run the same `pomona update` again")
    });
    let restore = facts.has_unfinished_restore.then(|| {
        finding(Level::Bad, "restore", "a restore is unfinished", "run the same `pomona restore` again")
    });

    update.into_iter().chain(restore).collect()
}

pub(super) fn crashing_engine(facts: &Facts) -> Option<Finding> {
    let crashes = engine_crashes(facts.own.as_ref()?.report.as_ref()?)?;
    Some(finding(
        Level::Bad,
        "engine",
        crashes,
        "`pomona logs` and `pomona selftest` say why; if its program is damaged, install Pomona again. The node keeps restarting it",
    ))
}

/// The states and gates that need attention. Neither makes this machine broken.
pub(super) fn node_states(facts: &Facts) -> Vec<Finding> {
    let is_own = |node: &NodeStatus| facts.own.as_ref().is_some_and(|own| own.id == node.id);
    let current = facts.status.iter().flatten().filter(|status| !status.is_of_suspended_coordinator());
    let listed = current.flat_map(|status| &status.nodes);
    let gates = listed.clone().flat_map(of_gates);
    let others = listed.filter(|node| !is_own(node));
    let has_verdict = stopped(facts).is_some() || crashing_engine(facts).is_some();
    let own = facts.own.iter().filter(|_| !has_verdict);
    let items = own.chain(others).filter_map(of_state).chain(gates);
    items.map(|item| finding(Level::Warning, NODE, item.problem, item.remedy)).collect::<Vec<_>>()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use pomona_admin::status::Status;
    use pomona_common::NodeId;
    use pomona_common::machine::report::NodeReport;

    use super::*;
    use crate::inspect::status::fixtures::node;

    #[test]
    fn a_stopped_node_is_broken_and_its_service_is_started_as_one() {
        let mut facts = Facts { node: Some(NodeId::from_bits(7)), ..Facts::default() };
        facts.setup.node.is_service = true;
        let found = stopped(&facts).unwrap();
        assert_eq!(found.level, Level::Bad);
        assert_eq!(found.advice.unwrap(), "start it with `pomona up --service`");
        facts.setup.node.is_running = true;
        assert_eq!(stopped(&facts), None);
    }

    #[test]
    fn a_crashing_engine_is_broken_on_its_machine_and_a_warning_elsewhere() {
        let mut mini = node("mini", &[]);
        mini.report = Some(Arc::new(NodeReport {
            blocked: Some("coder: the engine keeps crashing".into()),
            ..NodeReport::default()
        }));
        let status = Status { nodes: vec![mini.clone()], ..Status::default() };
        let mut facts = Facts { status: Some(Ok(status)), ..Facts::default() };
        assert_eq!(node_states(&facts)[0].level, Level::Warning);
        assert_eq!(crashing_engine(&facts), None);
        facts.own = Some(mini);
        assert_eq!(node_states(&facts), []);
        assert_eq!(crashing_engine(&facts).unwrap().level, Level::Bad);
    }
}
