//! Embeddings of n-grams. A layer reads their rows from disk, and adds them to the streams that they match.

use std::io;

use mlx_rs::error::Exception;
use mlx_rs::ops::{abs, maximum, sigmoid, sign};
use mlx_rs::{Array, Dtype};
use pomona_store::ngram_table::{NgramReader, RowPart};

use crate::blocks::activation::silu;
use crate::blocks::linear::Joined;
use crate::blocks::quantized::Quantized;
use crate::blocks::streams::norm_by_stream;
use crate::kv::state_write::{StateInputs, array};
use crate::layers::conv::{after_past_of, convolve};
use crate::layers::states::States;
use crate::pass::{Group, Pass, by_group, columns_of};
use crate::runtime::backend::Backend;
use crate::runtime::{ops, timeline};

/// The states follow the two of the layer's mixer: the inputs of the convolution, and the last tokens.
const CONV_PART: usize = 2;
const TOKENS_PART: usize = 3;
/// Most tokens whose rows are read ahead: a GPU's longest chunk.
const MAX_TOKENS_AHEAD: usize = 2048;
/// Begins the error for a failed read. A pass fails with MLX's `Exception`, which carries only text.
const UNREADABLE: &str = "its n-gram table cannot be read";

#[derive(Debug)]
pub(crate) struct Ngrams {
    pub(crate) reader: NgramReader,
    /// Projects a token's rows to a key for each stream, and to one value.
    pub(crate) keys_and_value: Joined,
    /// Weights of the norms of the keys, of the streams, and of the convolution's input.
    pub(crate) norms: [Array; 3],
    /// `[tokens, streams × hidden]`, with zeros for the tokens that the dilation skips.
    pub(crate) conv: Array,
    pub(crate) streams: i32,
    pub(crate) norm_eps: f32,
}

/// Whether a step has failed at a table's disk, and not in MLX.
pub(crate) fn is_table_error(error: &Exception) -> bool {
    error.what().starts_with(UNREADABLE)
}

impl Ngrams {
    /// The term that is added to the streams, `[N, streams × hidden]`; updates the states of the pass's rows.
    pub(crate) fn apply(
        &self,
        streams: &Array,
        pass: &Pass,
        states: &mut States<'_>,
        backend: &Backend,
    ) -> Result<Array, Exception> {
        let (tokens, width) = (streams.dim(0), streams.dim(1));
        let by_stream = [tokens, self.streams, -1];
        let [of_keys, of_streams, of_conv] = &self.norms;
        let norm = |x: &Array, weight: &Array| norm_by_stream(x, weight, self.streams, self.norm_eps);

        let found = self.look_up(pass, states, backend)?.reshape(&[tokens, -1])?;
        let [keys, value] = ops::split(&self.keys_and_value.apply(&found, backend)?, 1, width)?;
        let products =
            norm(&keys, of_keys)?.multiply(norm(streams, of_streams)?)?.as_dtype(Dtype::Float32)?;
        let scores = products
            .reshape(&by_stream)?
            .sum_axis(-1, true)?
            .divide(Array::from_f32((value.dim(1) as f32).sqrt()))?;
        let roots = sign(&scores)?.multiply(maximum(abs(&scores)?, Array::from_f32(1e-6))?.sqrt()?)?;
        let gated = sigmoid(roots)?
            .as_dtype(value.dtype())?
            .multiply(value.expand_dims(1)?)?
            .reshape(&[tokens, width])?;

        let normed = norm(&gated, of_conv)?;
        let local = by_group(pass, |group| {
            let all = after_past_of(CONV_PART, &columns_of(&normed, group, 0..width)?, group, states)?;
            convolve(&self.conv, &all, backend)
        })?;
        gated.add(silu(&local, backend)?)
    }

