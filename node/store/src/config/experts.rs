//! Mixtures of experts, and what `config.json` says of them.

use super::fields::Fields;
use crate::layers::number;

/// Mixture of experts: each token goes through some of many small MLPs.
#[derive(Debug, Clone, PartialEq)]
pub struct ExpertsConfig {
    pub count: u32,
    /// Number of experts that each token is routed to.
    pub active: u32,
    /// Intermediate size of one expert.
    pub width: u32,
    /// Whether the shares of a token's experts add up to one.
    pub is_normalised: bool,
    /// Every how many layers there are experts.
    pub every: u32,
    /// Layers that have a dense MLP all the same.
    pub dense_layers: Vec<u32>,
    /// Whether their products have biases.
    pub have_biases: bool,
    /// Width inside the expert that every token goes through, if there is one.
    pub shared_width: Option<u32>,
    /// Width of the routed experts' inputs and outputs, if they are projected from and to the hidden size.
    pub latent_width: Option<u32>,
    /// How a token's experts are chosen.
    pub routing: Routing,
    /// Bound of the router's scores.
    pub router_softcap: Option<f32>,
    /// Whether experts outside a token's best groups are never chosen. Otherwise they compete with a score of 0.
    pub excludes_other_groups: bool,
}

/// How a token's experts are chosen.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Routing {
    /// By the softmax of their scores.
    Softmax,
    /// By the sigmoid of each score, with a bias for the choice only (DeepSeek-V3, 2024).
    Sigmoid {
        /// Number of groups of experts.
        groups: u32,
        /// Groups that a token may choose from.
        active_groups: u32,
        /// Factor of the shares.
        scale: f32,
    },
    /// As [`Routing::Sigmoid`] without groups, by the square root of each score's softplus.
    SqrtSoftplus {
        /// Factor of the shares.
        scale: f32,
    },
}

impl Fields<'_> {
    /// Experts of `moe_intermediate_size`, chosen by softmax, without a shared one.
    pub(super) fn experts(&self) -> Result<ExpertsConfig, String> {
        self.experts_of_width("moe_intermediate_size", self.raw.moe_intermediate_size)
    }

    /// As [`Self::experts`], with the width that the key `name` has.
    pub(super) fn experts_of_width(&self, name: &str, width: Option<u32>) -> Result<ExpertsConfig, String> {
        let raw = self.raw;
        let count = self.expert_count()?;
        let active = raw.num_experts_per_tok.or(raw.top_k_experts);
        let active = number("num_experts_per_tok", active, count)?;
        let width = number(name, width, 1 << 20)?;
        self.expert_groups()?;
        let mut dense_layers = raw.mlp_only_layers.clone().unwrap_or_default();
        dense_layers.extend(0..raw.first_k_dense_replace.unwrap_or(0).min(1024));
        Ok(ExpertsConfig {
            count,
            active,
            have_biases: false,
            width,
            is_normalised: raw.norm_topk_prob.unwrap_or(true),
            every: number("decoder_sparse_step", raw.decoder_sparse_step.or(Some(1)), 1024)?,
            dense_layers,
            shared_width: None,
            latent_width: None,
            routing: Routing::Softmax,
            router_softcap: None,
            excludes_other_groups: false,
        })
    }

    /// Routing by `n_group`, `topk_group` and `routed_scaling_factor`.
    pub(super) fn sigmoid_routing(&self) -> Result<Routing, String> {
        let groups = self.expert_groups()?;
        Ok(Routing::Sigmoid {
            groups,
            active_groups: number("topk_group", self.raw.topk_group.or(Some(groups)), groups)?,
            scale: self.raw.routed_scaling_factor.unwrap_or(1.0),
        })
    }

    fn expert_count(&self) -> Result<u32, String> {
        let raw = self.raw;
        let count = raw.num_experts.or(raw.num_local_experts).or(raw.n_routed_experts);
        number("num_experts", count, 4096)
    }

    fn expert_groups(&self) -> Result<u32, String> {
        let count = self.expert_count()?;
        let groups = number("n_group", self.raw.n_group.or(Some(1)), count)?;
        if count.is_multiple_of(groups) {
            Ok(groups)
        } else {
            Err("num_experts is not a multiple of n_group".into())
        }
    }
}
