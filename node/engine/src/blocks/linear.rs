//! Linear layers and embeddings, dense or quantised.

use mlx_rs::error::Exception;
use mlx_rs::ops::{concatenate, gather_mm};
use mlx_rs::{Array, Dtype};
use pomona_store::Packing;

use crate::blocks::hadamard::Hadamard;
use crate::blocks::low_rank::LowRank;
use crate::blocks::quantized::{Quantized, product_kernel, products};
use crate::runtime::backend::Backend;
use crate::runtime::{emulation, ops};

/// Experts that most models choose for a token.
const USUAL_ACTIVE_EXPERTS: usize = 8;

/// A weight matrix, output features first, or one for each expert, see [`Weight::split`].
#[derive(Debug, Clone)]
pub enum Weight {
    /// Floating point, `[out, in]`.
    Dense(Array),
    Quantized(Quantized),
    /// One of the others, whose input is rotated first.
    Rotated(Box<Weight>, Hadamard),
}

impl Weight {
    /// A quantised matrix in the form that this back end computes with.
    ///
    /// # Errors
    /// MLX refuses the shapes.
    pub fn of_quantized(quantized: Quantized, backend: &Backend) -> Result<Self, Exception> {
        let numbers = quantized.scales.size() * quantized.packing.group_size as usize;
        let is_too_slow = backend.emulation.is_some() && numbers > emulation::MAX_QUANTIZED_NUMBERS;
        Ok(if backend.keep_quantized && !is_too_slow {
            // A scale of another type would make MLX compute everything after it in f32.

            Weight::Quantized(quantized.with_scales_in(backend.dtype)?)
        } else {
            Weight::Dense(quantized.dense(backend.wide_dtype(backend.dtype))?)
        })
    }

    /// In floating point, for inputs as they are. Rotated rows are rounded to f16, as their makers' embedding rounds them.
    ///
    /// # Errors
    /// MLX refuses the shapes.
    pub fn dense(&self, dtype: Dtype) -> Result<Array, Exception> {
        match self {
            Weight::Dense(weight) => weight.as_dtype(dtype),
            Weight::Quantized(quantized) => quantized.dense(dtype),
            Weight::Rotated(weight, rotation) => {
                rotation.undo(&weight.dense(Dtype::Float16)?)?.as_dtype(dtype)
            }
        }
    }

    /// Rows taken in another order, quantised as before.
    ///
    /// # Errors
    /// MLX refuses the shapes.
    pub fn take_rows(&self, rows: &Array) -> Result<Self, Exception> {
        self.map(|array| array.take_axis(rows, 0))
    }

    /// The same with each of its arrays changed.
    fn map(&self, change: impl Fn(&Array) -> Result<Array, Exception>) -> Result<Self, Exception> {
        Ok(match self {
            Weight::Dense(weight) => Weight::Dense(change(weight)?),
            Weight::Quantized(quantized) => Weight::Quantized(quantized.map(change)?),
            Weight::Rotated(weight, rotation) => {
                Weight::Rotated(Box::new(weight.map(change)?), rotation.clone())
            }
        })
    }

    /// How it is quantised; `None` when it is dense.
    fn packing(&self) -> Option<Packing> {
        match self {
            Weight::Dense(_) => None,
            Weight::Quantized(quantized) => Some(quantized.packing),
            Weight::Rotated(weight, _) => weight.packing(),
        }
    }

    fn rotation(&self) -> Option<&Hadamard> {
        match self {
            Weight::Dense(_) | Weight::Quantized(_) => None,
            Weight::Rotated(_, rotation) => Some(rotation),
        }
    }

    /// Whether one product can serve both.
    fn is_like(&self, other: &Self) -> bool {
        self.packing() == other.packing() && self.rotation() == other.rotation()
    }

    /// Splits stacked matrices into `[count, out, in]`.
    ///
    /// # Errors
    /// They have different heights.
    pub fn split(&self, count: i32) -> Result<Self, Exception> {
        self.map(|array| array.reshape(&[count, array.dim(0) / count, array.dim(1)]))
    }

    /// Stacks matrices with the same input, rotation and quantisation below each other.
    ///
    /// # Errors
    /// MLX refuses the shapes.
    pub fn stack(parts: &[&Self]) -> Result<Self, Exception> {
        Self::concatenate(parts, 0)
    }

