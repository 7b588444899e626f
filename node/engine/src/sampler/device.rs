//! The draw of `draw.rs` as operations of MLX, so that a GPU can start the next step without waiting for the host. It
//! gives the same tokens, but for ties within the rounding of f32.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use mlx_rs::Array;
use mlx_rs::error::Exception;
use mlx_rs::ops::indexing::argmax_axis;
use mlx_rs::ops::{concatenate, select};
use pomona_common::Sampling;

use super::draw::noise_key;
use super::{noise, top_k};
use crate::runtime::backend::Backend;
use crate::runtime::ops;
use crate::runtime::running_sum::{Terms, running_sum};

/// Parameters of one row's draw.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Draw {
    temperature: f32,
    /// Number of candidates; 1 is greedy.
    top_k: u32,
    top_p: f32,
    min_p: f32,
    key: u64,
}

/// The work that a draw needs. Rows are drawn by method, so that none pays for the sort of another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Method {
    Greedy,
    Unfiltered,
    BestBlocks,
    WholeSort,
}

impl Draw {
    /// The draw at a position of an answer, from logits that have their biases and penalties.
    pub(crate) fn new(sampling: &Sampling, position: u32) -> Self {
        let (temperature, top_k) = match sampling.top_k {
            _ if sampling.temperature == 0.0 => (1.0, 1),
            0 => (sampling.temperature, u32::MAX),
            top_k => (sampling.temperature, top_k),
        };
        Self {
            temperature,
            top_k,
            top_p: sampling.top_p,
            min_p: sampling.min_p,
            key: noise_key(sampling.seed, position),
        }
    }

    fn method(&self, width: u32) -> Method {
        match self.top_k {
            1 => Method::Greedy,
            u32::MAX if self.top_p >= 1.0 && self.min_p <= 0.0 => Method::Unfiltered,
            k if top_k::block_len(width, k).is_some() => Method::BestBlocks,
            _ => Method::WholeSort,
        }
    }
}

/// The token of each row of `[rows, vocab]` logits in f32, as `[rows]`.
pub(crate) fn sample(logits: &Array, draws: &[Draw], backend: &Backend) -> Result<Array, Exception> {
    sample_among(logits, None, draws, backend)
}

/// As [`sample`], for logits that may be those of only some tokens. `ids` names them in ascending order.
pub(crate) fn sample_among(
    logits: &Array,
    ids: Option<&Array>,
    draws: &[Draw],
    backend: &Backend,
) -> Result<Array, Exception> {
    let mut rows_by_method: BTreeMap<Method, Vec<u32>> = BTreeMap::new();
    for (draw, row) in draws.iter().zip(0..) {
        rows_by_method.entry(draw.method(logits.dim(1) as u32)).or_default().push(row);
    }
    if let Some((method, _)) = rows_by_method.first_key_value().filter(|_| rows_by_method.len() == 1) {
        return Rows { logits, ids, draws, backend }.sample(*method);
    }

    let indices = |rows: &[u32]| Array::from_slice(rows, &[rows.len() as i32]);
    let mut tokens = Vec::with_capacity(rows_by_method.len());
    for (method, rows) in &rows_by_method {
        let logits = &logits.take_axis(indices(rows), 0)?;
        let draws = &rows.iter().map(|row| draws[*row as usize]).collect::<Vec<_>>();
        tokens.push(Rows { logits, ids, draws, backend }.sample(*method)?);
    }

    let mut positions = vec![0; draws.len()];
    for (row, position) in rows_by_method.values().flatten().zip(0..) {
        positions[*row as usize] = position;
    }
    concatenate(&tokens, 0)?.take_axis(indices(&positions), 0)
}

/// Rows that are drawn together.
struct Rows<'a> {
    logits: &'a Array,
    ids: Option<&'a Array>,
    draws: &'a [Draw],
    backend: &'a Backend,
}

impl Rows<'_> {
    fn sample(&self, method: Method) -> Result<Array, Exception> {
        match method {
            Method::Greedy => self.tokens_at(argmax_axis(self.logits, -1, false)?),
            Method::Unfiltered => self.sample_unfiltered(),
            Method::BestBlocks | Method::WholeSort => {
                self.sample_filtered(top_k::likeliest_columns(self.logits, self.most_candidates())?)
            }
        }
    }

    fn sample_unfiltered(&self) -> Result<Array, Exception> {
        let tokens = match self.ids {
            Some(ids) => ids.clone(),
            None => Array::arange::<_, u32>(0, self.logits.dim(1), None)?,
        };
        let scores = self.scores(&self.logits.subtract(self.logits.max_axis(-1, true)?)?, &tokens)?;
        self.tokens_at(argmax_axis(scores, -1, false)?)
    }

    /// Draws among the `columns` of each row's largest logits, which have the largest first.
    fn sample_filtered(&self, columns: Array) -> Result<Array, Exception> {
        let (rows, most) = (columns.dim(0), columns.dim(1));
        let sorted = self.logits.take_along_axis(&columns, -1)?;
        let sorted = sorted.subtract(ops::slice(&sorted, &[0, 0], &[rows, 1])?)?;

        let weights = sorted.exp()?;
        let top_k = Array::from_iter(self.draws.iter().map(|draw| draw.top_k), &[rows, 1]);
        let is_in_top_k = Array::arange::<_, u32>(0, most, None)?.lt(top_k)?;
        let is_candidate = is_in_top_k.logical_and(weights.ge(self.by_row(|draw| draw.min_p))?)?;
        let weights = weights.multiply(&is_candidate)?;

        // Rounding must not cut the tail where `top_p` is off.
        let top_p = self.by_row(|draw| if draw.top_p < 1.0 { draw.top_p } else { 2.0 });
        let needed = top_p.multiply(weights.sum_axis(-1, true)?)?;
        let is_kept = is_candidate.logical_and(running_sum(&weights, -1, Terms::Earlier)?.lt(needed)?)?;

        let tokens = self.tokens_at(columns)?;
        let scores = select(is_kept, self.scores(&sorted, &tokens)?, Array::from_f32(f32::NEG_INFINITY))?;
        tokens.take_along_axis(argmax_axis(scores, -1, true)?, -1)?.reshape(&[rows])
    }

    /// Logits over the temperature, plus the noise of their tokens. The largest score is the draw.
    fn scores(&self, logits: &Array, tokens: &Array) -> Result<Array, Exception> {
        let keys: Vec<_> = self.draws.iter().map(|draw| draw.key).collect();
        let noise = noise::gumbel(&keys, tokens, self.backend)?;
        logits.divide(self.by_row(|draw| draw.temperature))?.add(noise)
    }

    fn most_candidates(&self) -> i32 {
        let most = self.draws.iter().map(|draw| draw.top_k).fold(1, u32::max);
        most.min(self.logits.dim(1) as u32) as i32
    }

    fn tokens_at(&self, columns: Array) -> Result<Array, Exception> {
        match self.ids {
            Some(ids) => ids.take_axis(columns, 0),
            None => Ok(columns),
        }
    }

    fn by_row(&self, of: fn(&Draw) -> f32) -> Array {
        Array::from_iter(self.draws.iter().map(of), &[self.draws.len() as i32, 1])
    }
}
