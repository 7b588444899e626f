//! Mixtures of experts: each token goes through some of many small MLPs (Shazeer et al., 2017).

mod router;

use mlx_rs::Array;
use mlx_rs::error::Exception;
use mlx_rs::ops::{argsort, concatenate, sigmoid};
use pomona_common::machine::selftest::FastPath;
use pomona_store::config::Activation;

use crate::blocks::activation::{gated, relu2};
use crate::blocks::linear::{Joined, Linear};
use crate::runtime::backend::Backend;
use crate::runtime::ops;
pub use router::{Router, RouterScales};

/// Fewer choices of experts are not sorted: hardly any expert repeats, and sorting takes six operations.
const MIN_SORTED_CHOICES: i32 = 128;

/// The experts of one layer. Their matrices lie behind each other, `[experts, out, in]`.
#[derive(Debug, Clone)]
pub struct Experts {
    pub router: Router,
    pub gate_up: GateUp,
    pub down: Linear,
    /// Projections into and out of a narrower space in which the routed experts work (Nemotron).
    pub latent: Option<[Linear; 2]>,
    /// What is applied to the first product.
    pub activation: Activation,
    /// Expert that every token goes through.
    pub shared: Option<SharedExpert>,
}

/// The first two products of all experts: the gate is activated, and weighs the other.
#[derive(Debug, Clone)]
pub enum GateUp {
    Apart([Linear; 2]),
    /// Each expert's gate rows and then its up rows. Either way of computing reads this one copy.
    Joined(Linear),
    /// No gate: ReLU² is applied to the up projection.
    Ungated(Linear),
}

impl GateUp {
    /// Joins them where the back end can use that.
    ///
    /// # Errors
    /// MLX refuses the shapes.
    pub fn new(gate: Linear, up: Linear, backend: &Backend) -> Result<Self, Exception> {
        let joined = if backend.offers(FastPath::JoinedExperts) { gate.interleave(&up)? } else { None };
        Ok(joined.map_or(Self::Apart([gate, up]), Self::Joined))
    }

    /// As [`Linear::apply_chosen`], followed by the activation.
    fn apply(
        &self,
        x: &Array,
        chosen: &Array,
        is_sorted: bool,
        activation: Activation,
        backend: &Backend,
    ) -> Result<Array, Exception> {
        let product = |layer: &Linear, chosen: &Array| layer.apply_chosen(x, chosen, is_sorted, backend);
        let [gate, up] = match self {
            Self::Ungated(up) => return relu2(&product(up, chosen)?, backend),
            Self::Apart([gate, up]) => [product(gate, chosen)?, product(up, chosen)?],
            Self::Joined(both) if backend.uses(FastPath::JoinedExperts) => {
                let both = product(both, chosen)?;
                ops::split(&both, both.ndim() - 1, both.dim(-1) / 2)?
            }
            Self::Joined(both) => {
                let (halves, gates) = (both.halves()?, chosen.add(chosen)?);
                let ups = gates.add(Array::from_slice(&[1_u32], &[1]))?;
                [product(&halves, &gates)?, product(&halves, &ups)?]
            }
        };
        gated(&gate, &up, activation, backend)
    }

    fn layers(&self) -> &[Linear] {
        match self {
            Self::Apart(layers) => layers,
            Self::Joined(layer) | Self::Ungated(layer) => std::slice::from_ref(layer),
        }
    }
}

/// An expert for all tokens.
#[derive(Debug, Clone)]
pub struct SharedExpert {
    /// The up projection alone with [`Activation::Relu2`].
    pub gate_up: Joined,
    pub down: Linear,
    /// Weighs its output for each token, if not always 1.
    pub share: Option<Linear>,
}

