//! The absorbed and the expanded form of latent attention, over some heads at a time.

use mlx_rs::Array;
use mlx_rs::error::Exception;
use mlx_rs::ops::{broadcast_to, concatenate};
use pomona_store::LatentConfig;

use crate::blocks::attention::folded::InSpans;
use crate::blocks::attention::{Attend, Operand, attend, attend_unfused};
use crate::blocks::draft_attention::attend_draft;
use crate::blocks::linear::Weight;
use crate::blocks::mask::Mask;
use crate::blocks::quantized::Quantized;
use crate::runtime::backend::Backend;
use crate::runtime::backend::latent::{Plan, Size};
use crate::runtime::ops;

/// The matrices that make each head's key and value from a latent.
#[derive(Debug)]
pub(crate) struct Projections {
    /// Has the shape `[heads, rank, nope_dim]`.
    pub(crate) keys: Weight,
    /// Has the shape `[heads, value_dim, rank]`.
    pub(crate) values: Weight,
}

/// The entries that a group sees, `[rows, 1, seen, stored_dim]`.
pub(super) enum Stored {
    Dense(Array),
    /// A copy of entries in 8 bits, which takes scratch memory.
    Dequantized(Array),
    Packed(Quantized),
}

/// The queries of a group, and what they attend to.
pub(super) struct Step<'a> {
    /// Their parts without and with rotation, each `[rows·len, heads, width]`.
    pub(super) queries: [Array; 2],
    pub(super) stored: Stored,
    /// Entries of drafted tokens, which stay outside the row.
    pub(super) drafted: Option<&'a Array>,
    pub(super) mask: &'a Mask,
    pub(super) len: i32,
    pub(super) scale: f32,
}

impl Step<'_> {
    /// Gives `[rows·len, heads, value_dim]`.
    pub(super) fn attend(
        &self,
        projections: &Projections,
        config: &LatentConfig,
        backend: &Backend,
    ) -> Result<Array, Exception> {
        let [rows, _, seen, _] = match &self.stored {
            Stored::Dense(entries) | Stored::Dequantized(entries) => entries.dims(),
            Stored::Packed(entries) => entries.dims(),
        };
        let size = Size {
            rows: rows as u64,
            len: self.len as u64,
            seen: seen as u64,
            is_dequantized: matches!(self.stored, Stored::Dequantized(_)),
        };
        let plan = Plan::of(size, config, backend);
        let heads_at_once = plan.heads_at_once.min(self.queries[0].dim(1) as u64) as i32;
        match &self.stored {
            Stored::Dense(entries) | Stored::Dequantized(entries) if plan.is_expanded => {
                self.expanded(entries, projections, heads_at_once, backend)
            }
            _ => self.absorbed(projections, heads_at_once, seen, backend),
        }
    }

    /// The rotary keys are summed along with the latents, and dropped after: products would copy a narrower view.
    fn absorbed(
        &self,
        projections: &Projections,
        heads_at_once: i32,
        seen: i32,
        backend: &Backend,
    ) -> Result<Array, Exception> {
        let [nope, rotary] = &self.queries;
        let projected = projections.keys.apply_by_head(nope, backend)?;
        let queries = concatenate(&[&projected, rotary], 2)?;
        let mask = self.mask.explicit(self.len, seen, backend)?;
        let sums = in_turns(queries.dim(1), heads_at_once, |heads, previous| {
            let queries = ops::after_any(part(&queries, 1, heads)?, previous)?;
            match &self.stored {
                Stored::Packed(entries) => self.weighted_sums(&queries, entries, &mask, backend),
                Stored::Dense(entries) | Stored::Dequantized(entries) => {
                    if backend.is_gpu() && entries.dim(0) > 1 {
                        self.weighted_sums(&queries, &InSpans(entries.clone()), &mask, backend)
                    } else {
                        self.weighted_sums(&queries, entries, &mask, backend)
                    }
                }
            }
        })?;
        let latents = part(&sums, 2, [0, projected.dim(2)])?;
        projections.values.apply_by_head(&latents, backend)
    }

    fn weighted_sums<T: Operand>(
        &self,
        queries: &Array,
        entries: &T,
        mask: &Mask,
        backend: &Backend,
    ) -> Result<Array, Exception> {
        let input = Attend { queries, keys: entries, values: entries, mask, sinks: None, len: self.len };
        match self.drafted {
            Some(drafted) => attend_draft(&input, &[drafted.clone(), drafted.clone()], self.scale, backend),
            None => attend_unfused(&input, self.scale, backend),
        }
    }

    /// For one row.
    fn expanded(
        &self,
        entries: &Array,
        projections: &Projections,
        heads_at_once: i32,
        backend: &Backend,
    ) -> Result<Array, Exception> {
        let (queries, dtype) = (concatenate(&self.queries, 2)?, entries.dtype());
        let of_keys = projections.keys.dense(backend.wide_dtype(dtype))?;
        let of_values = projections.values.dense(backend.wide_dtype(dtype))?;
        let [latents, rotary] = ops::split(entries, 3, of_keys.dim(1))?;
        let (latents, seen) = (backend.widen(&latents)?, entries.dim(2));
        // Fused kernels take only keys and values of one width.
        let can_fuse = queries.dim(2) == of_values.dim(1);
        let mask = if can_fuse { self.mask.clone() } else { self.mask.explicit(self.len, seen, backend)? };
        in_turns(queries.dim(1), heads_at_once, |heads, previous| {
            let matrices = |all: &Array| ops::after_any(part(all, 0, heads)?, previous);
            let nope = latents.matmul(matrices(&of_keys)?)?.as_dtype(dtype)?;
            let rotary = broadcast_to(&rotary, &[1, nope.dim(1), seen, rotary.dim(3)])?;
            let values = latents.matmul(matrices(&of_values)?.swap_axes(-1, -2)?)?;
            let input = Attend {
                queries: &part(&queries, 1, heads)?,
                keys: &concatenate(&[nope, rotary], 3)?,
                values: &values.as_dtype(dtype)?,
                mask: &mask,
                sinks: None,
                len: self.len,
            };
            if can_fuse {
                attend(&input, self.scale, backend)
            } else {
                attend_unfused(&input, self.scale, backend)
            }
        })
    }
}

/// Joins the outputs `[N, some heads·width]` of ranges of heads into `[N, heads, width]`. Each range gets the output of the
/// one before, to wait until that has freed its temporary arrays.
fn in_turns(
    heads: i32,
    at_once: i32,
    attend: impl Fn([i32; 2], Option<&Array>) -> Result<Array, Exception>,
) -> Result<Array, Exception> {
    let mut outputs: Vec<Array> = Vec::new();
    for first in (0..heads).step_by(at_once as usize) {
        outputs.push(attend([first, heads.min(first + at_once)], outputs.last())?);
    }
    let all = ops::joined(&outputs, 1)?;
    all.reshape(&[all.dim(0), heads, -1])
}

/// A view from `first` to `end` of one axis.
fn part(array: &Array, axis: usize, [first, end]: [i32; 2]) -> Result<Array, Exception> {
    let (mut start, mut stop) = (vec![0; array.ndim()], array.shape().to_vec());
    (start[axis], stop[axis]) = (first, end);
    ops::slice(array, &start, &stop)
}
