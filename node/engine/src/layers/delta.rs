//! Gated delta networks (Yang et al., "Gated Delta Networks", 2024): layers with a recurrent state of fixed size.

mod check;
pub(crate) mod fused;
mod plain;
#[cfg(test)]
mod tests;

use std::cell::OnceCell;
use std::rc::Rc;

use mlx_rs::error::Exception;
use mlx_rs::fast::rms_norm;
use mlx_rs::ops::sigmoid;
use mlx_rs::{Array, Dtype};
use pomona_common::machine::selftest::FastPath;
use pomona_store::DecoderConfig;
use pomona_store::config::DeltaConfig;

use crate::blocks::Linear;
use crate::blocks::activation::{precise_swiglu, silu};
use crate::blocks::linear::Joined;
use crate::kv::state_write::StateInputs;
use crate::layers::conv::{after_past, convolve};
use crate::layers::states::States;
use crate::pass::{Pass, by_group, columns_of};
use crate::runtime::backend::Backend;
use crate::runtime::compiled::CompiledGraph;
use crate::runtime::kernel::Launcher;
use crate::runtime::ops;

thread_local! {
    /// In f32, as the gate with SiLU is.
    static SIGMOID_GATED: CompiledGraph<2> = CompiledGraph::new(|[gate, x]| {
        sigmoid(gate.as_dtype(Dtype::Float32)?)?.multiply(x)?.as_dtype(x.dtype())
    });
}

#[derive(Debug)]
pub(crate) struct GatedDelta {
    /// Queries, keys and values; the gate; and by heads how much is learnt and forgotten.
    pub(crate) input: Joined,
    /// Weights of the last tokens and of this one, `[kernel, channels]`.
    pub(crate) conv: Array,
    pub(crate) recurrence: Recurrence,
    pub(crate) norm: Array,
    pub(crate) norm_eps: f32,
    pub(crate) out: Linear,
}

/// The kernel of all recurrent layers of a model, once it was checked.
pub(crate) type SharedKernel = OnceCell<CheckedKernel>;

/// Outcome of the kernel's check at load.
#[derive(Debug, Clone)]
pub(crate) enum CheckedKernel {
    /// Not checked: the back end uses no kernel, the heads do not fit it, or plain operations gave no reference.
    Absent,
    Ready(Rc<dyn Launcher>),
    /// The kernel failed or differed from plain operations, for this reason.
    Wrong(String),
}

/// The update of the state.
#[derive(Debug)]
pub(crate) struct Recurrence {
    config: DeltaConfig,
    /// How fast each head forgets, in f32.
    decay: Array,
    /// Added to the decay that a token asks for.
    decay_bias: Array,
    kernel: CheckedKernel,
}

impl Recurrence {
    pub(crate) fn new(config: DeltaConfig, decay: Array, decay_bias: Array) -> Self {
        Self { config, decay, decay_bias, kernel: CheckedKernel::Absent }
    }

    /// The same with this kernel whatever that computes, for the self-test.
    pub(crate) fn with_unchecked_kernel(self, kernel: Rc<dyn Launcher>) -> Self {
        Self { kernel: CheckedKernel::Ready(kernel), ..self }
    }

    /// As [`Recurrence::plain`], by the kernel if that passed its check and `backend` uses it.
    pub(crate) fn apply(
        &self,
        mixed: &Array,
        rates: &Array,
        state: &Array,
        backend: &Backend,
    ) -> Result<(Array, Array), Exception> {
        match &self.kernel {
            CheckedKernel::Ready(kernel) if backend.uses(FastPath::DeltaKernel) => {
                fused::run(self, kernel.as_ref(), mixed, rates, state)
            }
            _ => self.plain(mixed, rates, state),
        }
    }

    /// The state of one row after only the first `tokens` of these inputs.
    pub(crate) fn state_after(
        &self,
        tokens: i32,
        mixed: &Array,
        rates: &Array,
        state: &Array,
        backend: &Backend,
    ) -> Result<Array, Exception> {
        let first = |array: &Array| ops::slice(array, &[0, 0, 0], &[1, tokens, array.dim(2)]);
        Ok(self.apply(&first(mixed)?, &first(rates)?, state, backend)?.1)
    }
}

impl GatedDelta {
    /// Takes the model's GPU kernel. The first recurrent layer checks it for all.
    pub(crate) fn fuse(&mut self, shared: &SharedKernel, model: &DecoderConfig, backend: &Backend) {
        let checked = shared.get_or_init(|| {
            if !backend.uses(FastPath::DeltaKernel) || !fused::fits(&self.recurrence.config) {
                return CheckedKernel::Absent;
            }
            let checked = match crate::runtime::kernel::open(fused::SOURCE, backend) {
                Ok(kernel) => check::run(self, kernel, model, backend),
                Err(error) => CheckedKernel::Wrong(error.what().to_owned()),
            };
            if let CheckedKernel::Wrong(reason) = &checked {
                tracing::warn!(%reason, "delta kernel failed its check, using plain operations");
            }
            checked
        });
        self.recurrence.kernel = checked.clone();
    }

    pub(crate) fn kernel(&self) -> &CheckedKernel {
        &self.recurrence.kernel
    }

    /// Applies to `[N, hidden]`; updates the states of the pass's rows.
    pub(crate) fn apply(
        &self,
        x: &Array,
        pass: &Pass,
        states: &mut States<'_>,
        backend: &Backend,
    ) -> Result<Array, Exception> {
        let config = &self.recurrence.config;
        let (heads, dim) = (config.value_heads as i32, config.value_dim as i32);
        let (count, channels) = (x.dim(0), config.channels() as i32);
        let gate_end = channels + heads * dim;
        let all = self.input.apply(x, backend)?;
        let output = by_group(pass, |group| {
            let mixed = after_past(&columns_of(&all, group, 0..channels)?, group, states)?;
            let mixed = silu(&convolve(&self.conv, &mixed, backend)?, backend)?;
            let rates = columns_of(&all, group, gate_end..gate_end + 2 * heads)?;
            let (output, state) = self.recurrence.apply(&mixed, &rates, &states.read(group, 1)?, backend)?;
            states.write(group, 1, state, StateInputs::Recurrence { mixed, rates })?;
            Ok(output)
        })?;
        let by_head = output.reshape(&[count, heads, dim])?;
        let normed = rms_norm(by_head, Some(&self.norm), self.norm_eps)?.reshape(&[count, heads * dim])?;
        let gate = ops::slice(&all, &[0, channels], &[count, gate_end])?;
        let gated = if config.has_sigmoid_gate {
            SIGMOID_GATED.with(|graph| graph.apply([&gate, &normed], backend))?
        } else {
            precise_swiglu(&gate, &normed, backend)?
        };
        self.out.apply(&gated, backend)
    }

    /// All arrays that products read, to evaluate them.
    pub(crate) fn arrays(&self) -> Vec<&Array> {
        let vectors = [&self.conv, &self.recurrence.decay, &self.recurrence.decay_bias, &self.norm];
        let products = self.input.arrays().into_iter().chain(self.out.arrays());
        products.chain(vectors).collect()
    }
}