impl SharedExpert {
    fn apply(&self, x: &Array, activation: Activation, backend: &Backend) -> Result<Array, Exception> {
        let inner = if activation == Activation::Relu2 {
            relu2(&self.gate_up.apply(x, backend)?, backend)?
        } else {
            let [gate, up] = self.gate_up.apply_pair(x, backend)?;
            gated(&gate, &up, activation, backend)?
        };
        let y = self.down.apply(&inner, backend)?;
        match &self.share {
            Some(share) => y.multiply(sigmoid(share.apply(x, backend)?)?),
            None => Ok(y),
        }
    }
}

impl Experts {
    /// Applies to `[N, hidden]`, whatever sequences the tokens are of; `router_input` goes to the router.
    ///
    /// # Errors
    /// MLX refuses the shapes.
    pub fn apply(&self, x: &Array, router_input: &Array, backend: &Backend) -> Result<Array, Exception> {
        let shared = self.shared.as_ref();
        let shared = shared.map(|shared| shared.apply(x, self.activation, backend));
        let (chosen, shares) = self.router.route(router_input, backend)?;
        let narrowed = match &self.latent {
            Some([narrow, _]) => &narrow.apply(x, backend)?,
            None => x,
        };
        let y = self.outputs(narrowed, &chosen, backend)?;
        let mut y = y.multiply(shares.expand_dims(-1)?)?.sum_axis(1, false)?;
        if let Some([_, widen]) = &self.latent {
            y = widen.apply(&y.as_dtype(x.dtype())?, backend)?;
        }
        if let Some(shared) = shared.transpose()? {
            y = y.add(shared)?;
        }
        y.as_dtype(x.dtype())
    }

    /// What each token's `chosen` experts give, `[tokens, active, hidden]`.
    fn outputs(&self, x: &Array, chosen: &Array, backend: &Backend) -> Result<Array, Exception> {
        let (tokens, hidden) = (x.dim(0), x.dim(1));
        let choices = tokens * self.router.active;
        if tokens > 1 && choices > backend.max_sorted_choices {
            let part = |from: i32, to: i32| {
                let chosen = ops::slice(chosen, &[from, 0], &[to, self.router.active])?;
                self.outputs(&ops::slice(x, &[from, 0], &[to, hidden])?, &chosen, backend)
            };
            return concatenate(&[part(0, tokens / 2)?, part(tokens / 2, tokens)?], 0);
        }
        let mlp = |x: &Array, experts: &Array, is_sorted: bool| {
            let inner = self.gate_up.apply(x, experts, is_sorted, self.activation, backend)?;
            self.down.apply_chosen(&inner, experts, is_sorted, backend)
        };
        let y = if choices < MIN_SORTED_CHOICES || !backend.uses(FastPath::SortedExperts) {
            mlp(&x.reshape(&[tokens, 1, 1, hidden])?, chosen, false)?
        } else {
            // Tokens of one expert follow each other, so that its weights are read once.
            let chosen = chosen.reshape(&[choices])?;
            let order = argsort(&chosen)?;
            let token = order.floor_divide(Array::from_slice(&[self.router.active as u32], &[1]))?;
            // `expand_dims` would give the rows a stride of 1, which CUDA's sorted product trusts.
            let x = x.take_axis(&token, 0)?.reshape(&[choices, 1, hidden])?;
            mlp(&x, &chosen.take_axis(&order, 0)?, true)?.take_axis(argsort(&order)?, 0)?
        };
        y.reshape(&[tokens, self.router.active, hidden])
    }

    /// All arrays, to evaluate them.
    pub fn arrays(&self) -> Vec<&Array> {
        let layers = [&self.router.scores, &self.down]
            .into_iter()
            .chain(self.gate_up.layers())
            .chain(self.latent.iter().flatten());
        let shared = self.shared.iter().flat_map(|shared| {
            let share = shared.share.iter().flat_map(Linear::arrays);
            let parts = [shared.gate_up.arrays(), shared.down.arrays()];
            parts.into_iter().flatten().chain(share)
        });
        layers.flat_map(Linear::arrays).chain(shared).chain(&self.router.choice_bias).collect()
    }
}
