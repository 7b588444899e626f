//! Writes of recurrent states: to their slab, deferred until a pass has ended, or to the overlay of a drafter.

use std::collections::BTreeMap;

use mlx_rs::Array;
use mlx_rs::error::Exception;
use pomona_sched::{KvSlot, SlabId};

use super::KvSlabs;
use crate::runtime::ops;

/// The states, keys and values of one row's drafts, by layer and part. The row itself stays unchanged.
pub(crate) type Overlay = BTreeMap<(usize, usize), Array>;

/// What a state is computed from, `[rows, tokens, channels]`.
#[derive(Debug)]
pub(crate) enum StateInputs {
    /// The inputs of a convolution, after those of the tokens before.
    Conv(Array),
    /// Queries, keys and values, and the rates at which a state learns and forgets.
    Recurrence { mixed: Array, rates: Array },
}

/// The state after a chunk, which is written when the pass has ended.
#[derive(Debug)]
pub(crate) struct StateWrite {
    pub(crate) feed: usize,
    pub(crate) layer: usize,
    pub(crate) part: usize,
    pub(crate) state: Array,
    /// Kept only for drafts.
    pub(crate) inputs: Option<StateInputs>,
}

impl StateWrite {
    /// The state that it will replace.
    pub(crate) fn before(&self, kv: &mut KvSlabs, slot: KvSlot) -> Result<Array, Exception> {
        let slab = array(kv, slot.slab, self.layer, self.part)?;
        let [start, stop] = bounds(slab, slot.row as i32, 1);
        ops::slice(slab, &start, &stop)
    }

    pub(crate) fn apply(&self, kv: &mut KvSlabs, slot: KvSlot) -> Result<(), Exception> {
        update(array(kv, slot.slab, self.layer, self.part)?, slot.row as i32, &self.state)
    }
}

pub(crate) fn array(
    kv: &mut KvSlabs,
    slab: SlabId,
    layer: usize,
    part: usize,
) -> Result<&mut Array, Exception> {
    let array = kv.layer(slab, layer).get_mut(part);
    array.ok_or_else(|| Exception::custom("a layer without its state"))
}

pub(crate) fn bounds(slab: &Array, first: i32, rows: i32) -> [Vec<i32>; 2] {
    let (mut start, mut stop) = (vec![0; slab.ndim()], slab.shape().to_vec());
    (start[0], stop[0]) = (first, first + rows);
    [start, stop]
}

pub(crate) fn update(slab: &mut Array, first: i32, state: &Array) -> Result<(), Exception> {
    let [start, stop] = bounds(slab, first, state.dim(0));
    *slab = ops::slice_update(slab, state, &start, &stop)?;
    Ok(())
}
