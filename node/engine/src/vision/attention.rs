//! Attention of a block of patches to all patches of their tile, and its rotation along two axes.

use mlx_rs::Array;
use mlx_rs::error::Exception;
use mlx_rs::ops::concatenate;
use pomona_store::vision::{Rotary, RotaryKind};

use super::host_kernels::{Matrix, add_attention, numbers};
use super::patches::Patches;
use super::uses_host_kernels;
use crate::blocks::mask::Mask;
use crate::blocks::{Attend, attend};
use crate::runtime::backend::Backend;
use crate::runtime::ops;

/// Cosines and sines of a block in f32: `[patches, 1, parts, pairs]`, for heads whose `parts` each pair their halves.
#[derive(Debug)]
pub(super) struct Rotation {
    cos: Array,
    sin: Array,
}

impl Rotation {
    pub(super) fn new(rotary: Rotary, patches: &Patches) -> Self {
        let parts = if rotary.kind == RotaryKind::Gemma4 { 2 } else { 1 };
        let shape = [patches.count(), 1, parts, rotary.dim as i32 / 2 / parts];
        let angles = patches.angles(rotary);
        Self {
            cos: Array::from_iter(angles.iter().map(|angle| angle.cos()), &shape),
            sin: Array::from_iter(angles.iter().map(|angle| angle.sin()), &shape),
        }
    }

    /// Rotates `[patches, heads, dim]`.
    pub(super) fn apply(&self, x: &Array) -> Result<Array, Exception> {
        let (parts, pairs) = (self.cos.dim(2), self.cos.dim(3));
        let [first, second] = ops::split(&x.reshape(&[x.dim(0), x.dim(1), parts, 2 * pairs])?, 3, pairs)?;
        let halves = [
            first.multiply(&self.cos)?.subtract(second.multiply(&self.sin)?)?,
            second.multiply(&self.cos)?.add(first.multiply(&self.sin)?)?,
        ];
        concatenate(&halves, 3)?.as_dtype(x.dtype())?.reshape(x.shape())
    }
}

/// Attends with queries `[len, heads, dim]` to keys and values `[patches, kv_heads, dim]`. Gives `[len, heads·dim]`.
pub(crate) fn attend_to_all(
    [queries, keys, values]: [&Array; 3],
    scale: f32,
    backend: &Backend,
) -> Result<Array, Exception> {
    if uses_host_kernels(backend) {
        return attend_on_host([&queries.contiguous()?, &keys.contiguous()?, &values.contiguous()?], scale);
    }
    let by_head = |array: &Array| array.swap_axes(0, 1)?.expand_dims(0);
    let input = Attend {
        queries,
        keys: &by_head(keys)?,
        values: &by_head(values)?,
        mask: &Mask::All,
        sinks: None,
        len: queries.dim(0),
    };
    attend(&input, scale, backend)
}

fn attend_on_host([queries, keys, values]: [&Array; 3], scale: f32) -> Result<Array, Exception> {
    let [len, heads, dim] = [0, 1, 2].map(|axis| queries.dim(axis) as usize);
    let group = heads / keys.dim(1) as usize;
    let (mut attended, mut scores) = (vec![0.0_f32; len * heads * dim], Vec::new());
    for head in 0..heads {
        let (keys, values) = (head_of(keys, head / group)?, head_of(values, head / group)?);
        let inputs = [head_of(queries, head)?, keys, values];
        add_attention(&mut attended[head * dim..], heads * dim, scale, inputs, &mut scores);
    }
    Ok(Array::from_slice(&attended, &[len as i32, (heads * dim) as i32]))
}

/// One head of a contiguous `[rows, heads, dim]`.
fn head_of(array: &Array, head: usize) -> Result<Matrix<'_>, Exception> {
    let [rows, heads, dim] = [0, 1, 2].map(|axis| array.dim(axis) as usize);
    Ok(Matrix { numbers: &numbers(array)?[head * dim..], rows, columns: dim, stride: heads * dim })
}
