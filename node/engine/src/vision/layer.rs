//! The transformer block of all towers, in two halves: attention needs the keys of every block before it can start.

use mlx_rs::Array;
use mlx_rs::error::Exception;
use pomona_store::vision::Attention;

use super::attention::{Rotation, attend_to_all};
use super::operations::{Operation, apply};
use super::patches::Patches;
use crate::runtime::backend::Backend;

/// A loaded [`LayerConfig`](pomona_store::vision::LayerConfig).
#[derive(Debug)]
pub(super) struct Layer {
    pub(super) attention: Attention,
    pub(super) norm: Operation,
    pub(super) qkv: [Vec<Operation>; 3],
    pub(super) output: Vec<Operation>,
    pub(super) mlp: Vec<Operation>,
    pub(super) deepstack: Option<Vec<Operation>>,
}

/// Patches that go through a layer together.
#[derive(Debug)]
pub(super) struct Block {
    pub(super) patches: Patches,
    pub(super) rotation: Option<Rotation>,
    /// `[patches, hidden]`.
    pub(super) x: Array,
}

impl Layer {
    /// A block's queries, keys and values, each `[patches, heads, dim]`.
    pub(super) fn project(&self, block: &Block, backend: &Backend) -> Result<[Array; 3], Exception> {
        let normed = self.norm.apply(&block.x, &block.patches, backend)?;
        let shape = [block.patches.count(), -1, self.attention.dim as i32];
        let part = |nth: usize| apply(&self.qkv[nth], &normed, &block.patches, backend)?.reshape(&shape);
        let rotate = |heads: Array| match &block.rotation {
            Some(rotation) => rotation.apply(&heads),
            None => Ok(heads),
        };
        Ok([rotate(part(0)?)?, rotate(part(1)?)?, part(2)?])
    }

    /// A block's output, from its queries and the keys and values of its whole tile.
    pub(super) fn finish(
        &self,
        block: &Block,
        qkv: [&Array; 3],
        backend: &Backend,
    ) -> Result<Array, Exception> {
        let attended = attend_to_all(qkv, self.attention.scale, backend)?;
        let x = block.x.add(apply(&self.output, &attended, &block.patches, backend)?)?;
        x.add(apply(&self.mlp, &x, &block.patches, backend)?)
    }
}
