//! The question that precedes an election. openraft 0.9 has none, so a voter that was cut off for a moment would raise
//! its term, and depose a leader that all others still hear. The question changes nothing at either end.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::LogId;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::network::{CallError, Caller, RpcKind};
use crate::tables::{decode, encode};

/// Pause before a voter is asked again. Voters lose a dead leader at slightly different times.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The end of the asking coordinator's log. The answer is a `bool`.
pub(crate) type PreVote = Option<LogId<u64>>;

/// Whether a majority of each set of voters would vote for coordinator `id`. There are two sets during a change.
pub(crate) async fn could_win(
    id: u64,
    last_log_id: PreVote,
    voter_sets: &[BTreeSet<u64>],
    caller: &Caller,
    deadline: Duration,
) -> bool {
    let Ok(body) = encode(&last_log_id) else {
        return false;
    };
    let mut agreements = JoinSet::new();
    for peer in caller.peers().into_iter().filter(|peer| voter_sets.iter().any(|set| set.contains(peer))) {
        agreements.spawn(await_agreement(caller.clone(), peer, body.clone()));
    }

    let counting = async {
        let mut agreeing = BTreeSet::from([id]);
        while !is_majority(&agreeing, voter_sets) {
            match agreements.join_next().await {
                Some(peer) => agreeing.extend(peer.ok().flatten()),
                None => return false,
            }
        }
        true
    };
    timeout(deadline, counting).await.unwrap_or(false)
}

/// Returns the peer once it agrees, and `None` if it is gone.
async fn await_agreement(caller: Caller, peer: u64, body: Vec<u8>) -> Option<u64> {
    loop {
        match caller.call(peer, RpcKind::PreVote, body.clone()).await {
            Ok(answer) if decode(&answer).unwrap_or(false) => return Some(peer),
            Ok(_) => sleep(RETRY_DELAY).await,
            Err(CallError::NotConnected | CallError::Unanswered(_)) => return None,
        }
    }
}

fn is_majority(agreeing: &BTreeSet<u64>, voter_sets: &[BTreeSet<u64>]) -> bool {
    voter_sets.iter().all(|voters| 2 * voters.intersection(agreeing).count() > voters.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_of_voters_needs_a_majority_of_the_old_and_of_the_new_ones() {
        let sets = [[1, 2, 3].into(), [3, 4, 5].into()];
        assert!(!is_majority(&[1, 2].into(), &sets) && !is_majority(&[3, 4, 5].into(), &sets));
        assert!(is_majority(&[1, 3, 5].into(), &sets));
        assert!(is_majority(&[1].into(), &[[1].into()]) && !is_majority(&[1].into(), &[[1, 2].into()]));
    }
}
