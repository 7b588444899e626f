//! Access of recurrent layers to the states of their rows.

use mlx_rs::Array;
use mlx_rs::error::Exception;

use crate::kv::KvSlabs;
use crate::kv::state_write::{Overlay, StateInputs, StateWrite, array, bounds, update};
use crate::pass::{Group, Pieces};
use crate::runtime::ops;

/// The states of one layer during a pass.
#[derive(Debug)]
pub(crate) struct States<'a> {
    pub(crate) kv: &'a mut KvSlabs,
    pub(crate) layer: usize,
    pub(crate) deferred: &'a mut Vec<StateWrite>,
    /// Whether chunks end in drafts, so that their states may have to be computed again for fewer tokens.
    pub(crate) has_drafts: bool,
    /// Takes all writes while a drafter runs.
    pub(crate) overlay: Option<&'a mut Overlay>,
    /// Queries, keys and values that the layer's attention has stored, `[tokens, heads, dim]`.
    pub(crate) stored: Option<Array>,
    /// Takes the results after which a slice may end, if the layer runs in pieces.
    pub(crate) pieces: Option<&'a mut Pieces>,
}

impl<'a> States<'a> {
    pub(crate) fn new(
        kv: &'a mut KvSlabs,
        layer: usize,
        deferred: &'a mut Vec<StateWrite>,
        has_drafts: bool,
    ) -> Self {
        Self { kv, layer, deferred, has_drafts, overlay: None, stored: None, pieces: None }
    }

    /// One of the layer's states for the rows of a group.
    pub(crate) fn read(&mut self, group: &Group, part: usize) -> Result<Array, Exception> {
        if let Some(state) = self.overlay.as_ref().and_then(|overlay| overlay.get(&(self.layer, part))) {
            return Ok(state.clone());
        }
        let slab = array(self.kv, group.slab, self.layer, part)?;
        let [start, stop] = bounds(slab, group.row, group.rows);
        ops::slice(slab, &start, &stop)
    }

    /// Replaces that state. Chunks wait for the end of their pass, so that a cancelled prefill can be kept.
    pub(crate) fn write(
        &mut self,
        group: &Group,
        part: usize,
        state: Array,
        inputs: StateInputs,
    ) -> Result<(), Exception> {
        if let Some(overlay) = &mut self.overlay {
            overlay.insert((self.layer, part), state);
            return Ok(());
        }
        if group.len == 1 {
            return update(array(self.kv, group.slab, self.layer, part)?, group.row, &state);
        }
        self.deferred.push(StateWrite {
            feed: group.feed,
            layer: self.layer,
            part,
            // A view would keep the activations of the whole chunk.
            state: state.contiguous()?,
            inputs: self.has_drafts.then_some(inputs),
        });
        Ok(())
    }
}
