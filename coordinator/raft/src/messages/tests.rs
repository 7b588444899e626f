//! The bytes of votes, entries and calls, which are stored or sent to other releases. Any release of openraft may change
//! its types.

use std::collections::BTreeMap;

use openraft::raft::{AppendEntriesRequest, VoteResponse};
use openraft::{EntryPayload, Membership};
use pomona_common::{NodeId, hex};
use pomona_decide::{Command, Proposal};
use serde::de::DeserializeOwned;

use super::*;
use crate::TypeConfig;
use crate::log_status::LogStatus;
use crate::restored::FullState;
use crate::tables::{decode, encode};
use crate::types::{Entry, LeaderId, SnapshotMeta};
use crate::writing::LeaderReply;

/// Lines of a name and its bytes without the version, as openraft 0.9.26 wrote them.
const GOLDEN: &str = include_str!("../../golden/messages.txt");

/// The bytes of a value, after they were read back.
fn bytes<T: Serialize + DeserializeOwned>(value: T) -> String {
    let read: T = decode(&encode(&value).unwrap()).unwrap();
    hex::encode(&encode(&read).unwrap()[1..])
}

#[test]
fn votes_entries_and_calls_keep_their_bytes() {
    let id = |index| LogId::new(LeaderId { term: 300, node_id: 2 }, index);
    let (vote, last) = (Vote::new_committed(301, 3), Some(id(70_000)));
    let members = Membership::new_with_defaults(vec![[1, 2, 3].into(), [2, 3, 4].into()], [5]);
    let membership = StoredMembership::new(Some(id(5)), members.clone());
    let command = Command::RenameNode { node: NodeId::from_bits(7), name: "mini".into() };
    let proposal = Proposal { id: 9, seen: 69_999, command };
    let payloads =
        [EntryPayload::Blank, EntryPayload::Membership(members), EntryPayload::Normal(proposal.clone())];
    let entries =
        payloads.into_iter().zip(70_001..).map(|(payload, index)| Entry { log_id: id(index), payload });
    let entries = Vec::from_iter(entries);
    let leader_commit = Some(id(69_000));
    let append = AppendEntriesRequest::<TypeConfig> {
        vote,
        prev_log_id: last,
        entries: entries.clone(),
        leader_commit,
    };
    let chunk = SnapshotChunk {
        vote,
        last_log_id: last,
        membership: membership.clone(),
        transfer: "8".into(),
        offset: 1000,
        data: vec![1, 255],
        is_last: true,
    };
    let meta = SnapshotMeta { last_log_id: last, last_membership: membership.clone() };

    let written = BTreeMap::from([
        ("vote", bytes(vote)),
        ("candidates_vote", bytes(Vote::new(301, 3))),
        ("blank_entry", bytes(entries[0].clone())),
        ("members_entry", bytes(entries[1].clone())),
        ("command_entry", bytes(entries[2].clone())),
        ("stored_members", bytes(membership)),
        ("append", bytes(append)),
        ("append_all", bytes(Answer::Done(Appended::All))),
        ("append_up_to", bytes(Answer::Done(Appended::UpTo(Some(id(70_001)))))),
        ("append_conflict", bytes(Answer::Done(Appended::Conflict))),
        ("append_higher_vote", bytes(Answer::Done(Appended::HigherVote(vote)))),
        ("vote_call", bytes(VoteCall { vote, last_log_id: last })),
        ("vote_answer", bytes(Answer::Done(VoteResponse::<TypeConfig>::new(vote, last, true)))),
        ("pre_vote_call", bytes(last)),
        ("pre_vote_answer", bytes(true)),
        ("snapshot_chunk", bytes(chunk)),
        ("snapshot_answer", bytes(Answer::Done(vote))),
        ("log_status", bytes(LogStatus { last, voters: [1, 2].into(), members: [1, 2, 3].into() })),
        ("full_state", bytes(FullState { term: 301, meta, state: vec![1, 255], entries })),
        ("write_call", bytes(proposal)),
        ("read_index_answer", bytes(LeaderReply::Done(70_000u64))),
        ("not_leader", bytes(LeaderReply::<u64>::NotLeader)),
        ("failed", bytes(LeaderReply::<u64>::Failed("why".into()))),
    ]);
    let golden = GOLDEN.lines().filter_map(|line| line.split_once(' '));
    assert_eq!(written, golden.map(|(name, bytes)| (name, bytes.to_owned())).collect());
}
