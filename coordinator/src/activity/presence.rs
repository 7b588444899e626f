//! When Macs joined, were drained, were lost, returned or were removed, for the page.
//!
//! The replicated state has the times of joins and removals. The other changes are those that this coordinator has
//! seen, and a file keeps them over its restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use pomona_admin::overview::{PresenceChange, PresenceEvent};
use pomona_clocks::wall_s;
use pomona_common::{NodeId, durable};
use pomona_decide::{Availability, ClusterState, Presence, presence};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::spawn_blocking;

const KEPT_EVENTS: usize = 200;
const LOOK_INTERVAL: Duration = Duration::from_secs(2);
/// Time for a first session, after a node's join or this coordinator's start.
const CONNECT_WITHIN_S: u64 = 30;

/// A node's session at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Link {
    Open,
    Ended,
    /// The node has said that it stops.
    Stopped,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Seen {
    /// From then on a missing session counts as a loss. `None` after this coordinator's start.
    #[serde(skip)]
    expected_s: Option<u64>,
    is_lost: bool,
    is_drained: bool,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct PresenceLog {
    /// Newest first.
    pub(crate) events: Vec<PresenceEvent>,
    nodes: BTreeMap<NodeId, Seen>,
    removed: BTreeSet<NodeId>,
}

impl PresenceLog {
    /// Notes what has changed since the last call, and returns whether anything has. Pure.
    fn observe(&mut self, state: &ClusterState, link: impl Fn(NodeId) -> Link, now_s: u64) -> bool {
        use PresenceChange::{Drained, Joined, Lost, Removed, Reopened, Returned};
        let mut has_changed = false;
        let mut note = |at_s, name: &str, change, reason: &str| {
            has_changed = true;
            self.events
                .insert(0, PresenceEvent { at_s, name: name.to_owned(), change, reason: reason.to_owned() });
        };

        for (&id, node) in &state.nodes {
            let availability = state.availability(id, now_s);
            let seen = self.nodes.entry(id).or_insert_with(|| {
                note(node.joined_s, &node.name, Joined, "");
                Seen { expected_s: None, is_lost: false, is_drained: availability.is_draining() }
            });

            if availability.is_draining() && !seen.is_drained {
                let is_by_lease = !state.placement.availability(id).is_draining();
                note(now_s, &node.name, Drained, if is_by_lease { "its lease is ending" } else { "" });
                seen.is_drained = true;
            } else if availability == Availability::Open && seen.is_drained {
                note(now_s, &node.name, Reopened, "");
                seen.is_drained = false;
            }

            let (link, expected_s) = (link(id), *seen.expected_s.get_or_insert(now_s + CONNECT_WITHIN_S));
            if link == Link::Open {
                if seen.is_lost {
                    note(now_s, &node.name, Returned, "");
                }
                (seen.expected_s, seen.is_lost) = (Some(0), false);
            } else if presence(node.role, None) == Presence::Lost && !seen.is_lost && now_s >= expected_s {
                let reason =
                    if link == Link::Stopped { "Pomona was stopped there" } else { "it is not connected" };
                note(now_s, &node.name, Lost, reason);
                seen.is_lost = true;
            }
        }
        for (_, node) in state.revoked.iter().filter(|(id, _)| !self.removed.contains(id)) {
            note(node.revoked_s, &node.name, Removed, "");
        }

        self.nodes.retain(|id, _| state.nodes.contains_key(id));
        self.removed = state.revoked.keys().copied().collect();
        self.events.sort_by_key(|event| std::cmp::Reverse(event.at_s));
        self.events.truncate(KEPT_EVENTS);
        has_changed
    }
}

/// Keeps the log until the replica ends.
pub(crate) async fn keep(
    (log, file): (watch::Sender<PresenceLog>, PathBuf),
    mut states: watch::Receiver<Arc<ClusterState>>,
    link: impl Fn(NodeId) -> Link,
) {
    let saved = file.clone();
    let saved = spawn_blocking(move || serde_json::from_slice(&std::fs::read(saved).ok()?).ok()).await;
    log.send_replace(saved.ok().flatten().unwrap_or_default());
    loop {
        let state = states.borrow_and_update().clone();
        let has_changed = log.send_if_modified(|log| log.observe(&state, &link, wall_s()));
        drop(state);
        if has_changed {
            let (file, json) = (file.clone(), serde_json::to_vec(&*log.borrow()));
            if let Ok(Err(error)) = spawn_blocking(move || durable::write(&file, json?)).await {
                tracing::debug!(%error, "cannot save the Macs' events");
            }
        }
        if let Ok(Err(_)) = tokio::time::timeout(LOOK_INTERVAL, states.changed()).await {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::MachineRole;
    use pomona_decide::{NodeRecord, RevokedNode};

    use super::PresenceChange::{Drained, Joined, Lost, Removed, Reopened, Returned};
    use super::*;

    const ID: NodeId = NodeId::from_bits(1);

    fn with_node(role: MachineRole) -> ClusterState {
        let name = "mac".to_owned();
        let node = NodeRecord {
            name,
            role,
            approved: true,
            key: None,
            joined_s: 5,
            kills_s: Vec::new(),
            kills_counted: (0, 0),
        };
        let mut state = ClusterState::default();
        state.nodes.insert(ID, node);
        state
    }

    fn oldest_first(log: &PresenceLog) -> Vec<(u64, PresenceChange)> {
        log.events.iter().rev().map(|event| (event.at_s, event.change)).collect()
    }

    #[test]
    fn each_change_is_noted_once_but_no_sleep_of_a_laptop() {
        for role in [MachineRole::Rack, MachineRole::Rented, MachineRole::Laptop] {
            let (mut state, mut log) = (with_node(role), PresenceLog::default());
            let draining = Availability::Draining { until_s: 99 };
            for (now_s, link, availability) in [
                (10, Link::Ended, Availability::Open),
                (11, Link::Open, Availability::Open),
                (12, Link::Open, draining),
                (13, Link::Ended, draining),
                (14, Link::Ended, Availability::Cordoned),
                (15, Link::Open, Availability::Cordoned),
                (16, Link::Open, Availability::Open),
            ] {
                state.placement.availability.insert(ID, availability);
                log.observe(&state, |_| link, now_s);
            }
            state.nodes.remove(&ID);
            state.revoked.insert(ID, RevokedNode { name: "mac".to_owned(), key: None, revoked_s: 17 });
            log.observe(&state, |_| Link::Ended, 18);
            log.observe(&state, |_| Link::Ended, 19);

            let mut all =
                vec![(5, Joined), (12, Drained), (13, Lost), (15, Returned), (16, Reopened), (17, Removed)];
            all.retain(|(_, change)| role != MachineRole::Laptop || !matches!(change, Lost | Returned));
            assert_eq!(oldest_first(&log), all, "{role}");
        }
    }

    #[test]
    fn an_outage_outlasts_a_restart_and_a_connected_mac_gets_time_to_return() {
        let (state, mut log) = (with_node(MachineRole::Rack), PresenceLog::default());
        let restarted =
            |log| serde_json::from_value::<PresenceLog>(serde_json::to_value(log).unwrap()).unwrap();
        log.observe(&state, |_| Link::Open, 10);
        log = restarted(log);
        assert!(!log.observe(&state, |_| Link::Ended, 100));
        log.observe(&state, |_| Link::Open, 101);
        log.observe(&state, |_| Link::Ended, 102);
        log = restarted(log);
        log.observe(&state, |_| Link::Open, 200);
        assert_eq!(oldest_first(&log), [(5, Joined), (102, Lost), (200, Returned)]);
    }

    #[test]
    fn a_mac_that_stays_away_after_a_restart_is_lost() {
        let (state, mut log) = (with_node(MachineRole::Rack), PresenceLog::default());
        for now_s in [100, 129, 130, 131] {
            log.observe(&state, |_| Link::Ended, now_s);
        }
        assert_eq!(oldest_first(&log), [(5, Joined), (130, Lost)]);
    }
}