    fn concatenate(parts: &[&Self], axis: i32) -> Result<Self, Exception> {
        let mut fields: [Vec<&Array>; 3] = Default::default();
        for part in parts {
            for (field, array) in fields.iter_mut().zip(part.matrix_arrays()) {
                field.push(array);
            }
        }
        let [weight, scales, biases] = fields;
        let joined = match parts.first().and_then(|part| part.packing()) {
            None => Weight::Dense(concatenate(&weight, axis)?),
            Some(packing) => Weight::Quantized(Quantized {
                weight: concatenate(&weight, axis)?,
                scales: concatenate(&scales, axis)?,
                biases: if biases.is_empty() { None } else { Some(concatenate(&biases, axis)?) },
                packing,
            }),
        };
        Ok(match parts.first().and_then(|part| part.rotation()) {
            Some(rotation) => Weight::Rotated(Box::new(joined), rotation.clone()),
            None => joined,
        })
    }

    /// Output and input features of a single matrix.
    pub fn shape(&self) -> (i32, i32) {
        match self {
            Weight::Dense(weight) => (weight.dim(0), weight.dim(1)),
            Weight::Quantized(Quantized { scales, packing, .. }) => {
                (scales.dim(0), scales.dim(1) * packing.group_size as i32)
            }
            Weight::Rotated(weight, _) => weight.shape(),
        }
    }

    /// All arrays, to evaluate and count them.
    pub fn arrays(&self) -> Vec<&Array> {
        let signs = self.rotation().map(Hadamard::signs);
        self.matrix_arrays().into_iter().chain(signs).collect()
    }

    fn matrix_arrays(&self) -> Vec<&Array> {
        match self {
            Weight::Dense(weight) => vec![weight],
            Weight::Quantized(quantized) => quantized.arrays().collect(),
            Weight::Rotated(weight, _) => weight.matrix_arrays(),
        }
    }

    /// Applies a matrix for each head, `[heads, out, in]`, to `[N, heads, in]`, giving `[N, heads, out]`.
    pub(crate) fn apply_by_head(&self, x: &Array, backend: &Backend) -> Result<Array, Exception> {
        let y = self.product(
            &x.swap_axes(0, 1)?.contiguous()?,
            x.dim(0) as usize,
            backend,
            |x, weight| x.matmul(weight.swap_axes(-1, -2)?),
            products::quantized_matmul,
        )?;
        y.swap_axes(0, 1)
    }

    fn apply(&self, x: &Array, backend: &Backend) -> Result<Array, Exception> {
        if let Weight::Rotated(weight, rotation) = self {
            return weight.apply(&rotation.apply(x)?, backend);
        }
        if let Weight::Quantized(weight) = self
            && let Some(y) = product_kernel::apply(x, weight, backend)?
        {
            return Ok(y);
        }
        self.product(
            x,
            x.dim(0) as usize,
            backend,
            |x, weight| x.matmul(weight.t()),
            products::quantized_matmul,
        )
    }

    /// One of two products, computed in the type that the back end chooses, with a result in the type of `x`.
    fn product(
        &self,
        x: &Array,
        tokens: usize,
        backend: &Backend,
        of_dense: impl FnOnce(&Array, &Array) -> Result<Array, Exception>,
        of_quantized: impl FnOnce(&Array, &Quantized) -> Result<Array, Exception>,
    ) -> Result<Array, Exception> {
        let y = match self {
            Weight::Rotated(weight, rotation) => {
                return weight.product(&rotation.apply(x)?, tokens, backend, of_dense, of_quantized);
            }
            Weight::Dense(weight) => of_dense(&backend.widen(x)?, &backend.widen(weight)?)?,
            Weight::Quantized(quantized) => match backend.product_dtype(x, tokens) {
                dtype if dtype == x.dtype() && backend.emulation.is_none() => {
                    return of_quantized(x, quantized);
                }
                dtype => {
                    let weight = quantized.clone().with_scales_in(dtype)?;
                    let weight = weight.with_scales_in(backend.wide_dtype(dtype))?;
                    of_quantized(&backend.widen(&x.as_dtype(dtype)?)?, &weight)?.as_dtype(dtype)?
                }
            },
        };
        y.as_dtype(x.dtype())
    }
}

/// `y = x Wᵀ + b`.
#[derive(Debug, Clone)]
pub struct Linear {
    pub weight: Weight,
    /// Has the shape `[out]`.
    pub bias: Option<Array>,
    /// Experts have none.
    pub adapter: Option<LowRank>,
}

impl Linear {
    pub fn new(weight: Weight, bias: Option<Array>) -> Self {
        Self { weight, bias, adapter: None }
    }

    /// Applies the layer to `[N, in]`, giving `[N, out]`.
    ///
    /// # Errors
    /// MLX refuses the shapes.
    pub fn apply(&self, x: &Array, backend: &Backend) -> Result<Array, Exception> {
        let mut y = self.weight.apply(x, backend)?;
        if let Some(adapter) = &self.adapter {
            y = adapter.add_to(&y, x, backend)?;
        }
        match &self.bias {
            Some(bias) => y.add(bias),
            None => Ok(y),
        }
    }

