//! The latest proposals and their replies, for deduplication.

use std::collections::VecDeque;

use pomona_common::limits;
use serde::{Deserialize, Serialize};

use crate::records::reply::Reply;

/// The latest proposals, by which one that comes again is known.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Recent(VecDeque<Applied>);

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Applied {
    index: u64,
    id: u128,
    reply: Reply,
}

impl Recent {
    /// Index of the log up to which a state is, as far as commands go: of two states the one with the higher
    /// index is the newer one, and with the same they are the same.
    pub fn index(&self) -> u64 {
        self.0.back().map_or(0, |last| last.index)
    }

    /// Returns the reply that a proposal got, if it was applied lately.
    pub(crate) fn reply_to(&self, id: u128) -> Option<&Reply> {
        let applied = self.0.iter().find(|applied| applied.id == id)?;
        Some(&applied.reply)
    }

    /// Remembers a proposal that was applied at this index of the log.
    pub(crate) fn record(&mut self, index: u64, id: u128, reply: Reply) {
        self.0.push_back(Applied { index, id, reply });
        // By index, not by count: only proposals that would be refused as too late are forgotten.
        while self.0.front().is_some_and(|oldest| index - oldest.index > limits::RAFT_RECENT) {
            self.0.pop_front();
        }
    }

    #[cfg(test)]
    pub(crate) fn count(&self) -> usize {
        self.0.len()
    }
}
