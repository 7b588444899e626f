//! Deletes what a saved turn replaces: earlier tails, and the blocks of answers and tool loops that it has rewritten.

use std::collections::VecDeque;

use pomona_sched::SavePlan;
use pomona_store::blocks::BlockStore;

use super::blocks::{Block, BlockPath};

/// Conversations whose last turn is remembered. The store's own limits delete the blocks of others.
const MAX_REMEMBERED_TURNS: usize = 256;

#[derive(Debug, Default)]
pub(super) struct SavedTurns(VecDeque<SavedTurn>);

#[derive(Debug)]
struct SavedTurn {
    /// Identifies the tokens up to the last message; it need not be stored.
    prompt: Block,
    /// The same up to the last user message.
    question: Block,
    /// The tails of its tokens that were stored or queued.
    tails: Vec<Block>,
    /// All blocks after the question, parents first. No lookup finds those that the next turn rewrites.
    blocks: Vec<Block>,
}

impl SavedTurns {
    /// Ascending positions of the tails of a path that are stored, or still in the store's queue.
    pub(super) fn tails(&self, store: &BlockStore, path: &BlockPath<'_>) -> Vec<u32> {
        let remembered = self.0.iter().flat_map(|turn| &turn.tails);
        let queued = remembered.filter(|tail| !store.wants(&tail.id) && !store.contains(&tail.id));
        // The queue is read first, so that a write which ends meanwhile is not missed.
        let mut ends: Vec<u32> =
            queued.filter(|tail| path.has_tail(**tail)).map(|tail| tail.extent.end).collect();
        ends.extend(path.stored_tails(store, path.blocks.len()));
        ends.sort_unstable();
        ends.dedup();
        ends
    }

    /// Takes a plan whose due blocks were handed to the store. The latest tail of its prompt always stays.
    pub(super) fn delete_superseded(&mut self, store: &BlockStore, plan: &SavePlan, path: &BlockPath<'_>) {
        // The plan's own tails may have just entered the queue.
        let mut ends = self.tails(store, path);
        ends.extend(plan.tails.iter().filter(|end| !store.wants(&path.tail(**end).id)));
        ends.sort_unstable();
        ends.dedup();
        let tails: Vec<Block> = ends.iter().map(|end| path.tail(*end)).collect();
        let mut blocks = [&path.blocks[..], &tails[..]].concat();
        self.0.retain(|turn| {
            let shared = if turn.question.extent.end < plan.question_end && path.has_tail(turn.question) {
                turn.question
            } else if path.has_tail(turn.prompt) {
                turn.prompt
            } else {
                return true;
            };
            let later = turn.blocks.iter().filter(|block| block.extent.end > shared.extent.end);
            let unused = later.filter(|block| blocks.iter().all(|other| other.id != block.id));
            unused.rev().for_each(|block| store.remove(block.id));
            false
        });
        let mut of_prompt = tails.iter().filter(|tail| tail.extent.end <= plan.prompt_end);
        if let Some(latest) = of_prompt.next_back() {
            for tail in of_prompt.filter(|tail| plan.supersedes(tail.extent.end)) {
                store.supersede(tail.id, latest.id);
            }
        }
        if self.0.len() == MAX_REMEMBERED_TURNS {
            self.0.pop_front();
        }
        blocks.retain(|block| block.extent.end > plan.question_end && !store.wants(&block.id));
        self.0.push_back(SavedTurn {
            prompt: path.tail(plan.prompt_end),
            question: path.tail(plan.question_end),
            tails,
            blocks,
        });
    }
}
