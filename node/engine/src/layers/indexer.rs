//! Sparse attention. An indexer scores the complete blocks of a row for each query, which then sees the best blocks and
//! the tokens after the last complete one.
//!
//! Every token stores the key of the block that would end with it. So the index is one more array by position, and no
//! cache has to know of blocks.

use mlx_rs::error::Exception;
use mlx_rs::fast::rms_norm;
use mlx_rs::ops::{broadcast_to, concatenate, maximum, select};
use mlx_rs::{Array, Dtype};
use pomona_store::config::IndexerConfig;

use crate::blocks::attention::attend;
use crate::blocks::mask::{Mask, additive};
use crate::blocks::{Attend, Linear, Rope};
use crate::kv::KvSlabs;
use crate::kv::state_write::array;
use crate::layers::conv::{after_past_of, convolve};
use crate::layers::states::States;
use crate::pass::{Group, Pass, by_group, columns_of};
use crate::runtime::backend::Backend;
use crate::runtime::ops;
use crate::sampler::top_k::likeliest_columns;

/// The arrays follow the layer's keys and values: the index, and the raw keys of the last tokens.
const INDEX_PART: usize = 2;
const RAW_KEYS_PART: usize = 3;
/// Attention over gathered keys reads them, writes them and reads them again.
const GATHER_COST: i64 = 3;

#[derive(Debug)]
pub(crate) struct Indexer {
    pub(crate) config: IndexerConfig,
    /// Projects to the queries, and then the raw key.
    pub(crate) projection: Linear,
    /// Weights of the norms of queries and of keys.
    pub(crate) norms: [Array; 2],
    pub(crate) norm_eps: f32,
    pub(crate) rope: Rope,
    /// The convolution that gives the mean of a block's keys, `[block_tokens, dim]`.
    pub(crate) mean: Array,
}

/// The blocks that the queries of a group see.
pub(crate) struct Selection<'a> {
    config: IndexerConfig,
    group: &'a Group,
    /// Position of each query.
    positions: Vec<i32>,
    /// `[queries, blocks]`. A query with fewer complete blocks also gets some that are not.
    chosen: Array,
}

impl Indexer {
    /// Writes the index keys of `x`, `[N, hidden]`, into the pass's rows, and returns its queries `[N, heads, dim]`.
    pub(crate) fn store(
        &self,
        x: &Array,
        pass: &Pass,
        states: &mut States<'_>,
        backend: &Backend,
    ) -> Result<Array, Exception> {
        let (tokens, heads, dim) = (x.dim(0), self.config.heads as i32, self.config.dim as i32);
        let both = self.projection.apply(x, backend)?;
        let means = by_group(pass, |group| {
            let raw = columns_of(&both, group, heads * dim..(heads + 1) * dim)?;
            convolve(&self.mean, &after_past_of(RAW_KEYS_PART, &raw, group, states)?, backend)
        })?;

        let positions = pass.positions();
        let block_starts =
            positions.iter().map(|position| position.saturating_sub(self.config.block_tokens - 1));
        let rotated = |x: &Array, norm: &Array, positions: &[u32]| {
            let normed = rms_norm(x.reshape(&[tokens, -1, dim])?, Some(norm), self.norm_eps)?;
            self.rope.rotate(&normed, &self.rope.rotation(positions, backend)?)
        };
        let [of_queries, of_keys] = &self.norms;
        let keys = rotated(&means, of_keys, &block_starts.collect::<Vec<_>>())?;
        for group in &pass.groups {
            let own =
                ops::slice(&keys, &[group.first, 0, 0], &[group.first + group.rows * group.len, 1, dim])?;
            group.write(array(states.kv, group.slab, states.layer, INDEX_PART)?, &own, false)?;
        }

        rotated(&ops::slice(&both, &[0, 0], &[tokens, heads * dim])?, of_queries, &positions)
    }

    /// Chooses the blocks for the `queries` of a group; `None` while each of them sees all earlier tokens.
    pub(crate) fn select<'a>(
        &self,
        queries: &Array,
        pass: &Pass,
        group: &'a Group,
        kv: &mut KvSlabs,
    ) -> Result<Option<Selection<'a>>, Exception> {
        let starts = pass.starts_of(group).into_iter();
        let positions: Vec<_> = starts.flat_map(|start| start as i32..start as i32 + group.len).collect();
        if positions.iter().all(|position| *position < self.config.visible_tokens() as i32) {
            return Ok(None);
        }

        let (rows, size, dim) = (group.rows, self.config.block_tokens as i32, self.config.dim as i32);
        let index = group.read(array(kv, group.slab, pass.layer, INDEX_PART)?, false)?;
        let blocks = index.dim(2) / size;
        let by_block = ops::slice(&index, &[0; 4], &[rows, 1, blocks * size, dim])?
            .reshape(&[rows, blocks, size, dim])?;
        let keys = ops::slice(&by_block, &[0, 0, size - 1, 0], by_block.shape())?.squeeze_axes(&[2])?;

        // Scores in 16 bits would tie where they differ.
        let queries = queries.as_dtype(Dtype::Float32)?.reshape(&[rows, -1, dim])?;
        let products = queries.matmul(keys.as_dtype(Dtype::Float32)?.swap_axes(-1, -2)?)?;
        let by_head = maximum(products, Array::from_f32(0.0))?.reshape(&[rows * group.len, -1, blocks])?;
        let is_complete =
            Array::arange::<i32, i32>(0, blocks, 1)?.lt(column(&positions, |at| (at + 1) / size))?;
        let scores = select(is_complete, by_head.sum_axis(1, false)?, Array::from_f32(-1.0))?;

        let chosen = likeliest_columns(&scores, self.config.blocks as i32)?.as_dtype(Dtype::Int32)?;
        Ok(Some(Selection { config: self.config, group, positions, chosen }))
    }

    /// All arrays that products read, to evaluate them.
    pub(crate) fn arrays(&self) -> Vec<&Array> {
        self.projection.arrays().into_iter().chain([&self.mean]).collect()
    }
}

