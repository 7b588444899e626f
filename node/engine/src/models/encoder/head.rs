//! The steps after pooling: a reranker's classifier, or the `Dense` modules of an embedding model.

use mlx_rs::Array;
use mlx_rs::error::Exception;
use mlx_rs::ops::tanh;
use pomona_store::bidirectional::EncoderActivation;

use super::layer::{Norm, activate, normalize};
use crate::blocks::Linear;
use crate::runtime::backend::Backend;

#[derive(Debug)]
pub(crate) enum HeadStep {
    Linear(Linear),
    Tanh,
    Activate(EncoderActivation),
    Norm(Norm),
}

/// Applies the steps in turn to `[inputs, hidden]`.
pub(super) fn apply(steps: &[HeadStep], pooled: &Array, backend: &Backend) -> Result<Array, Exception> {
    let mut steps = steps.iter();
    steps.try_fold(pooled.as_dtype(backend.dtype)?, |x, step| match step {
        HeadStep::Linear(linear) => linear.apply(&x, backend),
        HeadStep::Tanh => tanh(&x),
        HeadStep::Activate(activation) => activate(&x, *activation, backend),
        HeadStep::Norm(norm) => normalize(&x, Some(norm)),
    })
}
