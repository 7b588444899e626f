//! Begins an epoch after a restore. Nodes ignore a state with lower counters than they know, as that of a coordinator
//! that lags behind.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use pomona_common::durable;
use pomona_decide::{ClusterState, Command, Reply};
use pomona_raft::Replica;
use tokio_util::sync::CancellationToken;

use super::backup_grants;
use crate::error::{CoordinatorError, state_error};

/// Holds the backup's epoch. It stays until the next one is committed, because the log forgets sooner that it was a copy.
const DUE_MARKER: &str = "epoch-due";
const RETRY_DELAY: Duration = Duration::from_millis(200);
const REFUSAL_BACKOFF: Duration = Duration::from_secs(10);
/// Seconds in which running nodes dial a restored coordinator, and are admitted again.
const RETURN_S: u64 = 10;
/// The start of 2026, before which no epoch skipped numbers.
const NUMBERS_BEGIN_S: u64 = 1_767_225_600;
/// Far more coordinators than can join in a second.
const NUMBERS_PER_SECOND: u64 = 10;
/// A copy's clock may be ahead by this much. A node that names a later epoch is not believed.
const MAX_COPY_LEAD_S: u64 = 24 * 3600;

/// A bound on the numbers that coordinators got before this epoch, also in states that a restore has lost. It follows
/// from the time, because the same backup may be restored twice.
pub(crate) fn last_number_before(epoch: u64) -> u64 {
    epoch.saturating_sub(NUMBERS_BEGIN_S).saturating_mul(NUMBERS_PER_SECOND)
}

/// The command after which a node follows this cluster again, if it has followed a copy with a later epoch. A lone
/// coordinator may be that copy itself, and the two would outrank each other in turn.
pub(crate) fn outrank_copy(state: &ClusterState, copy_epoch: u64, now_s: u64) -> Option<Command> {
    let is_due =
        state.coordinators.len() > 1 && state.epoch < copy_epoch && copy_epoch <= now_s + MAX_COPY_LEAD_S;
    is_due.then(|| Command::BeginEpoch { now_s: now_s.max(copy_epoch + 1) })
}

/// Records that an epoch is due, if this coordinator runs on a copy.
pub(crate) fn note_restore(replica: &Replica) -> Result<(), CoordinatorError> {
    if !replica.is_restored() {
        return Ok(());
    }
    let marker = replica.folder().join(DUE_MARKER);
    durable::write(&marker, replica.known().epoch.to_string()).map_err(state_error(&marker))
}

/// Whether the state may ever have been set back.
pub(crate) fn was_restored(replica: &Replica) -> bool {
    // In this order: the marker goes only after the epoch is committed.
    is_due(replica) || replica.known().epoch > 0
}

/// Whether this coordinator was restored, and the cluster has not begun the new epoch yet.
pub(crate) fn is_due(replica: &Replica) -> bool {
    replica.folder().join(DUE_MARKER).exists()
}

/// The epoch that a restored coordinator is still in.
pub(crate) fn of_backup(replica: &Replica) -> Option<u64> {
    fs::read_to_string(replica.folder().join(DUE_MARKER)).ok()?.parse().ok()
}

/// Waits a moment for an epoch that is due. Nodes compare their keys with the end of the last one, which a change would move.
pub(crate) async fn await_beginning(replica: &Replica) {
    let begun = async {
        while is_due(replica) {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    };
    let _ = tokio::time::timeout(10 * RETRY_DELAY, begun).await;
}

/// Whether machines that joined after the backup may still be about to return.
pub(crate) fn is_just_restored(replica: &Replica) -> bool {
    is_due(replica) || pomona_clocks::wall_s().abs_diff(replica.known().epoch) < RETURN_S
}

/// Commits an epoch that is due, as soon as there is a leader. `from_backup` is the marker of `pomona restore`.
pub(crate) async fn begin(replica: Replica, from_backup: PathBuf, stop: CancellationToken) {
    let marker = replica.folder().join(DUE_MARKER);
    if !marker.exists() {
        return;
    }
    loop {
        let now_s = pomona_clocks::wall_s();
        let write = replica.write(Command::BeginEpoch { now_s });
        let wait = match stop.run_until_cancelled(Box::pin(write)).await {
            None => return,
            Some(Ok(Reply::Done | Reply::Unchanged)) => break,
            Some(Ok(Reply::Refused(why))) => {
                tracing::debug!(why, "no epoch has begun yet");
                REFUSAL_BACKOFF
            }
            Some(Err(_)) => RETRY_DELAY,
        };
        stop.run_until_cancelled(tokio::time::sleep(wait)).await;
    }
    if from_backup.exists() && replica.known().coordinators.len() == 1 && !end_grants(&replica).await {
        return;
    }
    // A marker that stays costs one more epoch.
    for marker in [from_backup, marker] {
        let _ = fs::remove_file(marker);
    }
}

/// An only coordinator starts without a recovery, which would have done this. Returns false if a write has failed.
async fn end_grants(replica: &Replica) -> bool {
    let state = replica.known();
    for remedy in backup_grants::remedies(&state) {
        tracing::warn!("the restore ends an operator's grant; if it should hold, run `{remedy}`");
    }
    for command in backup_grants::revocations(&state, "restore", pomona_clocks::wall_s()) {
        if replica.write(command).await.is_err() {
            return false;
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use pomona_decide::apply;

    use super::*;

    const NOW_S: u64 = 1_800_000_000;

    #[test]
    fn two_restores_of_one_backup_give_up_each_others_numbers_and_keep_the_members() {
        let backup = ClusterState {
            coordinators: [(2, Default::default())].into(),
            last_coordinator: 2,
            ..ClusterState::default()
        };
        let [mut first, second] = [NOW_S, NOW_S + 1].map(|epoch| {
            let mut state = backup.clone();
            apply(&mut state, &Command::SkipCoordinatorNumbers { last: last_number_before(epoch) });
            state
        });

        let next = first.last_coordinator + 1;
        assert!(!first.has_removed_coordinator(next) && second.has_removed_coordinator(next + 4));
        assert_eq!([1, 2, 3].map(|number| first.has_removed_coordinator(number)), [true, false, true]);
        assert_eq!(first.removed_coordinators().collect::<Vec<_>>(), [1]);

        assert_eq!(apply(&mut first, &Command::RemoveCoordinator(1)), Reply::Unchanged);
        assert_matches!(apply(&mut first, &Command::RemoveCoordinator(99)), Reply::Refused(_), "a typo");
        assert_eq!(last_number_before(0), 0, "a cluster that was never restored counts on");
    }

    #[test]
    fn only_a_plausible_later_epoch_of_a_copy_is_outranked() {
        let cluster = |count: u64, epoch| {
            let coordinators = (1..=count).map(|number| (number, Default::default())).collect();
            ClusterState { coordinators, epoch, ..ClusterState::default() }
        };
        let ahead = NOW_S + 60;
        assert_eq!(
            outrank_copy(&cluster(3, 0), ahead, NOW_S),
            Some(Command::BeginEpoch { now_s: ahead + 1 })
        );

        for (count, own, copy) in
            [(3, 0, 0), (3, NOW_S, NOW_S), (3, NOW_S, NOW_S - 1), (3, 0, u64::MAX), (1, 0, ahead)]
        {
            assert_eq!(outrank_copy(&cluster(count, own), copy, NOW_S), None);
        }
    }
}
