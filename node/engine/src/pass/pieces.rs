//! Layers of a large chunk, in pieces: its queries attend in parts, and a slice may end after each of them.

use std::collections::VecDeque;
use std::time::Duration;

use mlx_rs::Array;
use mlx_rs::error::Exception;
use pomona_sched::SlabId;

use super::group::group;
use super::{Group, Pass, Span};
use crate::runtime::backend::Backend;
use crate::runtime::ops;

/// What is left of a layer whose graph is built.
#[derive(Debug, Default)]
pub(crate) struct Pieces {
    /// Results that go with the first piece. Until then they hold views of a slab, which another step's write would copy.
    urgent: Vec<Array>,
    queue: VecDeque<Array>,
    /// Time of the layer's earlier pieces.
    pub(crate) spent: Duration,
}

impl Pieces {
    pub(crate) fn push(&mut self, result: &Array) {
        self.queue.push_back(result.clone());
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// The piece to compute next, and the results that go with it.
    pub(crate) fn take_next(&mut self) -> Option<(Array, Vec<Array>)> {
        Some((self.queue.pop_front()?, std::mem::take(&mut self.urgent)))
    }
}

impl Pass {
    /// Joins the attention of all groups. `attend` gets a group or a part of one, and the part before that: its queries
    /// have to wait for it, so that only one matrix of scores exists.
    pub(crate) fn attend_by_group(
        &self,
        has_window: bool,
        mut pieces: Option<&mut Pieces>,
        backend: &Backend,
        mut attend: impl FnMut(&Group, Option<&Array>) -> Result<Array, Exception>,
    ) -> Result<Array, Exception> {
        let mut attended = Vec::with_capacity(self.groups.len());
        for whole in &self.groups {
            let first = attended.len();
            let parts = self.parts_of(whole, has_window, backend)?;
            if parts.is_empty() {
                attended.push(attend(whole, None)?);
            }
            for part in &parts {
                attended.push(attend(part, attended.last())?);
            }
            let Some(pieces) = &mut pieces else {
                continue;
            };
            let results = attended[first..].iter().cloned();
            match whole.slab {
                SlabId::Own(_) if whole.len > 1 => pieces.queue.extend(results),
                SlabId::Own(_) | SlabId::Shared(_) | SlabId::Group(_) => pieces.urgent.extend(results),
            }
        }
        ops::joined(&attended, 0)
    }

    /// A chunk as shorter ones, each of which sees the keys up to its own end; none if it attends as a whole.
    fn parts_of(&self, whole: &Group, has_window: bool, backend: &Backend) -> Result<Vec<Group>, Exception> {
        // The tokens of an image see later ones too, and have parts of their own.
        let Some(queries) = self.attention_part.filter(|_| self.blocks_of(whole).is_empty()) else {
            return Ok(Vec::new());
        };
        // A window has fewer keys, so more of its queries fit.
        let [all_keys, keys] = [false, has_window].map(|windowed| whole.view(windowed).keys.len() as u32);
        let queries = queries.saturating_mul((all_keys / keys).max(1));
        let span = self.spans[whole.feed];
        if span.padded_len <= queries {
            return Ok(Vec::new());
        }
        let part = |offset: u32| {
            let len = queries.min(span.padded_len - offset);
            let part = Span { start: span.start + offset, len, padded_len: len, ..span };
            let part = group(&[part], whole.feed, whole.first + offset as i32, self.window, backend)?;
            if self.parts_share_keys && !has_window { part.with_keys_of(whole, backend) } else { Ok(part) }
        };
        (0..span.padded_len).step_by(queries as usize).map(part).collect()
    }
}