impl Selection<'_> {
    /// Attends with `[queries, heads, dim]` to a layer's slabs of keys and values. Few queries gather their own keys,
    /// and many share all under a mask.
    pub(crate) fn attend(
        &self,
        queries: &Array,
        slabs: [&Array; 2],
        scale: f32,
        backend: &Backend,
    ) -> Result<Array, Exception> {
        let (group, seen) = (self.group, self.group.view(false).keys.end);
        let gathered_keys = i64::from(group.len) * i64::from(self.config.visible_tokens());
        if GATHER_COST * gathered_keys <= seen.into() {
            let (places, mask) = self.visible_keys(backend)?;
            let [keys, values] = slabs.map(|slab| self.gather(slab, &places));
            let input = Attend { queries, keys: &keys?, values: &values?, mask: &mask, sinks: None, len: 1 };
            return attend(&input, scale, backend);
        }

        let [keys, values] = slabs.map(|slab| group.read(slab, false));
        let mask = &self.mask(seen, backend)?;
        attend(
            &Attend { queries, keys: &keys?, values: &values?, mask, sinks: None, len: group.len },
            scale,
            backend,
        )
    }

    /// The positions `[queries, visible]` of each query's keys, and the mask that hides the surplus ones.
    fn visible_keys(&self, backend: &Backend) -> Result<(Array, Mask), Exception> {
        let (count, size) = (self.positions.len() as i32, self.config.block_tokens as i32);
        let starts = self.chosen.expand_dims(-1)?.multiply(Array::from_int(size))?;
        let of_blocks = starts.add(Array::from_iter(0..size, &[size]))?.reshape(&[count, -1])?;
        let is_complete = of_blocks.lt(column(&self.positions, |at| (at + 1) / size * size))?;

        // The tokens after the last complete block. Those after the query itself may lie outside the row.
        let tails = self.positions.iter().flat_map(|at| {
            let first = (at + 1) / size * size;
            (first..first + size - 1).map(move |key| (key.min(*at), key <= *at))
        });
        let (of_tails, is_past): (Vec<i32>, Vec<bool>) = tails.unzip();
        let shape = [count, size - 1];

        let sees = concatenate(&[is_complete, Array::from_slice(&is_past, &shape)], 1)?;
        let places = concatenate(&[of_blocks, Array::from_slice(&of_tails, &shape)], 1)?;
        Ok((places, additive(&sees.reshape(&[count, 1, 1, -1])?, backend)?))
    }

    /// Takes `[queries, kv_heads, visible, dim]` from a slab, and reads nothing else of it.
    fn gather(&self, slab: &Array, places: &Array) -> Result<Array, Exception> {
        let Group { row, rows, len, .. } = *self.group;
        let (heads, capacity) = (slab.dim(1), slab.dim(2));
        let of_query =
            |query: i32| (0..heads).map(move |head| ((row + query / len) * heads + head) * capacity);
        let firsts: Vec<_> = (0..rows * len).flat_map(of_query).collect();

        let indices = Array::from_slice(&firsts, &[rows * len, heads, 1]).add(places.expand_dims(1)?)?;
        slab.reshape(&[-1, slab.dim(3)])?.take_axis(indices, 0)
    }

    /// The mask over a group's first `seen` keys.
    fn mask(&self, seen: i32, backend: &Backend) -> Result<Mask, Exception> {
        let (count, size) = (self.positions.len() as i32, self.config.block_tokens as i32);
        let blocks = (seen + size - 1) / size;
        let is_open =
            Array::arange::<i32, i32>(0, blocks, 1)?.ge(column(&self.positions, |at| (at + 1) / size))?;
        let marks = broadcast_to(Array::from_bool(true), self.chosen.shape())?;
        let is_visible = is_open.put_along_axis(&self.chosen, marks, -1)?;

        let keys = Array::arange::<i32, i32>(0, blocks * size, 1)?.reshape(&[blocks, size])?;
        let is_past = keys.le(column(&self.positions, |at| at).expand_dims(-1)?)?;
        let sees = is_past.logical_and(is_visible.expand_dims(-1)?)?.reshape(&[count, -1])?;
        let sees = ops::slice(&sees, &[0, 0], &[count, seen])?;
        additive(&sees.reshape(&[self.group.rows, 1, self.group.len, seen])?, backend)
    }
}

/// A number for each query, `[queries, 1]`.
fn column(positions: &[i32], of: impl Fn(i32) -> i32) -> Array {
    Array::from_iter(positions.iter().map(|position| of(*position)), &[positions.len() as i32, 1])
}
