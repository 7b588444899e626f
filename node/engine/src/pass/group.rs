//! Rows of a pass that attend together: their keys, their masks, and their places in a slab.

use std::ops::Range;

use mlx_rs::Array;
use mlx_rs::error::Exception;
use pomona_common::machine::selftest::FastPath;
use pomona_sched::SlabId;

use super::{Pass, Span, Window};
use crate::blocks::mask::{Mask, causal_mask, ring_mask};
use crate::runtime::backend::Backend;
use crate::runtime::ops;

/// Rows that attend together: consecutive single-token rows of one slab, or one chunk.
#[derive(Debug)]
pub(crate) struct Group {
    pub(crate) slab: SlabId,
    /// Index of its first feed in the pass.
    pub(crate) feed: usize,
    pub(crate) row: i32,
    pub(crate) rows: i32,
    pub(crate) len: i32,
    /// First token in the flat order of the step.
    pub(crate) first: i32,
    /// What its tokens see.
    view: View,
    /// What they see in layers with a window, where that is less.
    windowed: Option<View>,
    /// For rings, where those store fewer tokens than came: the number stored, and the places of `targets`.
    ring: Option<(i32, Option<Array>)>,
    /// Rows and positions as arrays, for groups of single tokens.
    targets: Option<(Array, Array)>,
    /// Position of the first row's first token.
    pub(crate) start: i32,
}

/// The part of the KV cache that a group attends to.
#[derive(Debug)]
pub(crate) struct View {
    /// Positions of the keys that are attended to.
    pub(crate) keys: Range<i32>,
    pub(crate) mask: Mask,
}

pub(super) fn groups(
    spans: &[Span],
    window: Option<Window>,
    backend: &Backend,
) -> Result<Vec<Group>, Exception> {
    let mut groups = Vec::new();
    let mut first = 0;
    let mut rest = spans;
    while let Some(head) = rest.first() {
        let is_single = |span: &Span| span.padded_len == 1 && span.origin == 0;
        let run = if is_single(head) {
            rest.iter()
                .zip(head.slot.row..)
                .take_while(|(span, row)| {
                    is_single(span) && span.slot.slab == head.slot.slab && span.slot.row == *row
                })
                .count()
        } else {
            1
        };
        let (members, tail) = rest.split_at(run);
        let group = group(members, spans.len() - rest.len(), first, window, backend)?;
        first += group.rows * group.len;
        groups.push(group);
        rest = tail;
    }
    Ok(groups)
}

pub(super) fn group(
    members: &[Span],
    feed: usize,
    first: i32,
    window: Option<Window>,
    backend: &Backend,
) -> Result<Group, Exception> {
    let head = &members[0];
    let len = head.padded_len as i32;
    let starts: Vec<u32> = members.iter().map(|span| span.start).collect();
    let longest = starts.iter().max().map_or(0, |start| *start as i32) + len;
    let is_even = starts.iter().all(|start| *start == head.start);
    // Only fused kernels gain from exact lengths, by needing no mask.
    let step = if is_even && backend.uses(FastPath::FusedAttention) { 1 } else { backend.length_step };
    let seen = ((longest + step - 1) / step * step).min(head.slot.capacity as i32);
    let earliest = starts.iter().min().map_or(0, |start| *start as i32);
    let ring = window.filter(|window| longest > window.room);
    let windowed = match window {
        Some(Window { tokens, room }) if ring.is_some() => {
            Some(View { mask: ring_mask(&starts, len, room, tokens, backend)?, keys: 0..room })
        }
        Some(Window { tokens, .. }) if longest > tokens => {
            let from = (earliest + 1 - tokens).max(0) / step * step;
            Some(View {
                mask: causal_mask(&starts, len, from..seen, Some(tokens), backend)?,
                keys: from..seen,
            })
        }
        _ => None,
    };
    let targets = (len == 1 && members.len() > 1).then(|| {
        let rows: Vec<u32> = members.iter().map(|span| span.slot.row).collect();
        let shape = [members.len() as i32];
        (Array::from_slice(&rows, &shape), Array::from_slice(&starts, &shape))
    });
    let ring = ring.map(|Window { room, .. }| {
        let places = starts.iter().map(|start| start % room as u32);
        let places: Vec<u32> = places.collect();
        let shape = [members.len() as i32];
        (room, targets.is_some().then(|| Array::from_slice(&places, &shape)))
    });
    let origin = head.origin as i32;
    let mask = mask_from_origin(&starts, len, origin..seen, backend)?;
    Ok(Group {
        slab: head.slot.slab,
        feed,
        row: head.slot.row as i32,
        rows: members.len() as i32,
        len,
        first,
        view: View { mask, keys: origin..seen },
        windowed,
        ring,
        targets,
        start: head.start as i32,
    })
}

