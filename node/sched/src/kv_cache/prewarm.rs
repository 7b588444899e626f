//! Lets the start of a conversation's next prompt replace the outdated end of that conversation's KV row.

use std::time::Duration;

use pomona_common::RequestId;

use super::{KvCache, Placement, Prompt, RowOwner, RowSize};
use crate::row_cost::CAPACITY_STEP;

impl KvCache {
    /// Gives `prompt` the cached row of `request`, and evicts nothing. `None` if that row is gone or cannot grow, or if
    /// the conversation has continued.
    pub(crate) fn place_prewarm(
        &mut self,
        prompt: Prompt<'_>,
        request: RequestId,
        now: Duration,
    ) -> Option<Placement> {
        let own = self.hits(prompt).filter(|hit| {
            let row = &self.rows[&hit.row];
            row.request == Some(request) && !row.is_running && !row.is_superseded
        });
        let hit = own.max_by_key(|hit| hit.reusable)?;

        let row = &self.rows[&hit.row];
        let capacity = row.slot.capacity.max(prompt.tokens.len() as u32 + 1).next_multiple_of(CAPACITY_STEP);
        let size = RowSize { capacity, bytes: row.cost.of(capacity.into()), is_own: true, reserve: 0 };
        if self.allocated() + size.bytes - row.size().bytes > self.budget {
            return None;
        }

        let owner = RowOwner {
            class: row.class,
            is_editors: row.is_editors,
            request: Some(request),
            is_new: false,
            shared_with_waiting: Vec::new(),
        };
        let id = if hit.reusable > 0 {
            self.take_over(hit, size, now)
        } else {
            self.remove(hit.row);
            self.new_row(prompt, size, None, now)
        };
        let row = self.assign(id, prompt, &owner);
        (row.is_prewarm, row.was_continued) = (true, true);
        Some(Placement { row: id, cached: row.len(), branch: 0 })
    }
}