    /// Starts to read the rows of a prompt's tokens from `next` on, after a chunk of `len` tokens.
    pub(crate) fn read_ahead(&self, prompt: &[u32], next: usize, len: usize) {
        if next < prompt.len() {
            let end = prompt.len().min(next + MAX_TOKENS_AHEAD.min(2 * len));
            self.reader.read_ahead(self.reader.table().hash.rows_of(&prompt[..end], next));
        }
    }

    /// The rows of the pass's tokens, `[N × heads, width]`. The host needs the tokens for it, so a queued step waits
    /// here for the step before.
    fn look_up(&self, pass: &Pass, states: &mut States<'_>, backend: &Backend) -> Result<Array, Exception> {
        let tokens = pass.token_ids.as_ref().ok_or_else(|| Exception::custom("a pass without its tokens"))?;
        let tokens = on_host(tokens)?;
        let mut rows = Vec::new();
        for group in &pass.groups {
            rows.extend(self.rows_of(group, pass, tokens, states)?);
        }

        let table = self.reader.table();
        let parts = self.reader.read(&rows).map_err(|error| unreadable(&error))?;
        let parts = parts.iter().zip(&table.parts).map(|(bytes, part)| matrix(bytes, part));
        match (&parts.collect::<Result<Vec<_>, _>>()?[..], table.packing) {
            ([weight, scales, biases @ ..], Some(packing)) => {
                let rows = Quantized {
                    weight: weight.clone(),
                    scales: scales.clone(),
                    biases: biases.first().cloned(),
                    packing,
                };
                rows.dense(backend.dtype)
            }
            ([weight], None) => weight.as_dtype(backend.dtype),
            _ => Err(Exception::custom("a table's parts do not fit its quantisation")),
        }
    }

    /// Hashes the tokens of a group after those that its rows remember, and has the rows remember the new ones.
    fn rows_of(
        &self,
        group: &Group,
        pass: &Pass,
        tokens: &[u32],
        states: &mut States<'_>,
    ) -> Result<Vec<u64>, Exception> {
        let hash = &self.reader.table().hash;
        let (past, len) = (hash.past_tokens(), group.len as usize);
        let remembered = on_host(array(states.kv, group.slab, states.layer, TOKENS_PART)?)?;

        let (mut rows, mut all, mut last) = (Vec::new(), Vec::new(), Vec::new());
        let earlier = remembered.chunks(past).skip(group.row as usize);
        let new = tokens[group.first as usize..].chunks(len);
        for ((earlier, new), start) in earlier.zip(new).zip(pass.starts_of(group)) {
            let (text, known) = ([earlier, new].concat(), past.min(start as usize));
            rows.extend(hash.rows_of(&text[past - known..], known));
            last.extend_from_slice(&text[len..]);
            all.extend(text);
        }

        let by_row =
            |tokens: &[u32]| Array::from_slice(tokens, &[group.rows, tokens.len() as i32 / group.rows, 1]);
        states.write(group, TOKENS_PART, by_row(&last), StateInputs::Conv(by_row(&all)))?;
        Ok(rows)
    }

    /// All arrays that products read, to evaluate them.
    pub(crate) fn arrays(&self) -> Vec<&Array> {
        self.keys_and_value.arrays().into_iter().chain([&self.conv]).collect()
    }
}

fn on_host(tokens: &Array) -> Result<&[u32], Exception> {
    timeline::wait([tokens])?;
    tokens.try_as_slice().map_err(|error| Exception::custom(error.to_string()))
}

fn matrix(bytes: &[u8], part: &RowPart) -> Result<Array, Exception> {
    let dtype = match part.dtype.as_str() {
        "U32" => Dtype::Uint32,
        "U8" => Dtype::Uint8,
        "BF16" => Dtype::Bfloat16,
        "F16" => Dtype::Float16,
        _ => Dtype::Float32,
    };
    Array::from_slice(bytes, &[bytes.len() as i32]).view_dtype(dtype)?.reshape(&[-1, part.columns as i32])
}

fn unreadable(error: &io::Error) -> Exception {
    Exception::custom(format!("{UNREADABLE} ({error})"))
}
