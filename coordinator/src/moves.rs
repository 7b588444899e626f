//! The latest answers that moved between nodes through this coordinator, for the page.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use pomona_common::{Class, Generation, NodeId};
use serde::Serialize;

const KEPT_MOVES: usize = 32;

#[derive(Debug, Default)]
pub(crate) struct Moves(Mutex<VecDeque<Move>>);

#[derive(Debug, Clone, Serialize)]
pub(crate) struct Move {
    number: u64,
    at_s: u64,
    class: Class,
    from: NodeId,
    to: NodeId,
    /// Tokens that the answer had by then.
    tokens: usize,
}

impl Moves {
    pub(crate) fn add(&self, rest: &Generation, from: NodeId, to: NodeId) {
        let mut moves = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let number = moves.front().map_or(0, |last| last.number + 1);
        moves.push_front(Move {
            number,
            at_s: pomona_clocks::wall_s(),
            class: rest.class,
            from,
            to,
            tokens: rest.resume.len(),
        });
        moves.truncate(KEPT_MOVES);
    }

    pub(crate) fn newest_first(&self) -> VecDeque<Move> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
