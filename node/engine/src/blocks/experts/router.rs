//! Chooses each token's experts, and their shares of its output.

use mlx_rs::error::Exception;
use mlx_rs::fast::rms_norm;
use mlx_rs::ops::{argpartition_axis, select, sigmoid, softmax_axis, sort_axis, tanh};
use mlx_rs::{Array, Dtype};
use pomona_store::config::Routing;

use crate::blocks::activation::softplus;
use crate::blocks::linear::Linear;
use crate::runtime::backend::Backend;
use crate::runtime::ops;

#[derive(Debug, Clone)]
pub struct Router {
    /// Scores the experts for a token.
    pub scores: Linear,
    /// Norm of the input, and factors of the experts' shares.
    pub scales: Option<RouterScales>,
    /// Bound of the scores.
    pub softcap: Option<f32>,
    pub routing: Routing,
    /// Added to the shares for the choice only, `[experts]`.
    pub choice_bias: Option<Array>,
    /// Whether experts outside the best groups are never chosen. Otherwise they compete with 0.
    pub excludes_other_groups: bool,
    /// Number of experts that each token is routed to.
    pub active: i32,
    /// Whether the shares of those add up to one.
    pub is_normalised: bool,
}

/// Further parameters of Gemma 4's routers.
#[derive(Debug, Clone)]
pub struct RouterScales {
    /// Weight of the norm.
    pub norm: Array,
    pub eps: f32,
    pub of_experts: Array,
}

impl Router {
    /// The experts of each token of `[N, hidden]` and their shares, both `[N, active]`.
    pub(super) fn route(&self, x: &Array, backend: &Backend) -> Result<(Array, Array), Exception> {
        let scores = self.scores_of(x, backend)?;
        let (shares, scale) = match self.routing {
            Routing::Softmax => (softmax_axis(&scores, -1, true)?, 1.0),
            Routing::Sigmoid { scale, .. } => (sigmoid(scores.as_dtype(Dtype::Float32)?)?, scale),
            Routing::SqrtSoftplus { scale } => {
                (softplus(&scores.as_dtype(Dtype::Float32)?, backend)?.sqrt()?, scale)
            }
        };
        // A softmax in 16 bits rounds different scores to equal shares.
        let chosen = self.choose(if self.routing == Routing::Softmax { &scores } else { &shares })?;
        let mut shares = shares.take_along_axis(&chosen, -1)?;
        if self.is_normalised {
            shares = shares.divide(shares.sum_axis(-1, true)?)?;
        }
        if scale != 1.0 {
            shares = shares.multiply(Array::from_f32(scale))?;
        }
        if let Some(scales) = &self.scales {
            shares = shares.multiply(scales.of_experts.take_axis(&chosen, 0)?)?;
        }
        Ok((chosen, shares))
    }

    fn scores_of(&self, x: &Array, backend: &Backend) -> Result<Array, Exception> {
        let x = match &self.scales {
            Some(scales) => &rms_norm(x, Some(&scales.norm), scales.eps)?,
            None => x,
        };
        let scores = self.scores.apply(x, backend)?;
        match self.softcap.map(Array::from_f32) {
            Some(bound) => tanh(scores.as_dtype(Dtype::Float32)?.divide(&bound)?)?.multiply(&bound),
            None => Ok(scores),
        }
    }

    fn choose(&self, shares: &Array) -> Result<Array, Exception> {
        let mut ranks = match &self.choice_bias {
            Some(bias) if self.routing != Routing::Softmax => shares.add(bias)?,
            _ => shares.clone(),
        };
        if let Routing::Sigmoid { groups, active_groups, .. } = self.routing
            && active_groups < groups
        {
            ranks = self.of_best_groups(&ranks, groups as i32, active_groups as i32)?;
        }
        let (tokens, count) = (shares.dim(0), shares.dim(1));
        let first = count - self.active;
        ops::slice(&argpartition_axis(&ranks, first, -1)?, &[0, first], &[tokens, count])
    }

    /// Keeps the ranks of experts in the best groups: a group is as good as its two best experts.
    fn of_best_groups(&self, ranks: &Array, groups: i32, active: i32) -> Result<Array, Exception> {
        let (tokens, count) = (ranks.dim(0), ranks.dim(1));
        let size = count / groups;
        let by_group = ranks.reshape(&[tokens, groups, size])?;
        let best =
            ops::slice(&sort_axis(&by_group, -1)?, &[0, 0, (size - 2).max(0)], &[tokens, groups, size])?;
        let best = best.sum_axis(-1, false)?;
        let least =
            ops::slice(&sort_axis(&best, -1)?, &[0, groups - active], &[tokens, groups - active + 1])?;
        let of_others = if self.excludes_other_groups { f32::MIN } else { 0.0 };
        let is_active = best.ge(least)?.expand_dims(-1)?;
        select(is_active, by_group, Array::from_f32(of_others))?.reshape(&[tokens, count])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::blocks::linear::Weight;

    #[test]
    fn scores_whose_shares_round_alike_still_choose_the_best_experts() -> Result<(), Exception> {
        let scores = Array::from_slice(&[4e-4_f32, 3e-4, 1e-4, 2e-4], &[4, 1]).as_dtype(Dtype::Bfloat16)?;
        let router = Router {
            scores: Linear::new(Weight::Dense(scores), None),
            scales: None,
            softcap: None,
            routing: Routing::Softmax,
            choice_bias: None,
            excludes_other_groups: false,
            active: 2,
            is_normalised: true,
        };
        let x = Array::from_slice(&[1.0_f32], &[1, 1]).as_dtype(Dtype::Bfloat16)?;

        let (chosen, _) = router.route(&x, &Backend { dtype: Dtype::Bfloat16, ..Backend::detect() })?;
        let chosen = sort_axis(&chosen, -1)?;
        chosen.eval()?;
        assert_eq!(chosen.as_slice::<u32>(), [0, 1]);
        Ok(())
    }

    /// The bias makes one expert of the best group rank below 0, as in Ling.
    #[test]
    fn experts_of_other_groups_compete_with_zero_unless_excluded() -> Result<(), Exception> {
        for excludes_other_groups in [true, false] {
            let router = Router {
                scores: Linear {
                    weight: Weight::Dense(Array::from_slice(&[0.0_f32; 4], &[4, 1])),
                    bias: None,
                    adapter: None,
                },
                scales: None,
                softcap: None,
                routing: Routing::Sigmoid { groups: 2, active_groups: 1, scale: 1.0 },
                choice_bias: Some(Array::from_slice(&[-0.4_f32, -0.4, 1.0, -0.7], &[4])),
                excludes_other_groups,
                active: 2,
                is_normalised: true,
            };
            let chosen = router.choose(&Array::from_slice(&[0.5_f32; 4], &[1, 4]))?;
            let chosen = sort_axis(&chosen, -1)?;
            chosen.eval()?;
            let chosen = chosen.as_slice::<u32>();
            assert_eq!(chosen == [2, 3], excludes_other_groups, "{chosen:?}");
            assert!(chosen.contains(&2), "{chosen:?}");
        }
        Ok(())
    }
}