    /// Applies one of many layers to each row of `[…, 1, in]`: `chosen` has their numbers, and `is_sorted` promises that
    /// they ascend.
    ///
    /// # Errors
    /// MLX refuses the shapes.
    pub fn apply_chosen(
        &self,
        x: &Array,
        chosen: &Array,
        is_sorted: bool,
        backend: &Backend,
    ) -> Result<Array, Exception> {
        let is_sorted = is_sorted && self.has_sorted_kernel(backend);
        let y = self.weight.product(
            x,
            chosen.size() / USUAL_ACTIVE_EXPERTS,
            backend,
            |x, weight| gather_mm(x, weight.swap_axes(-1, -2)?, None, chosen, is_sorted),
            |x, weight| products::gather_qmm(x, weight, chosen, is_sorted),
        )?;
        match &self.bias {
            Some(bias) => y.add(bias.take_axis(chosen, 0)?.expand_dims(-2)?),
            None => Ok(y),
        }
    }

    /// Whether MLX may be told that the rows of [`Linear::apply_chosen`] are sorted.
    pub(crate) fn has_sorted_kernel(&self, backend: &Backend) -> bool {
        match &self.weight {
            Weight::Dense(_) => true,
            Weight::Rotated(..) => false,
            Weight::Quantized(Quantized { scales, packing, .. }) => {
                scales.dim(-1) * packing.group_size as i32 % backend.sorted_width_step == 0
            }
        }
    }

    /// The layers of all experts, each followed by its layer of `other`; `None` if they are not alike.
    pub(crate) fn interleave(&self, other: &Self) -> Result<Option<Self>, Exception> {
        if !self.weight.is_like(&other.weight) || self.bias.is_some() != other.bias.is_some() {
            return Ok(None);
        }
        let biases = self.bias.as_ref().zip(other.bias.as_ref());
        let bias = biases.map(|(a, b)| concatenate(&[a, b], 1)).transpose()?;
        Ok(Some(Self::new(Weight::concatenate(&[&self.weight, &other.weight], 1)?, bias)))
    }

    /// A view of such layers as twice as many experts of half the height.
    pub(crate) fn halves(&self) -> Result<Self, Exception> {
        let halve = |array: &Array| {
            let mut shape = array.shape().to_vec();
            (shape[0], shape[1]) = (2 * shape[0], shape[1] / 2);
            array.reshape(&shape)
        };
        Ok(Self::new(self.weight.map(halve)?, self.bias.as_ref().map(halve).transpose()?))
    }

    /// Several layers with the same input and quantisation as one.
    fn stack(parts: &[Self], dtype: Dtype) -> Result<Self, Exception> {
        let weights: Vec<&Weight> = parts.iter().map(|part| &part.weight).collect();
        let bias = if parts.iter().any(|part| part.bias.is_some()) {
            let biases = parts
                .iter()
                .map(|part| match &part.bias {
                    Some(bias) => Ok(bias.clone()),
                    None => mlx_rs::ops::zeros_dtype(&[part.weight.shape().0], dtype),
                })
                .collect::<Result<Vec<Array>, Exception>>()?;
            Some(concatenate(&biases, 0)?)
        } else {
            None
        };
        let adapters: Vec<_> =
            parts.iter().map(|part| (part.adapter.as_ref(), part.weight.shape().0)).collect();
        Ok(Self { weight: Weight::stack(&weights)?, bias, adapter: LowRank::stack(&adapters)? })
    }

    /// All arrays, to evaluate them.
    pub fn arrays(&self) -> Vec<&Array> {
        let factors = self.adapter.iter().flat_map(|adapter| [&adapter.a, &adapter.b]);
        self.weight.arrays().into_iter().chain(&self.bias).chain(factors).collect()
    }
}

/// Layers with the same input: one product for all neighbours that are quantised and rotated alike. GGUF files of mixed types have
/// other bits for values than for queries and keys.
#[derive(Debug, Clone)]
pub struct Joined(Vec<Linear>);

impl Joined {
    /// Joins layers; their outputs follow each other in this order.
    ///
    /// # Errors
    /// MLX refuses the shapes.
    pub fn new(parts: Vec<Linear>, dtype: Dtype) -> Result<Self, Exception> {
        let alike = |a: &Linear, b: &Linear| a.weight.is_like(&b.weight);
        let runs = parts.chunk_by(alike);
        let joined = runs.map(|run| Linear::stack(run, dtype));
        joined.collect::<Result<_, _>>().map(Self)
    }

