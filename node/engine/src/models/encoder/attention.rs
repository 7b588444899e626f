//! Attention within each input of a pass. Only it pads: inputs of similar lengths attend together, under a mask.

use std::cmp::Reverse;
use std::ops::Range;

use mlx_rs::error::Exception;
use mlx_rs::ops::{concatenate, maximum, minimum, select};
use mlx_rs::{Array, Dtype};

use super::layer::{Attention, Heads, Reach};
use crate::blocks::mask::Mask;
use crate::blocks::{Attend, attend};
use crate::runtime::backend::Backend;
use crate::runtime::ops;

/// An input is padded by at most this many tokens, or by a quarter of its group's length.
const FREE_PADDING_TOKENS: usize = 32;
/// Queries of an input that attend at once. Without a fused kernel, all scores of 8,192 tokens would take 4 GiB in 16 heads.
const QUERY_BLOCK: i32 = 512;

/// The inputs of a pass, grouped by length.
#[derive(Debug)]
pub(crate) struct Groups {
    groups: Vec<Group>,
    /// Place of each packed token among the padded tokens of all groups.
    places: Array,
}

#[derive(Debug)]
struct Group {
    rows: i32,
    len: i32,
    /// The packed token at each of its `rows · len` places; padding repeats the last token of a row.
    tokens: Array,
    /// Scores `[rows, 1, 1, len]` that hide the padding; `None` without any.
    padding: Option<Array>,
}

impl Groups {
    pub(crate) fn new(lengths: &[usize], dtype: Dtype) -> Result<Self, Exception> {
        let mut total = 0_usize;
        let mut inputs: Vec<Range<usize>> = Vec::new();
        for len in lengths {
            inputs.push(total..total + len);
            total += len;
        }
        inputs.sort_by_key(|input| Reverse(input.len()));
        let (mut groups, mut places, mut padded) = (Vec::new(), vec![0_u32; total], 0_usize);
        let mut rest = &inputs[..];
        while let Some(len) = rest.first().map(ExactSizeIterator::len) {
            let most_padding = FREE_PADDING_TOKENS.max(len / 4);
            let count = rest.partition_point(|input| len - input.len() <= most_padding);
            let (members, others) = rest.split_at(count);
            let (mut tokens, mut scores) = (Vec::new(), Vec::new());
            for input in members {
                for (offset, token) in input.clone().enumerate() {
                    places[token] = (padded + offset) as u32;
                }
                tokens.extend((0..len).map(|offset| (input.start + offset).min(input.end - 1) as u32));
                scores.resize(scores.len() + input.len(), 0.0);
                scores.resize(tokens.len(), f32::NEG_INFINITY);
                padded += len;
            }
            let is_even = members.iter().all(|input| input.len() == len);
            let (rows, len) = (count as i32, len as i32);
            groups.push(Group {
                rows,
                len,
                tokens: Array::from_slice(&tokens, &[rows * len]),
                padding: if is_even {
                    None
                } else {
                    Some(Array::from_slice(&scores, &[rows, 1, 1, len]).as_dtype(dtype)?)
                },
            });
            rest = others;
        }
        let places = Array::from_slice(&places, &[total as i32]);
        Ok(Self { groups, places })
    }

    /// Takes queries, keys and values as `[tokens, heads of all three, dim]`, and gives `[tokens, heads·dim]`.
    pub(super) fn attend(
        &self,
        attention: &Attention,
        qkv: &Array,
        backend: &Backend,
    ) -> Result<Array, Exception> {
        let of_group = |group: &Group| group.attend(attention, qkv, backend);
        let attended: Vec<Array> = self.groups.iter().map(of_group).collect::<Result<_, _>>()?;
        concatenate(&attended, 0)?.take_axis(&self.places, 0)
    }
}

