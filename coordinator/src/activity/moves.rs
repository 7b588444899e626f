//! The latest answers that moved between nodes through this coordinator, for the page.

use std::collections::VecDeque;

use parking_lot::Mutex;
use pomona_admin::overview::Migration;
use pomona_common::{NodeId, Request};

const KEPT_MOVES: usize = 32;

#[derive(Debug, Default)]
pub(crate) struct Moves(Mutex<VecDeque<Migration>>);

impl Moves {
    pub(crate) fn add(&self, rest: &Request, from: NodeId, to: NodeId) {
        let mut moves = self.0.lock();
        let number = moves.front().map_or(0, |last| last.number + 1);
        moves.push_front(Migration {
            number,
            at_s: pomona_clocks::wall_s(),
            class: rest.class,
            from,
            to,
            tokens: rest.resume.len(),
        });
        moves.truncate(KEPT_MOVES);
    }

    pub(crate) fn newest_first(&self) -> VecDeque<Migration> {
        self.0.lock().clone()
    }
}
