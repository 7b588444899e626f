//! The delta rule in plain operations: single steps, and chunks as products of matrices.

use mlx_rs::error::Exception;
use mlx_rs::fast::rms_norm;
use mlx_rs::ops::{logaddexp, repeat_axis, sigmoid, stack};
use mlx_rs::{Array, Dtype};

use super::Recurrence;
use crate::runtime::ops;
use crate::runtime::running_sum::{Terms, running_sum};

/// Tokens that are computed together. With 32 or more, keys that are alike make the products overflow.
const CHUNK_TOKENS: i32 = 16;
/// Keeps norms of queries and keys from dividing by zero.
const EPSILON: f32 = 1e-6;

/// What the layer computes with, by row, token and head, in f32.
struct Inputs {
    /// `[rows, len, value_heads, key_dim]`.
    queries: Array,
    keys: Array,
    /// `[rows, len, value_heads, value_dim]`.
    values: Array,
    /// Logarithms of the state's decay, `[rows, len, value_heads, 1]`.
    log_decay: Array,
    /// Learning rate of each token, in the shape of `log_decay`.
    beta: Array,
}

impl Recurrence {
    /// Takes queries, keys and values `[rows, len, channels]`, and raw rates of learning and decay `[rows, len, 2 *
    /// heads]`. Gives what is read after each token, `[rows, len, heads, value_dim]`, and the state at the end.
    pub(super) fn plain(
        &self,
        mixed: &Array,
        rates: &Array,
        state: &Array,
    ) -> Result<(Array, Array), Exception> {
        let (rows, len, heads) = (rates.dim(0), rates.dim(1), rates.dim(2) / 2);
        let rate = |first: i32| {
            ops::slice(rates, &[0, 0, first], &[rows, len, first + heads])?.as_dtype(Dtype::Float32)
        };
        let log_decay =
            logaddexp(rate(heads)?.add(&self.decay_bias)?, Array::from_f32(0.0))?.multiply(&self.decay)?;
        let (output, state) = self.inputs(mixed, &log_decay, &sigmoid(rate(0)?)?)?.run(state)?;
        Ok((output.as_dtype(mixed.dtype())?, state))
    }

    fn inputs(&self, mixed: &Array, log_decay: &Array, beta: &Array) -> Result<Inputs, Exception> {
        let config = &self.config;
        let (rows, len) = (mixed.dim(0), mixed.dim(1));
        let (key_heads, key_dim) = (config.key_heads as i32, config.key_dim as i32);
        let repeats = (config.value_heads / config.key_heads) as i32;
        let keys_end = 2 * key_heads * key_dim;
        let scale = (key_dim as f32).powf(-0.5);
        let normed = |from: i32, scale: f32| {
            let part = ops::slice(mixed, &[0, 0, from], &[rows, len, from + key_heads * key_dim])?;
            let part = part.reshape(&[rows, len, key_heads, key_dim])?;
            // The length is one then, as the mean of squares times their number is.
            let normed = rms_norm(part.as_dtype(Dtype::Float32)?, None, EPSILON / key_dim as f32)?;
            let scaled = normed.multiply(Array::from_f32(scale))?;
            match repeats {
                1 => Ok(scaled),
                _ => repeat_axis::<f32>(scaled, repeats, 2),
            }
        };
        let values = ops::slice(mixed, &[0, 0, keys_end], &[rows, len, mixed.dim(2)])?;
        let by_head = [rows, len, config.value_heads as i32, -1];
        Ok(Inputs {
            queries: normed(0, scale * scale)?,
            keys: normed(key_heads * key_dim, scale)?,
            values: values.reshape(&by_head)?.as_dtype(Dtype::Float32)?,
            log_decay: log_decay.reshape(&by_head)?,
            beta: beta.reshape(&by_head)?,
        })
    }
}

impl Inputs {
    /// What is read from the state after each token, and the state at the end: `[rows, heads, value_dim, key_dim]`.
    fn run(&self, state: &Array) -> Result<(Array, Array), Exception> {
        let len = self.keys.dim(1);
        if len == 1 {
            return self.step(state);
        }
        let whole = len / CHUNK_TOKENS * CHUNK_TOKENS;
        let mut state = state.clone();
        let mut outputs = Vec::new();
        for (from, to, chunk_len) in [(0, whole, CHUNK_TOKENS), (whole, len, len - whole)] {
            if from < to {
                let (output, next) = self.chunks(from, to, chunk_len, &state)?;
                outputs.push(output);
                state = next;
            }
        }
        Ok((ops::joined(&outputs, 1)?, state))
    }