impl Group {
    /// Gives `[rows·len, heads·dim]`.
    fn attend(&self, attention: &Attention, qkv: &Array, backend: &Backend) -> Result<Array, Exception> {
        let (rows, len) = (self.rows, self.len);
        let Heads { queries, keys, dim } = attention.heads;
        let qkv = qkv.take_axis(&self.tokens, 0)?.reshape(&[rows, len, -1, dim])?;
        let part = |first_head: i32, heads: i32, tokens: &Range<i32>| {
            ops::slice(&qkv, &[0, tokens.start, first_head, 0], &[rows, tokens.end, first_head + heads, dim])
        };
        let mut blocks: Vec<Array> = Vec::new();
        for first in (0..len).step_by(QUERY_BLOCK as usize) {
            // MLX would otherwise compute the scores of many blocks before it frees any.
            if let Some(previous) = blocks.last() {
                previous.eval()?;
            }
            let count = QUERY_BLOCK.min(len - first);
            let asking = first..first + count;
            let seen = match attention.reach {
                Reach::Window(radius) => (first - radius).max(0)..(asking.end + radius).min(len),
                Reach::All | Reach::Biased(_) => 0..len,
            };
            let input = Attend {
                queries: &part(0, queries, &asking)?.reshape(&[rows * count, queries, dim])?,
                keys: &part(queries, keys, &seen)?.transpose_axes(&[0, 2, 1, 3])?,
                values: &part(queries + keys, keys, &seen)?.transpose_axes(&[0, 2, 1, 3])?,
                mask: &self.mask(&attention.reach, &asking, &seen, qkv.dtype())?,
                sinks: None,
                len: count,
            };
            let attended = attend(&input, attention.scale, backend)?;
            blocks.push(attended.reshape(&[rows, count, queries * dim])?);
        }
        concatenate(&blocks, 1)?.reshape(&[rows * len, queries * dim])
    }

    fn mask(
        &self,
        reach: &Reach,
        asking: &Range<i32>,
        seen: &Range<i32>,
        dtype: Dtype,
    ) -> Result<Mask, Exception> {
        let of_seen = |all: &Array| ops::slice(all, &[0, 0, 0, seen.start], &[self.rows, 1, 1, seen.end]);
        let padding = self.padding.as_ref().map(of_seen).transpose()?;
        let scores = match reach {
            Reach::Window(radius) if self.len - 1 > *radius => {
                let distances = distances(asking, seen)?.abs()?;
                let visible = Array::from_f32(0.0).as_dtype(dtype)?;
                let hidden = Array::from_f32(f32::NEG_INFINITY).as_dtype(dtype)?;
                let is_far = distances.gt(Array::from_int(*radius))?;
                let scores = select(is_far, hidden, padding.as_ref().unwrap_or(&visible))?;
                // A padding token sees itself, since a softmax over no keys is NaN.
                Some(select(distances.eq(Array::from_int(0))?, visible, scores)?)
            }
            Reach::All | Reach::Window(_) => padding,
            Reach::Biased(table) => {
                let longest = table.dim(1) / 2;
                let columns = distances(asking, seen)?.add(Array::from_int(longest))?;
                let columns = minimum(maximum(columns, Array::from_int(0))?, Array::from_int(2 * longest))?;
                let shape = [1, table.dim(0), columns.dim(2), columns.dim(3)];
                let biases = table.take_axis(&columns, 1)?.reshape(&shape)?;
                Some(match padding {
                    Some(padding) => biases.add(padding)?,
                    None => biases,
                })
            }
        };
        Ok(scores.map_or(Mask::All, Mask::Scores))
    }
}

/// The position of each key less that of each query, as `[1, 1, queries, keys]`.
fn distances(queries: &Range<i32>, keys: &Range<i32>) -> Result<Array, Exception> {
    let positions = |tokens: &Range<i32>| Array::arange::<i32, i32>(tokens.start, tokens.end, 1);
    positions(keys)?.subtract(positions(queries)?.reshape(&[1, 1, -1, 1])?)
}
