//! Attention of a drafted token: over the stored keys of its row, and those of the drafts so far, which stay outside.
//!
//! A write into a slab that an unfinished operation reads would copy the slab. Without writes, a drafter queues all its
//! tokens and waits once.

use mlx_rs::Array;
use mlx_rs::error::Exception;
use mlx_rs::ops::{concatenate, zeros_dtype};

use crate::blocks::attention::{Attend, Operand, attend_unfused};
use crate::blocks::mask::Mask;
use crate::runtime::backend::Backend;
use crate::runtime::ops;

/// Keys or values that are in two places.
struct Extended<'a> {
    stored: &'a dyn Operand,
    drafted: &'a Array,
}

impl Operand for Extended<'_> {
    fn dims(&self) -> [i32; 4] {
        let [rows, heads, stored, dim] = self.stored.dims();
        [rows, heads, stored + self.drafted.dim(2), dim]
    }

    fn scores(&self, queries: &Array) -> Result<Array, Exception> {
        concatenate(&[self.stored.scores(queries)?, self.drafted.scores(queries)?], -1)
    }

    fn weighted_sums(&self, weights: &Array) -> Result<Array, Exception> {
        let [of_stored, of_drafted] = ops::split(weights, 3, self.stored.dims()[2])?;
        let sums = self.stored.weighted_sums(&of_stored)?;
        sums.add(self.drafted.weighted_sums(&of_drafted)?)
    }
}

/// As [`attend`](super::attend), for one token that also sees `drafted` keys and values, `[1, kv_heads, drafts, dim]`.
pub(crate) fn attend_draft<T: Operand>(
    input: &Attend<'_, T>,
    [keys, values]: &[Array; 2],
    scale: f32,
    backend: &Backend,
) -> Result<Array, Exception> {
    let mask = match input.mask {
        Mask::Scores(mask) => {
            let visible = zeros_dtype(&[1, 1, 1, keys.dim(2)], mask.dtype())?;
            Mask::Scores(concatenate(&[mask, &visible], -1)?)
        }
        Mask::All | Mask::Causal => Mask::All,
    };
    let extended = |stored, drafted| Extended { stored, drafted };
    let input = Attend {
        queries: input.queries,
        keys: &extended(input.keys, keys),
        values: &extended(input.values, values),
        mask: &mask,
        sinks: input.sinks,
        len: 1,
    };
    attend_unfused(&input, scale, backend)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::blocks::attend;
    use crate::blocks::attention::folded::{InSpans, SPAN_TOKENS};

    #[test]
    fn drafts_attend_as_if_their_keys_were_stored() -> Result<(), Exception> {
        let backend = Backend::detect();
        let numbers = |shape: &[i32], step: f32| {
            let count: i32 = shape.iter().product();
            Array::from_iter((0..count).map(|nth| (nth as f32 * step).sin()), shape)
        };
        for stored in [1, SPAN_TOKENS, SPAN_TOKENS + 1, 3 * SPAN_TOKENS + 40] {
            let [keys, values] = [0.37, 0.011].map(|step| numbers(&[1, 2, stored + 3, 32], step));
            let whole = Attend {
                queries: &numbers(&[1, 6, 32], 0.73),
                keys: &keys,
                values: &values,
                mask: &Mask::All,
                sinks: None,
                len: 1,
            };
            let ([keys, new_keys], [values, new_values]) =
                (ops::split(&keys, 2, stored)?, ops::split(&values, 2, stored)?);
            let apart = Attend {
                queries: whole.queries,
                keys: &InSpans(keys),
                values: &InSpans(values),
                mask: whole.mask,
                sinks: None,
                len: 1,
            };
            let got = attend_draft(&apart, &[new_keys, new_values], 0.5, &backend)?;
            let error = got.subtract(attend(&whole, 0.5, &backend)?)?.abs()?.max(None)?;
            assert!(error.item_exact::<f32>() < 1e-5, "{stored}: {error}");
        }
        Ok(())
    }
}
