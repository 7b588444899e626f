//! Heartbeats, elections, and the time limits that openraft derives from its settings.
//!
//! | openraft 0.9 | follows from |
//! |---|---|
//! | deadline of an AppendEntries call, and of a read check | `heartbeat_interval` |
//! | tick, on which it sends heartbeats | 1.5 × `heartbeat_interval` |
//! | deadline of a vote request | `election_timeout_min`, which must exceed `heartbeat_interval` |
//! | lease, during which a follower refuses votes | `election_timeout_max` |
//!
//! So `heartbeat_interval` is set as a deadline, and openraft's own timers are slow. [`run`] adds frequent heartbeats,
//! and starts every election, as soon as the lease allows it and a [majority agrees](crate::pre_vote). openraft starts
//! none, since it has no pre-vote.
//!
//! Neither affects safety. These heartbeats name no log position, so they truncate and commit nothing, and no commit or
//! read counts their replies. The elections are ordinary ones. `docs/development/consensus.md` has the argument, and
//! what to check when openraft is upgraded.

use std::collections::BTreeSet;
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
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use crate::TypeConfig;
use crate::network::{Caller, RpcKind};
use crate::pre_vote::{PreVote, could_win};
use crate::tables::encode;

/// Deadline of a call: two of the longest round trips, as after a lost packet, and 100 ms for a Mac's `F_FULLFSYNC`.
const CALL_DEADLINE_MS: u64 = 2 * limits::COORDINATOR_ROUND_TRIP_MS + 100;
/// Time after a leader's message in which a follower refuses votes.
const LEASE_MS: u64 = CALL_DEADLINE_MS + 2;
/// Deadline of one chunk of a snapshot.
const SNAPSHOT_CHUNK_DEADLINE_MS: u64 = 5000;
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
/// Silence after which the first follower stands for election: the others' leases have just ended.
const FIRST_ELECTION: Duration = Duration::from_millis(CALL_DEADLINE_MS + 50);
/// Further silence for each next follower: longer than a vote takes on a LAN.
const ELECTION_STEP: Duration = Duration::from_millis(100);
/// Further wait of a coordinator that has just started, for its sessions.
const START_DELAY: Duration = Duration::from_millis(CALL_DEADLINE_MS);
/// Seconds without an answer of Raft's core, after which its disk counts as hung.
pub(crate) const HANG_CHECKS: u32 = 10;
const HANG_CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) fn config() -> Config {
    Config {
        cluster_name: "pomona".into(),
        heartbeat_interval: CALL_DEADLINE_MS,
        election_timeout_min: CALL_DEADLINE_MS + 1,
        election_timeout_max: LEASE_MS,
        install_snapshot_timeout: SNAPSHOT_CHUNK_DEADLINE_MS,
        snapshot_max_chunk_size: limits::RAFT_CHUNK_BYTES,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(limits::RAFT_LOG_ENTRIES),
        max_in_snapshot_log_to_keep: limits::RAFT_LOG_ENTRIES,
        enable_elect: false,
        ..Config::default()
    }
}

/// The part of Raft's state that the timers depend on.
#[derive(Debug, Clone)]
struct Standing {
    role: ServerState,
    vote: Vote<u64>,
    /// When a leader or candidate was last heard, or this coordinator stood. The start counts too.
    heard: Option<Instant>,
    /// Two sets during a change of voters.
    voter_sets: Vec<BTreeSet<u64>>,
    /// Both voters and learners.
    members: Vec<u64>,
}

impl Standing {
    /// Returns `None` when Raft has stopped.
    async fn read(raft: &Raft<TypeConfig>) -> Option<Self> {
        let standing = raft.with_raft_state(move |state| {
            let membership = state.membership_state.effective().membership();
            Standing {
                role: state.server_state,
                vote: *state.vote_ref(),
                heard: state.vote_last_modified(),
                voter_sets: membership.get_joint_config().clone(),
                members: membership.nodes().map(|(number, _)| *number).collect(),
            }
        });
        standing.await.ok()
    }

    /// The time at which coordinator `id` stands for election, whose timers have `started` then.
    fn election_at(&self, id: u64, started: Instant) -> Option<Instant> {
        let voters: BTreeSet<u64> = self.voter_sets.iter().flatten().copied().collect();
        if self.role == ServerState::Leader || !voters.contains(&id) {
            return None;
        }
        if voters.len() == 1 {
            // The only voter's election waits for its disk, and cannot fail.
            return (self.role != ServerState::Candidate).then_some(started);
        }

        // Lower numbers first: within a term the higher number wins, so a later candidate needs no new term.
        let leader = self.vote.leader_id.voted_for().filter(|_| self.vote.committed);
        let earlier = voters.range(..id).filter(|voter| Some(**voter) != leader).count() as u32;
        let silent_since = self.heard.filter(|heard| *heard > started).unwrap_or(started + START_DELAY);
        Some(silent_since + FIRST_ELECTION + ELECTION_STEP * earlier)
    }

    /// Whether openraft would refuse a vote for its lease, or this coordinator is the leader.
    fn hears_leader(&self, now: Instant) -> bool {
        let is_in_lease = self.heard.is_some_and(|heard| now <= heard + Duration::from_millis(LEASE_MS));
        self.role == ServerState::Leader || (self.vote.committed && is_in_lease)
    }
}

