//! Cuts a snapshot into chunks that fit a message, and joins them again. Pure.

use std::io;

use pomona_common::limits;

use crate::messages::SnapshotChunk;
use crate::types::{LeaderId, Snapshot, SnapshotMeta, Vote};

/// The chunks of one attempt to send a snapshot, which `transfer` names.
pub(crate) fn chunks(vote: Vote, snapshot: &Snapshot, transfer: u128) -> impl Iterator<Item = SnapshotChunk> {
    let (Snapshot { meta, snapshot: bytes }, size) = (snapshot, limits::RAFT_CHUNK_BYTES as usize);
    bytes.chunks(size).zip((0..).step_by(size)).map(move |(data, offset)| SnapshotChunk {
        vote,
        last_log_id: meta.last_log_id,
        membership: meta.last_membership.clone(),
        transfer: transfer.to_string(),
        offset: offset as u64,
        data: data.to_vec(),
        is_last: offset + data.len() == bytes.len(),
    })
}

/// The chunks that a follower has received of the latest transfer.
#[derive(Debug, Default)]
pub(crate) struct IncomingSnapshot {
    transfer: Option<(LeaderId, String)>,
    bytes: Vec<u8>,
}

impl IncomingSnapshot {
    /// Returns the snapshot with its last chunk. A leader answers an error by beginning again.
    pub(crate) fn add(&mut self, chunk: SnapshotChunk) -> io::Result<Option<Snapshot>> {
        let (transfer, offset) = (Some((chunk.vote.leader_id, chunk.transfer)), chunk.offset as usize);
        if offset == 0 {
            self.transfer.clone_from(&transfer);
        }
        if self.transfer != transfer
            || offset > self.bytes.len()
            || offset + chunk.data.len() > limits::RAFT_SNAPSHOT_BYTES
        {
            return Err(io::Error::other("the chunk continues no snapshot"));
        }
        self.bytes.truncate(offset);
        self.bytes.extend(chunk.data);
        let meta = SnapshotMeta { last_log_id: chunk.last_log_id, last_membership: chunk.membership };
        Ok(chunk.is_last.then(|| Snapshot { meta, snapshot: std::mem::take(self).bytes }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interrupted_snapshot_is_sent_again_and_mixes_with_no_other() {
        let snapshot = |byte| Snapshot {
            meta: SnapshotMeta::default(),
            snapshot: vec![byte; 2 * limits::RAFT_CHUNK_BYTES as usize + 1],
        };
        let (old, new, vote) = (snapshot(1), snapshot(2), Vote::new_committed(3, 1));
        let mut incoming = IncomingSnapshot::default();
        let mut add = |snapshot, transfer, nth| {
            let chunk = chunks(vote, snapshot, transfer).nth(nth).unwrap();
            incoming.add(chunk).map(|whole| whole.map(|whole| whole.snapshot)).ok()
        };

        assert_eq!([add(&old, 1, 0), add(&old, 1, 1), add(&new, 2, 0)], [const { Some(None) }; 3]);
        assert_eq!(add(&old, 1, 1), None, "a late chunk of the first attempt");
        assert_eq!(add(&new, 2, 2), None, "a gap");
        assert_eq!([add(&new, 2, 1), add(&new, 2, 1)], [const { Some(None) }; 2], "a repeated chunk");
        assert!(add(&new, 2, 2) == Some(Some(new.snapshot.clone())));
        assert_eq!(add(&new, 2, 2), None, "the transfer has ended");
    }
}
