//! Heartbeats, elections, and the time limits that openraft derives from its settings.
//!
//! | openraft 0.9 | follows from |
//! |---|---|
//! | deadline of an AppendEntries call, and of a read check | `heartbeat_interval` |
//! | tick, on which it sends heartbeats and starts elections | 1.5 × `heartbeat_interval` |
//! | deadline of a vote request | `election_timeout_min`, which must exceed `heartbeat_interval` |
//! | lease, during which a follower refuses votes | `election_timeout_max` |
//! | silence before a follower stands for election | the lease, and an election timeout |
//!
//! So `heartbeat_interval` is set as a deadline, and openraft's own timers are slow. [`run`] adds frequent heartbeats,
//! and starts the first election as soon as the lease allows it. openraft repeats an election that failed.
//!
//! Neither affects safety. These heartbeats name no log position, so they truncate and commit nothing, and no commit or
//! read counts their replies. The elections are ordinary ones. `docs/development/consensus.md` has the argument, and
//! what to check when openraft is upgraded.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::raft::AppendEntriesRequest;
use openraft::{Config, Raft, ServerState, SnapshotPolicy, Vote};
use pomona_common::lasting::EndOnPanic;
use pomona_common::limits;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::TypeConfig;
use crate::network::{Caller, RpcKind};
use crate::tables::encode;

/// Deadline of a call: two of the longest round trips, as after a lost packet, and 100 ms for a Mac's `F_FULLFSYNC`.
const CALL_DEADLINE_MS: u64 = 2 * limits::COORDINATOR_ROUND_TRIP_MS + 100;
/// Deadline of one chunk of a snapshot.
const SNAPSHOT_CHUNK_DEADLINE_MS: u64 = 5000;
/// Coordinators up to 0.3.0 stand for election after 460 ms without a heartbeat.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
/// Silence after which the first follower stands for election: the others' leases have just ended.
const FIRST_ELECTION: Duration = Duration::from_millis(CALL_DEADLINE_MS + 50);
/// Further silence for each next follower: longer than a vote takes on a LAN.
const ELECTION_STEP: Duration = Duration::from_millis(100);
/// Seconds without an answer of Raft's core, after which its disk counts as hung.
pub(crate) const HANG_CHECKS: u32 = 10;
const HANG_CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) fn config(may_elect: bool) -> Config {
    Config {
        cluster_name: "pomona".into(),
        heartbeat_interval: CALL_DEADLINE_MS,
        election_timeout_min: CALL_DEADLINE_MS + 1,
        election_timeout_max: CALL_DEADLINE_MS + 2,
        install_snapshot_timeout: SNAPSHOT_CHUNK_DEADLINE_MS,
        snapshot_max_chunk_size: limits::RAFT_CHUNK_BYTES,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(limits::RAFT_LOG_ENTRIES),
        max_in_snapshot_log_to_keep: limits::RAFT_LOG_ENTRIES,
        enable_elect: may_elect,
        ..Config::default()
    }
}

/// The part of Raft's state that the timers depend on.
#[derive(Debug, Clone)]
struct Standing {
    role: ServerState,
    vote: Vote<u64>,
    /// Time since the last message of a leader or candidate; `None` without one since the start.
    silence: Option<Duration>,
    voters: Vec<u64>,
    /// Both voters and learners.
    members: Vec<u64>,
}

impl Standing {
    /// Returns `None` when Raft has stopped.
    async fn read(raft: &Raft<TypeConfig>, started: Instant) -> Option<Self> {
        let standing = raft.with_raft_state(move |state| {
            let membership = state.membership_state.effective().membership();
            let heard = state.vote_last_modified().filter(|heard| *heard > started);
            Standing {
                role: state.server_state,
                vote: *state.vote_ref(),
                silence: heard.map(|heard| heard.elapsed()),
                voters: membership.voter_ids().collect(),
                members: membership.nodes().map(|(number, _)| *number).collect(),
            }
        });
        standing.await.ok()
    }

    /// Time until coordinator `id` stands for election. `None` leaves that to openraft.
    fn election_in(&self, id: u64) -> Option<Duration> {
        if self.role != ServerState::Follower || !self.voters.contains(&id) {
            return None;
        }
        if self.voters.len() == 1 {
            return Some(Duration::ZERO);
        }
        // A coordinator that has just started would depose the leader before its sessions are up.
        let silence = self.silence?;
        if !self.vote.committed {
            return None;
        }
        // Lower numbers first: within a term the higher number wins, so a later candidate needs no new term.
        let leader = self.vote.leader_id.voted_for();
        let mut wait = FIRST_ELECTION;
        for voter in &self.voters {
            if *voter < id && Some(*voter) != leader {
                wait += ELECTION_STEP;
            }
        }
        Some(wait.saturating_sub(silence))
    }
}

