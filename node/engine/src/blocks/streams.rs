//! Several residual streams. A block reads their gated mean, and each takes the block's output with a weight of its own.

use mlx_rs::Array;
use mlx_rs::error::Exception;
use mlx_rs::fast::rms_norm;
use mlx_rs::ops::{broadcast_to, sigmoid};

use crate::blocks::Linear;
use crate::blocks::linear::Joined;
use crate::runtime::backend::Backend;
use crate::runtime::compiled::CompiledGraph;
use crate::runtime::ops;

thread_local! {
    static SCALED_SILU: CompiledGraph<2> = CompiledGraph::new(|[x, count]| {
        let x = x.divide(count)?;
        x.multiply(sigmoid(&x)?)
    });
    static GATED_SHARE: CompiledGraph<3> =
        CompiledGraph::new(|[normed, gates, count]| normed.multiply(sigmoid(gates)?)?.divide(count));
    static INJECTED: CompiledGraph<4> = CompiledGraph::new(|[streams, output, scores, count]| {
        let half = sigmoid(scores.divide(count)?)?;
        streams.add(output.multiply(half.add(&half)?)?)
    });
}

/// The weights with which one block reads the streams, and writes to them.
#[derive(Debug)]
pub(crate) struct StreamGates {
    /// Projects to the gates' low rank, and then to a score for each stream's share of the output. The head has no scores.
    pub(crate) down: Joined,
    pub(crate) up: Linear,
    pub(crate) count: i32,
    pub(crate) norm_eps: f32,
}

/// A block's input, and the scores for [`StreamGates::write`].
pub(crate) struct StreamInput {
    /// `[N, hidden]`.
    pub(crate) x: Array,
    projected: Array,
}

impl StreamGates {
    /// Reads `[N, count × hidden]`. `norm` has a weight for each of those numbers.
    pub(crate) fn read(
        &self,
        streams: &Array,
        norm: &Array,
        backend: &Backend,
    ) -> Result<StreamInput, Exception> {
        let (tokens, count) = (streams.dim(0), self.count_as(streams)?);
        let normed = norm_by_stream(streams, norm, self.count, self.norm_eps)?;

        let projected = self.down.apply(&normed, backend)?;
        let low = ops::slice(&projected, &[0, 0], &[tokens, self.up.weight.shape().1])?;
        let gates =
            self.up.apply(&SCALED_SILU.with(|graph| graph.apply([&low, &count], backend))?, backend)?;

        let shares = GATED_SHARE.with(|graph| graph.apply([&normed, &gates, &count], backend))?;
        let x = shares.reshape(&[tokens, self.count, -1])?.sum_axis(1, false)?;
        Ok(StreamInput { x, projected })
    }

    /// The streams with a block's `output`, `[N, hidden]`.
    pub(crate) fn write(
        &self,
        streams: &Array,
        input: &StreamInput,
        output: &Array,
        backend: &Backend,
    ) -> Result<Array, Exception> {
        let (tokens, width) = (streams.dim(0), input.projected.dim(1));
        let scores =
            ops::slice(&input.projected, &[0, width - self.count], &[tokens, width])?.expand_dims(-1)?;

        let inputs = [
            &streams.reshape(&[tokens, self.count, -1])?,
            &output.expand_dims(1)?,
            &scores,
            &self.count_as(streams)?,
        ];
        INJECTED.with(|graph| graph.apply(inputs, backend))?.reshape(streams.shape())
    }

    fn count_as(&self, streams: &Array) -> Result<Array, Exception> {
        Array::from_f32(self.count as f32).as_dtype(streams.dtype())
    }

    /// All arrays that products read, to evaluate them.
    pub(crate) fn arrays(&self) -> Vec<&Array> {
        [self.down.arrays(), self.up.arrays()].concat()
    }
}

/// The streams before the first layer: `count` copies of `x`, `[N, hidden]`.
pub(crate) fn first_streams(x: &Array, count: i32) -> Result<Array, Exception> {
    let (tokens, hidden) = (x.dim(0), x.dim(1));
    broadcast_to(x.expand_dims(1)?, &[tokens, count, hidden])?.reshape(&[tokens, count * hidden])
}

/// Normalises each stream of `[N, count × hidden]` by itself.
pub(crate) fn norm_by_stream(
    streams: &Array,
    weight: &Array,
    count: i32,
    eps: f32,
) -> Result<Array, Exception> {
    let by_stream = streams.reshape(&[streams.dim(0), count, -1])?;
    rms_norm(by_stream, None, eps)?.reshape(streams.shape())?.multiply(weight)
}
