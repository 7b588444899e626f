//! The status in one screen: the machines by name, the most urgent first, and the warnings.

use pomona_admin::node_state::NodeState;
use pomona_admin::status::{NodeStatus, Status};
use pomona_common::ModelName;

use crate::terminal::screen::{ROWS, Screen, more_line, most_that_fit};

const LABEL_WIDTH: usize = 10;
const LOADED_ROWS: usize = 2;
const READY_ROWS: usize = 4;
/// Rows that warnings leave to the machines' names.
const MIN_MACHINE_ROWS: usize = 6;

/// The sentences that the short view shares with the whole one.
pub(super) struct Texts {
    pub(super) readiness: String,
    pub(super) warnings: Vec<String>,
    pub(super) endpoints: String,
}

pub(super) fn lines(screen: Screen, status: &Status, texts: &Texts) -> Vec<String> {
    let reasons: Vec<_> = texts.readiness.lines().map(|line| line.trim().to_owned()).collect();
    let mut models = loaded(screen, status);
    models.extend(screen.list("ready     ", &reasons, READY_ROWS));
    let end = ending(screen, &texts.endpoints);
    let rows = ROWS.saturating_sub(models.len() + end.len());
    let reserved = machines(screen, status, MIN_MACHINE_ROWS).len();
    let warnings = screen.list("", &texts.warnings, rows.saturating_sub(reserved));
    [machines(screen, status, rows - warnings.len()), models, warnings, end].concat()
}

/// Fits the view of a machine that knows only itself.
pub(super) fn own_lines(screen: Screen, summary: &[String], endpoints: &str) -> Vec<String> {
    let end = ending(screen, endpoints);
    [screen.list("", summary, ROWS.saturating_sub(end.len())), end].concat()
}

/// The nodes, those that need attention first.
pub(crate) fn by_urgency(status: &Status) -> Vec<&NodeStatus> {
    let rank = |node: &NodeStatus| match node.state() {
        _ if node.refused => 1,
        _ if node.stopped => 2,
        NodeState::Lost => 0,
        NodeState::Crashing | NodeState::Degraded | NodeState::Unapproved | NodeState::NotStarted => 1,
        NodeState::Working => 4,
        NodeState::Idle => 5,
        NodeState::Away => 6,
        _ => 3,
    };
    let mut nodes = Vec::from_iter(&status.nodes);
    nodes.sort_by_cached_key(|node| (rank(node), node.state_name(), node.name.clone()));
    nodes
}

/// A text such as "idle: mini-1, mini-2" for each run of nodes in one state.
pub(super) fn by_state(nodes: &[&NodeStatus]) -> impl Iterator<Item = String> {
    nodes.chunk_by(|one, next| one.state_name() == next.state_name()).map(|group| {
        let names = group.iter().map(|node| node.name.as_str()).collect::<Vec<_>>().join(", ");
        format!("{}: {names}", group[0].state_name())
    })
}

/// Whether one machine is the whole cluster.
pub(crate) fn is_one_machine(status: &Status) -> bool {
    let is_local =
        |node: &NodeStatus| node.address.is_some_and(|address| address.ip().to_canonical().is_loopback());
    status.coordinators.len() == 1 && status.nodes.len() <= 1 && status.nodes.iter().all(is_local)
}

fn machines(screen: Screen, status: &Status, rows: usize) -> Vec<String> {
    let nodes = by_urgency(status);
    let connected = nodes.iter().filter(|node| node.connected).count();
    let margin = " ".repeat(LABEL_WIDTH);
    most_that_fit(nodes.len(), rows, |shown| {
        let mut lines = vec![format!("machines  {connected} of {} connected", nodes.len())];
        lines.extend(
            by_state(&nodes[..shown]).flat_map(|group| screen.wrap(&margin, LABEL_WIDTH + 2, &group)),
        );
        lines.extend((shown < nodes.len()).then(|| format!("{margin}and {} more", nodes.len() - shown)));
        lines
    })
}

fn loaded(screen: Screen, status: &Status) -> Vec<String> {
    let names: Vec<_> = status.loaded.iter().map(ModelName::as_str).collect();
    most_that_fit(names.len(), LOADED_ROWS, |shown| {
        let text = match names.len() - shown {
            _ if names.is_empty() => "-".to_owned(),
            0 => names.join(", "),
            more => format!("{} and {more} more", names[..shown].join(", ")),
        };
        screen.wrap("loaded    ", LABEL_WIDTH, &text)
    })
}

fn ending(screen: Screen, endpoints: &str) -> Vec<String> {
    let lines = endpoints.lines().flat_map(|line| screen.wrap("", LABEL_WIDTH, line));
    lines.chain([more_line("status")]).collect()
}

#[cfg(test)]
mod tests {
    use pomona_admin::coordinators::CoordinatorStatus;

    use super::*;
    use crate::inspect::status::fixtures::{fleet, node};
    use crate::inspect::status::{readiness, urgent_warnings};
    use crate::terminal::screen::assert_fits;

    fn shown(screen: Screen, status: &Status) -> Vec<String> {
        let endpoints = format!("This Mac: {0}\nThe team: {0}", "words ".repeat(18));
        let texts =
            Texts { readiness: readiness(status, "URL"), warnings: urgent_warnings(status), endpoints };
        lines(screen, status, &texts)
    }

    #[test]
    fn any_cluster_fits_one_screen_and_a_lost_machine_comes_first() {
        for (count, name_chars, width) in
            [(3, 8, 100), (12, 64, 100), (30, 12, 100), (30, 64, 80), (12, 64, 60)]
        {
            let mut status = fleet(count, name_chars);
            for model in 0..40 {
                status
                    .loaded
                    .push(format!("mlx-community/Qwen3-Coder-30B-Instruct-{model}").parse().unwrap());
                status.not_ready.push(format!("model-{model} cannot answer"));
            }
            let lines = shown(Screen { width }, &status);
            assert_fits(Screen { width }, &lines);
            assert!(lines[1].trim().starts_with("lost:"), "{lines:#?}");
            assert!(lines.concat().contains("`pomona doctor`"), "{lines:#?}");
        }
    }

    #[test]
    fn thirty_machines_with_usual_names_are_all_named() {
        let status = fleet(30, 20);
        let text = shown(Screen { width: 100 }, &status).join("\n");
        assert!(status.nodes.iter().all(|node| text.contains(&node.name)), "{text}");
    }

    #[test]
    fn a_coordinator_on_a_laptop_is_a_warning_only_beside_other_machines() {
        let laptop =
            CoordinatorStatus { laptop: true, votes: true, this: true, ..CoordinatorStatus::default() };
        for (address, warns) in [("127.0.0.1:9", false), ("192.0.2.7:9", true)] {
            let nodes = vec![NodeStatus { address: address.parse().ok(), ..node("mine", &["coder"]) }];
            let status = Status { coordinators: vec![laptop.clone()], nodes, ..Status::default() };
            assert_eq!(urgent_warnings(&status).len(), usize::from(warns));
        }
    }
}