    /// One token of each row, in as few operations as it takes.
    fn step(&self, state: &Array) -> Result<(Array, Array), Exception> {
        let (rows, heads) = (self.keys.dim(0), self.keys.dim(2));
        let of_head = |array: &Array, shape: [i32; 2]| array.reshape(&[rows, heads, shape[0], shape[1]]);
        let key = of_head(&self.keys, [1, -1])?;
        let decayed = state.multiply(of_head(&self.log_decay, [1, 1])?.exp()?)?;
        let predicted = decayed.matmul(key.swap_axes(-1, -2)?)?;
        let deltas = of_head(&self.values, [-1, 1])?.subtract(predicted)?;
        let change = deltas.multiply(of_head(&self.beta, [1, 1])?)?;
        let state = decayed.add(change.multiply(key)?)?;
        let output = state.matmul(of_head(&self.queries, [-1, 1])?)?;
        Ok((output.reshape(&[rows, 1, heads, -1])?, state))
    }

    /// Tokens `from..to`, `chunk_len` at once: products of matrices take the place of steps, as section 3 of Yang et al.,
    /// "Parallelizing Linear Transformers with the Delta Rule" (2024), derives them.
    fn chunks(&self, from: i32, to: i32, chunk_len: i32, state: &Array) -> Result<(Array, Array), Exception> {
        let (rows, heads) = (self.keys.dim(0), self.keys.dim(2));
        let count = (to - from) / chunk_len;
        // `[count, rows, heads, together, …]`
        let cut = |array: &Array| {
            let width = array.dim(3);
            ops::slice(array, &[0, from, 0, 0], &[rows, to, heads, width])?
                .reshape(&[rows, count, chunk_len, heads, width])?
                .transpose_axes(&[1, 0, 3, 2, 4])
        };
        let (queries, keys, values) = (cut(&self.queries)?, cut(&self.keys)?, cut(&self.values)?);
        let beta = cut(&self.beta)?;
        let total_log_decay = running_sum(&cut(&self.log_decay)?, -2, Terms::UpToOwn)?;
        let transposed = |array: &Array| array.swap_axes(-1, -2);
        // Decay of the state between each two tokens.
        let left = total_log_decay
            .subtract(transposed(&total_log_decay)?)?
            .add(triangle(chunk_len, 1, 0.0, f32::NEG_INFINITY))?
            .exp()?;
        let similarity = keys.matmul(transposed(&keys)?)?;
        let interactions =
            beta.multiply(&left)?.multiply(similarity)?.multiply(triangle(chunk_len, 0, 1.0, 0.0))?;
        let solved = inverse(&interactions, chunk_len)?;
        let deltas = solved.matmul(beta.multiply(values)?)?;
        let predicted = solved.matmul(beta.multiply(total_log_decay.exp()?)?.multiply(&keys)?)?;
        let read = left.multiply(queries.matmul(transposed(&keys)?)?)?;
        let decayed_queries = total_log_decay.exp()?.multiply(queries)?;
        let last =
            ops::slice(&total_log_decay, &[0, 0, 0, chunk_len - 1, 0], &[count, rows, heads, chunk_len, 1])?;
        let written = last.subtract(&total_log_decay)?.exp()?.multiply(keys)?;
        let last = last.exp()?;
        let mut state = state.clone();
        let mut outputs = Vec::with_capacity(count as usize);
        for nth in 0..count {
            let of = |array: &Array| array.take_axis(Array::from_int(nth), 0);
            let by_key = transposed(&state)?;
            let change = of(&deltas)?.subtract(of(&predicted)?.matmul(&by_key)?)?;
            outputs.push(of(&decayed_queries)?.matmul(by_key)?.add(of(&read)?.matmul(&change)?)?);
            state = of(&last)?.multiply(state)?.add(transposed(&change)?.matmul(of(&written)?)?)?;
        }
        let output =
            stack(&outputs, 0)?.transpose_axes(&[1, 0, 3, 2, 4])?.reshape(&[rows, to - from, heads, -1])?;
        Ok((output, state))
    }
}

/// A square matrix with `below` under the diagonal, also on it where `until` is 1, and `above` elsewhere.
fn triangle(size: i32, until: i32, below: f32, above: f32) -> Array {
    let number = |at: i32| {
        if at % size < at / size + until { below } else { above }
    };
    let numbers: Vec<f32> = (0..size * size).map(number).collect();
    Array::from_slice(&numbers, &[size, size])
}

/// `(1 + lower)⁻¹` for a strictly lower triangular matrix: its powers vanish from `size` on.
fn inverse(lower: &Array, size: i32) -> Result<Array, Exception> {
    let one = Array::eye::<f32>(size, None, None)?;
    let mut power = lower.negative()?;
    let mut sum = one.add(&power)?;
    let mut terms = 2;
    while terms < size {
        power = power.matmul(&power)?;
        sum = sum.matmul(one.add(&power)?)?;
        terms *= 2;
    }
    Ok(sum)
}