/// Answers another coordinator's question before its election. A Raft that has stopped casts no vote.
pub(crate) async fn would_vote(
    raft: &Raft<TypeConfig>,
    own_log: Option<PreVote>,
    candidates_log: PreVote,
) -> bool {
    let lacks_leader =
        Standing::read(raft).await.is_some_and(|standing| !standing.hears_leader(Instant::now()));
    lacks_leader && own_log.is_some_and(|own| candidates_log >= own)
}

/// Sends a leader's heartbeats and starts a voter's elections, until Raft stops.
pub(crate) async fn run(
    raft: Raft<TypeConfig>,
    log_end: impl Fn() -> Option<PreVote>,
    id: u64,
    caller: Caller,
    is_catching_up: watch::Receiver<bool>,
    is_hung: Arc<AtomicBool>,
    leaderless_term: watch::Sender<Option<u64>>,
) {
    let _lasting = EndOnPanic;
    is_hung.store(false, Ordering::Relaxed);
    let started = Instant::now();
    let mut heartbeats = JoinSet::new();
    let mut changes = raft.server_metrics();
    // Asks Raft's core each time, so that a leader whose disk hangs falls silent and is replaced.
    while let Some(standing) = watch_for_hang(Standing::read(&raft), HANG_CHECK_INTERVAL, &is_hung).await {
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

        let (now, election_at) = (Instant::now(), standing.election_at(id, started).filter(|_| may_elect));
        if election_at.is_none_or(|at| at > now) {
            leaderless_term.send_replace(None);
        } else if let Some(log_end) = log_end() {
            leaderless_term.send_replace(Some(standing.vote.leader_id.term));
            watch_for_hang(stand(&raft, id, log_end, &standing, &caller), HANG_CHECK_INTERVAL, &is_hung)
                .await;
        }

        let next_round = now + HEARTBEAT_INTERVAL;
        sleep_until(election_at.filter(|at| *at > now).map_or(next_round, |at| at.min(next_round))).await;
    }
}

/// Starts an election if a majority agrees, unless a leader or another candidate was heard meanwhile.
async fn stand(raft: &Raft<TypeConfig>, id: u64, log_end: PreVote, before: &Standing, caller: &Caller) {
    let deadline = Duration::from_millis(CALL_DEADLINE_MS);
    if could_win(id, log_end, &before.voter_sets, caller, deadline).await
        && Standing::read(raft).await.is_some_and(|now| now.heard == before.heard)
    {
        // Fails only when Raft has stopped.
        let _ = raft.trigger().elect().await;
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
    use tokio::time::sleep;

    use super::*;

    /// A follower that has heard its leader at `heard`.
    fn follower_of(leader: u64, voters: &[u64], heard: Instant) -> Standing {
        Standing {
            role: ServerState::Follower,
            vote: Vote::new_committed(3, leader),
            heard: Some(heard),
            voter_sets: vec![voters.iter().copied().collect()],
            members: voters.to_vec(),
        }
    }

    /// Milliseconds of silence before a coordinator stands, whose timers have started a second before that silence.
    fn wait_ms(standing: &Standing, id: u64) -> Option<u128> {
        let heard = standing.heard.unwrap();
        let at = standing.election_at(id, heard - Duration::from_secs(1))?;
        Some(at.saturating_duration_since(heard).as_millis())
    }

    #[test]
    fn the_settings_obey_openraft_and_fail_over_within_a_second() {
        let config = config().validate().unwrap();
        assert!(config.heartbeat_interval > 2 * 250 && !config.enable_elect);
        assert!(FIRST_ELECTION > Duration::from_millis(config.election_timeout_max));
        assert!(FIRST_ELECTION + ELECTION_STEP < Duration::from_secs(1));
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
        let standing = follower_of(4, &[2, 4, 9, 14, 15], Instant::now());
        assert_eq!([2, 9, 14, 15].map(|id| wait_ms(&standing, id).unwrap()), [650, 750, 850, 950]);
    }

    #[test]
    fn a_failed_election_is_repeated_and_the_only_voter_stands_at_once() {
        let now = Instant::now();
        let mut standing = follower_of(1, &[1, 2, 3], now);
        assert_eq!(wait_ms(&standing, 4), None, "a learner");
        assert_eq!(
            standing.election_at(2, now),
            Some(now + START_DELAY + FIRST_ELECTION),
            "it has just started"
        );

        (standing.role, standing.vote) = (ServerState::Candidate, Vote::new(4, 2));
        assert_eq!(wait_ms(&standing, 2), Some(750));

        standing.voter_sets = vec![[2].into()];
        assert_eq!(wait_ms(&standing, 2), None, "its own vote is on the way to its disk");
        standing.role = ServerState::Follower;
        assert_eq!(wait_ms(&standing, 2), Some(0));
    }

    #[test]
    fn a_voter_hears_a_leader_during_its_lease_and_while_it_leads() {
        let heard = Instant::now();
        let (soon, later) = (heard + HEARTBEAT_INTERVAL, heard + FIRST_ELECTION);
        let mut standing = follower_of(1, &[1, 2, 3], heard);
        assert!(standing.hears_leader(soon) && !standing.hears_leader(later));

        standing.vote = Vote::new(4, 3);
        assert!(!standing.hears_leader(soon), "a candidate is no leader");
        standing.role = ServerState::Leader;
        assert!(standing.hears_leader(later));
    }
}
