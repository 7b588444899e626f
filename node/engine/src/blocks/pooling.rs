//! One vector from the hidden states of an input's tokens.

use mlx_rs::error::Exception;
use mlx_rs::{Array, Dtype};
use pomona_store::{EncoderConfig, Pooling};

/// Least length that a vector is divided by, as in PyTorch.
const MIN_LENGTH: f32 = 1e-12;

/// Pools `[tokens, width]`, with at least one token, and normalises the result if the model does.
pub(crate) fn pool(states: &[f32], width: usize, config: &EncoderConfig) -> Vec<f32> {
    if !config.spec.is_normalized {
        return mean(states, width, config.pooling);
    }
    let mut vector = sum(pooled_tokens(states, width, config.pooling), width);
    let length = vector.iter().map(|x| x * x).sum::<f32>().sqrt().max(MIN_LENGTH);
    vector.iter_mut().for_each(|x| *x /= length);
    vector
}

/// As [`pool`], without normalising.
pub(crate) fn mean(states: &[f32], width: usize, pooling: Pooling) -> Vec<f32> {
    let pooled = pooled_tokens(states, width, pooling);
    let tokens = (pooled.len() / width) as f32;
    sum(pooled, width).into_iter().map(|x| x / tokens).collect()
}

fn pooled_tokens(states: &[f32], width: usize, pooling: Pooling) -> &[f32] {
    match pooling {
        Pooling::Cls => &states[..width],
        Pooling::Last | Pooling::YesNo => &states[states.len() - width..],
        Pooling::Mean => states,
    }
}

fn sum(states: &[f32], width: usize) -> Vec<f32> {
    let mut vector = vec![0.0; width];
    for token in states.chunks_exact(width) {
        vector.iter_mut().zip(token).for_each(|(sum, x)| *sum += x);
    }
    vector
}

/// Evaluates an array, and copies its numbers to the host.
pub(crate) fn read(array: &Array) -> Result<Vec<f32>, Exception> {
    let array = array.as_dtype(Dtype::Float32)?.contiguous()?;
    array.eval()?;
    Ok(array.as_slice::<f32>().to_vec())
}
