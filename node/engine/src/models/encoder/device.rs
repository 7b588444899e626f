//! An encoder's layer in MLX's operations.

use mlx_rs::Array;
use mlx_rs::error::Exception;
use mlx_rs::ops::concatenate;

use super::attention::Groups;
use super::layer::{Attention, Heads, Layer, Mlp, activate, normalize};
use crate::blocks::Rope;
use crate::blocks::rope::Rotation;
use crate::runtime::backend::Backend;
use crate::runtime::ops;

/// What all layers need to know about the inputs of a pass.
#[derive(Debug)]
pub(crate) struct Inputs {
    groups: Groups,
    /// One for each of the model's ropes.
    rotations: Vec<Rotation>,
}

impl Inputs {
    pub(crate) fn new(lengths: &[usize], ropes: &[Rope], backend: &Backend) -> Result<Self, Exception> {
        let positions: Vec<u32> = lengths.iter().flat_map(|len| 0..*len as u32).collect();
        let rotations = ropes.iter().map(|rope| rope.rotation(&positions, backend));
        Ok(Self {
            groups: Groups::new(lengths, backend.dtype)?,
            rotations: rotations.collect::<Result<_, _>>()?,
        })
    }
}

/// Applies the layer to `[tokens, hidden]`.
pub(crate) fn apply(
    Layer { attention, mlp }: &Layer,
    x: &Array,
    inputs: &Inputs,
    ropes: &[Rope],
    backend: &Backend,
) -> Result<Array, Exception> {
    let x = attention.norms.around(x, |x| {
        let mut qkv = project(attention, x, backend)?;
        if let Some(rope) = attention.rope {
            qkv = ropes[rope].rotate(&qkv, &inputs.rotations[rope])?;
        }
        let attended = inputs.groups.attend(attention, &qkv, backend)?;
        attention.out.apply(&attended, backend)
    })?;
    mlp.norms.around(&x, |x| feed_forward(mlp, x, backend))
}

/// Gives queries, keys and values as `[tokens, heads of all three, dim]`.
fn project(attention: &Attention, x: &Array, backend: &Backend) -> Result<Array, Exception> {
    let Heads { queries, keys, dim } = attention.heads;
    let qkv = attention.qkv.apply(x, backend)?.reshape(&[x.dim(0), -1, dim])?;
    let Some([of_queries, of_keys]) = &attention.qk_norms else {
        return Ok(qkv);
    };
    let [queries, rest] = ops::split(&qkv, 1, queries)?;
    let [keys, values] = ops::split(&rest, 1, keys)?;
    let queries = normalize(&queries, Some(of_queries))?;
    concatenate(&[queries, normalize(&keys, Some(of_keys))?, values], 1)
}

fn feed_forward(mlp: &Mlp, x: &Array, backend: &Backend) -> Result<Array, Exception> {
    let inner = if mlp.is_gated {
        let [gate, up] = mlp.up.apply_pair(x, backend)?;
        activate(&gate, mlp.activation, backend)?.multiply(up)?
    } else {
        activate(&mlp.up.apply(x, backend)?, mlp.activation, backend)?
    };
    mlp.down.apply(&inner, backend)
}
