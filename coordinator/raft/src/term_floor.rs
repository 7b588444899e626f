//! Keeps a restored voter from following a deposed leader. Its copy has forgotten the votes that it cast since the
//! backup, so it would accept an old term, and give that leader a quorum with which to overwrite committed entries.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use openraft::raft::{VoteRequest, VoteResponse};
use openraft::{LeaderId, Vote};

use crate::network::{Caller, RpcKind};
use crate::tables::{decode, encode};

/// The highest vote that this coordinator may have forgotten. Clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct TermFloor(Arc<OnceLock<LeaderId<u64>>>);

impl TermFloor {
    pub(crate) fn is_known(&self) -> bool {
        self.0.get().is_some()
    }

    /// Whether to accept entries or a snapshot from the leader with this vote.
    pub(crate) fn admits(&self, vote: &Vote<u64>, is_catching_up: bool) -> bool {
        self.0.get().map_or(!is_catching_up, |floor| vote.leader_id >= *floor)
    }

    /// Asks the connected coordinators for their votes. `voters` are those of the newest log.
    pub(crate) async fn learn(&self, caller: &Caller, own: u64, voters: &BTreeSet<u64>) {
        let mut votes = BTreeMap::new();
        for peer in caller.peers() {
            votes.extend(vote_of(caller, peer).await.map(|vote| (peer, vote.leader_id)));
        }

        if let Some(floor) = floor(own, voters, &votes) {
            self.0.get_or_init(|| floor);
        }
    }
}

/// A request for term 0 changes nothing, and its refusal carries the peer's vote. Every released version answers it.
async fn vote_of(caller: &Caller, peer: u64) -> Option<Vote<u64>> {
    let request = encode(&VoteRequest::<u64>::new(Vote::default(), None)).ok()?;
    let answer = caller.call(peer, RpcKind::Vote, request).await.ok()?;
    let response: Result<VoteResponse<u64>, openraft::error::RaftError<u64>> = decode(&answer).ok()?;
    Some(response.ok()?.vote)
}

/// `None` while this voter and the silent ones could have elected a leader that no answer shows.
fn floor(own: u64, voters: &BTreeSet<u64>, votes: &BTreeMap<u64, LeaderId<u64>>) -> Option<LeaderId<u64>> {
    let unheard = voters.iter().filter(|voter| !votes.contains_key(voter)).count();
    let may_hide_a_leader = voters.contains(&own) && 2 * unheard > voters.len();
    votes.values().max().copied().filter(|_| !may_hide_a_leader)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_floor_needs_an_answer_from_every_majority_that_has_this_voter() {
        for (voters, answering, expected) in [
            (vec![1, 2, 3], vec![2], None),
            (vec![1, 2, 3], vec![2, 3], Some(3)),
            (vec![1, 2, 3, 4, 5], vec![2, 3, 9], None),
            (vec![1, 2, 3, 4, 5], vec![2, 3, 4], Some(4)),
            (vec![2, 3, 4], vec![2], Some(2)),
            (vec![2], vec![], None),
        ] {
            let votes = answering.iter().map(|peer| (*peer, LeaderId::new(*peer, *peer))).collect();
            let floor = floor(1, &voters.iter().copied().collect(), &votes);
            assert_eq!(floor.map(|floor| floor.term), expected, "{answering:?} of {voters:?}");
        }
    }
}