    /// Gate and up projections of a SwiGLU. They stay separate on CPUs, where element-wise operations on strided views are
    /// slow.
    ///
    /// # Errors
    /// MLX refuses the shapes.
    pub fn gate_and_up(gate: Linear, up: Linear, backend: &Backend) -> Result<Self, Exception> {
        if backend.is_gpu() { Self::new(vec![gate, up], backend.dtype) } else { Ok(Self(vec![gate, up])) }
    }

    /// The one layer that all parts have become, if they are quantised alike.
    #[cfg(test)]
    pub(crate) fn single(&self) -> Option<&Linear> {
        self.0.first().filter(|_| self.0.len() == 1)
    }

    /// Applies all layers to `[N, in]`, giving `[N, out of all]`.
    ///
    /// # Errors
    /// MLX refuses the shapes.
    pub fn apply(&self, x: &Array, backend: &Backend) -> Result<Array, Exception> {
        if let [one] = &self.0[..] {
            return one.apply(x, backend);
        }
        let outputs = self.0.iter().map(|part| part.apply(x, backend));
        concatenate(&outputs.collect::<Result<Vec<Array>, _>>()?, -1)
    }

    /// Applies two layers of the same width to `[N, in]`, giving `[N, out]` of each.
    ///
    /// # Errors
    /// MLX refuses the shapes.
    pub fn apply_pair(&self, x: &Array, backend: &Backend) -> Result<[Array; 2], Exception> {
        match &self.0[..] {
            [first, second] => Ok([first.apply(x, backend)?, second.apply(x, backend)?]),
            _ => {
                let both = self.apply(x, backend)?;
                ops::split(&both, 1, both.dim(1) / 2)
            }
        }
    }

    /// All arrays, to evaluate them.
    pub fn arrays(&self) -> Vec<&Array> {
        self.0.iter().flat_map(Linear::arrays).collect()
    }
}

/// Rows of a matrix by token id; also the head of models that tie the two.
#[derive(Debug, Clone)]
pub struct Embedding {
    /// Has the shape `[vocab, hidden]`.
    pub weight: Weight,
    /// Type of what `lookup` gives.
    pub dtype: Dtype,
}

impl Embedding {
    /// Embeds `[N]` ids, giving `[N, hidden]`.
    ///
    /// # Errors
    /// MLX refuses the shapes.
    pub fn lookup(&self, ids: &Array) -> Result<Array, Exception> {
        self.weight.take_rows(ids)?.dense(self.dtype)
    }

    /// Applies the matrix as a head: `[N, hidden]` to `[N, vocab]`.
    ///
    /// # Errors
    /// MLX refuses the shapes.
    pub fn as_head(&self, x: &Array, backend: &Backend) -> Result<Array, Exception> {
        self.weight.apply(x, backend)
    }
}

#[cfg(test)]
mod tests {
    use mlx_rs::ops::quantize;
    use pomona_store::quantization::Mode;

    use super::*;

    /// As in Q4_K_M files, where values have more bits than queries and keys.
    #[test]
    fn fused_layers_keep_mixed_bit_widths() -> Result<(), Exception> {
        let backend = Backend::detect();
        let x = Array::from_iter((0..64).map(|i| (i as f32 * 0.7).sin()), &[1, 64]);
        let mut parts = Vec::new();
        for (nth, bits) in [4, 4, 8].into_iter().enumerate() {
            let numbers = (0..32 * 64).map(|i| ((i * (nth + 3)) as f32 * 0.37).cos());
            let (weight, scales, biases) = quantize(Array::from_iter(numbers, &[32, 64]), 32, bits)?;
            let packing = Packing { mode: Mode::Affine, group_size: 32, bits: bits as u32 };
            let weight = Weight::Quantized(Quantized { weight, scales, biases: Some(biases), packing });
            parts.push(Linear::new(weight, None));
        }
        let apart = parts.iter().map(|part| part.apply(&x, &backend));
        let apart = concatenate(&apart.collect::<Result<Vec<Array>, _>>()?, -1)?;
        let joined = Joined::new(parts, Dtype::Float32)?;
        assert_eq!(joined.0.len(), 2, "queries and keys are one product");
        let joined = joined.apply(&x, &backend)?;
        if backend.is_on_gpu() {
            // A GPU may sum in another order for another shape.
            let difference = joined.subtract(apart)?.abs()?.max(None)?.item_exact::<f32>();
            assert!(difference < 1e-4, "{difference}");
        } else {
            assert_eq!(joined.as_slice::<f32>(), apart.as_slice::<f32>());
        }
        Ok(())
    }
}