/// Sends a leader's heartbeats and starts a follower's elections, until Raft stops.
pub(crate) async fn run(
    raft: Raft<TypeConfig>,
    id: u64,
    caller: Caller,
    is_catching_up: watch::Receiver<bool>,
    is_hung: Arc<AtomicBool>,
) {
    let _lasting = EndOnPanic;
    is_hung.store(false, Ordering::Relaxed);
    let started = Instant::now();
    let mut heartbeats = JoinSet::new();
    let mut changes = raft.server_metrics();
    // Asks Raft's core each time, so that a leader whose disk hangs falls silent and is replaced.
    while let Some(standing) =
        watch_for_hang(Standing::read(&raft, started), HANG_CHECK_INTERVAL, &is_hung).await
    {
        while heartbeats.try_join_next().is_some() {}
        if standing.role == ServerState::Leader {
            send_heartbeats(&standing, &caller, &mut heartbeats);
        }
        let may_elect = !*is_catching_up.borrow();
        if standing.role == ServerState::Leader && standing.members == [id] {
            // A change of members ends the wait, so that a new one gets its first heartbeat in time.
            let _ = timeout_at(pomona_clocks::next_tick(HANG_CHECK_INTERVAL), changes.changed()).await;
            continue;
        }

        let mut pause = HEARTBEAT_INTERVAL;
        if may_elect && let Some(left) = standing.election_in(id) {
            if left.is_zero() {
                // Fails only when Raft has stopped, which ends the loop.
                let _ = raft.trigger().elect().await;
            } else {
                pause = pause.min(left);
            }
        }
        sleep(pause).await;
    }
}

/// Sets `is_hung` while `answer` is overdue. Counts intervals, so that a process that was suspended misses only one.
async fn watch_for_hang<T>(answer: impl Future<Output = T>, interval: Duration, is_hung: &AtomicBool) -> T {
    let mut answer = pin!(answer);
    for _ in 0..HANG_CHECKS {
        if let Ok(answer) = timeout(interval, &mut answer).await {
            return answer;
        }
    }
    is_hung.store(true, Ordering::Relaxed);
    let answer = answer.await;
    is_hung.store(false, Ordering::Relaxed);
    answer
}

/// Renews the lease at all members. openraft's own heartbeats wait behind entries, and pause during a snapshot.
fn send_heartbeats(standing: &Standing, caller: &Caller, heartbeats: &mut JoinSet<()>) {
    let heartbeat = AppendEntriesRequest::<TypeConfig> {
        vote: standing.vote,
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: None,
    };
    let Ok(body) = encode(&heartbeat) else {
        return;
    };
    for peer in caller.peers() {
        if standing.members.contains(&peer) {
            let call = caller.call(peer, RpcKind::Append, body.clone());
            heartbeats.spawn(async move {
                // openraft learns of a newer term from its own calls.
                let _ = timeout(Duration::from_millis(CALL_DEADLINE_MS), call).await;
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn follower_of(leader: u64, voters: &[u64]) -> Standing {
        Standing {
            role: ServerState::Follower,
            vote: Vote::new_committed(3, leader),
            silence: Some(Duration::ZERO),
            voters: voters.to_vec(),
            members: voters.to_vec(),
        }
    }

    #[test]
    fn the_settings_obey_openraft_and_fail_over_within_a_second() {
        let config = config(true).validate().unwrap();
        assert!(config.heartbeat_interval > 2 * 250);
        let first = follower_of(1, &[1, 2, 3]).election_in(2).unwrap();
        assert!(first > Duration::from_millis(config.election_timeout_max));
        assert!(first + ELECTION_STEP < Duration::from_secs(1));
    }

    #[tokio::test]
    async fn a_hang_lasts_until_the_core_answers() {
        let (is_hung, interval) = (AtomicBool::new(false), Duration::from_millis(1));
        let late = async {
            while !is_hung.load(Ordering::Relaxed) {
                sleep(interval).await;
            }
        };
        let watched = watch_for_hang(late, interval, &is_hung);
        timeout(Duration::from_secs(30), watched).await.unwrap();
        assert!(!is_hung.load(Ordering::Relaxed));
    }

    #[test]
    fn followers_stand_in_the_order_of_their_numbers() {
        let mut standing = follower_of(4, &[2, 4, 9, 14, 15]);
        let waits = [2, 9, 14, 15].map(|id| standing.election_in(id).unwrap().as_millis());
        assert_eq!(waits, [650, 750, 850, 950]);
        standing.silence = Some(Duration::from_millis(700));
        assert_eq!(standing.election_in(2), Some(Duration::ZERO));
        assert_eq!(standing.election_in(9), Some(Duration::from_millis(50)));
    }

    #[test]
    fn only_a_voter_that_lost_its_leader_stands_early() {
        let mut standing = follower_of(1, &[1, 2, 3]);
        assert_eq!(standing.election_in(4), None, "a learner");
        standing.role = ServerState::Candidate;
        assert_eq!(standing.election_in(2), None, "a candidate");
        standing.role = ServerState::Follower;
        standing.vote = Vote::new(4, 3);
        assert_eq!(standing.election_in(2), None, "it has voted");
        standing.vote = Vote::new_committed(4, 3);
        standing.silence = None;
        assert_eq!(standing.election_in(2), None, "it has just started");
        standing.voters = vec![2];
        assert_eq!(standing.election_in(2), Some(Duration::ZERO), "the only voter");
    }
}