/// The mask of a layer without a window.
fn mask_from_origin(
    starts: &[u32],
    len: i32,
    keys: Range<i32>,
    backend: &Backend,
) -> Result<Mask, Exception> {
    // Keys that do not begin with their row need a mask array, which a window enforces.
    let window = (keys.start > 0).then_some(keys.end);
    causal_mask(starts, len, keys, window, backend)
}

impl Group {
    /// What its tokens see in a layer with a window, or without.
    pub(crate) fn view(&self, has_window: bool) -> &View {
        let windowed = self.windowed.as_ref().filter(|_| has_window);
        windowed.unwrap_or(&self.view)
    }

    /// The same part of a chunk with all keys of the `whole`, in layers without a window.
    pub(super) fn with_keys_of(mut self, whole: &Self, backend: &Backend) -> Result<Self, Exception> {
        let keys = whole.view.keys.clone();
        let mask = mask_from_origin(&[self.start as u32], self.len, keys.clone(), backend)?;
        self.view = View { keys, mask };
        Ok(self)
    }

    /// A view of the keys or values that it attends to, `[rows, kv_heads, seen, dim]`.
    pub(crate) fn read(&self, slab: &Array, has_window: bool) -> Result<Array, Exception> {
        let keys = &self.view(has_window).keys;
        let stop = [self.row + self.rows, slab.dim(1), keys.end, slab.dim(3)];
        ops::slice(slab, &[self.row, 0, keys.start, 0], &stop)
    }

    /// Writes new keys or values, `[rows·len, kv_heads, dim]`, to their places in a layer with a window, or without.
    pub(crate) fn write(&self, slab: &mut Array, new: &Array, has_window: bool) -> Result<(), Exception> {
        let (heads, dim) = (new.dim(1), new.dim(2));
        let ring = self.ring.as_ref().filter(|_| has_window);
        if let Some((rows, positions)) = &self.targets {
            let places = ring.and_then(|(_, places)| places.as_ref());
            let new = new.reshape(&[self.rows, 1, heads, 1, dim])?;
            *slab = ops::scatter_rows(slab, rows, places.unwrap_or(positions), &new)?;
            return Ok(());
        }
        let new = new.reshape(&[1, self.len, heads, dim])?.transpose_axes(&[0, 2, 1, 3])?;
        let (first, until_end) = match ring {
            Some((room, _)) => (self.start % room, room - self.start % room),
            None => (self.start, self.len),
        };
        let split = until_end.min(self.len);
        for (from, to, kv_slot) in [(0, split, first), (split, self.len, 0)] {
            if from < to {
                let part = ops::slice(&new, &[0, 0, from, 0], &[1, heads, to, dim])?;
                let start = [self.row, 0, kv_slot, 0];
                let stop = [self.row + 1, heads, kv_slot + to - from, dim];
                *slab = ops::slice_update(slab, &part, &start, &stop)?;
            }
        }
        Ok(())
    }
}

/// Joins the outputs `[rows, len, …]` of all groups to `[N, width]`.
pub(crate) fn by_group(
    pass: &Pass,
    mut output_of: impl FnMut(&Group) -> Result<Array, Exception>,
) -> Result<Array, Exception> {
    let mut outputs = Vec::with_capacity(pass.groups.len());
    for group in &pass.groups {
        outputs.push(output_of(group)?.reshape(&[group.rows * group.len, -1])?);
    }
    ops::joined(&outputs, 0)
}

/// Some columns of a group's tokens in `[N, width]`, as `[rows, len, columns]`.
pub(crate) fn columns_of(all: &Array, group: &Group, columns: Range<i32>) -> Result<Array, Exception> {
    let end = group.first + group.rows * group.len;
    ops::slice(all, &[group.first, columns.start], &[end, columns.end])?.reshape(&[group.rows, group.len, -1])
}
