//! Parameters of layers, and what `config.json` says of them.

use serde::Deserialize;
use serde_json::Value;

use crate::layer_kind::{DeltaConfig, LayerKind, SlidingWindow};

/// What Gemma 4 has beyond Gemma 3.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Gemma4 {
    /// Width of a head in layers with global attention.
    pub global_head_dim: u32,
    /// Key heads in these layers.
    pub global_kv_heads: u32,
    /// Rotated dimensions of a head in these layers.
    pub global_rotary_dim: u32,
    /// Whether their keys before the norm serve as values as well.
    pub keys_are_values: bool,
    /// Number of last layers that read the keys and values of the last layer of their kind before them.
    pub sharing_layers: u32,
    /// Whether the MLPs of those are twice as wide.
    pub has_wide_mlps: bool,
    /// Width of per-layer embeddings; 0 for none.
    pub input_width: u32,
    /// Vocabulary of per-layer embeddings.
    pub input_vocab: u32,
}

/// Keys and values of one layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeysAndValues {
    /// Heads of keys, and as many of values.
    pub heads: u32,
    /// Width of one, which is that of queries too.
    pub dim: u32,
    /// The layer that computes them: this one, or one before it.
    pub layer: u32,
}

/// Activation function of the gate in an MLP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Activation {
    /// SiLU, as in Llama.
    Silu,
    /// GELU by its approximation with tanh, as in Gemma.
    Gelu,
    /// SiLU with limits, as in gpt-oss.
    Clamped,
    /// The square of ReLU, in MLPs without a gate, as in Nemotron.
    Relu2,
}

/// `config.json` as it is written.
#[derive(Deserialize)]
pub(crate) struct Raw {
    pub(crate) hidden_size: u32,
    /// Models of experts alone may leave it out.
    pub(crate) intermediate_size: Option<u32>,
    pub(crate) num_hidden_layers: u32,
    pub(crate) num_attention_heads: u32,
    pub(crate) num_key_value_heads: Option<u32>,
    pub(crate) head_dim: Option<u32>,
    pub(crate) vocab_size: u32,
    pub(crate) max_position_embeddings: Option<u32>,
    pub(crate) rms_norm_eps: Option<f32>,
    pub(crate) norm_eps: Option<f32>,
    pub(crate) rope_theta: Option<f32>,
    #[serde(default)]
    pub(crate) rope_traditional: bool,
    pub(crate) rope_scaling: Option<Value>,
    pub(crate) rope_parameters: Option<Value>,
    pub(crate) tie_word_embeddings: Option<bool>,
    pub(crate) quantization: Option<Value>,
    pub(crate) quantization_config: Option<Value>,
    pub(crate) sliding_window: Option<u32>,
    pub(crate) use_sliding_window: Option<bool>,
    pub(crate) sliding_window_pattern: Option<u32>,
    pub(crate) layer_types: Option<Vec<String>>,
    pub(crate) rope_local_base_freq: Option<f32>,
    pub(crate) query_pre_attn_scalar: Option<f32>,
    pub(crate) hidden_act: Option<String>,
    pub(crate) hidden_activation: Option<String>,
    pub(crate) num_experts: Option<u32>,
    pub(crate) num_local_experts: Option<u32>,
    pub(crate) num_experts_per_tok: Option<u32>,
    pub(crate) top_k_experts: Option<u32>,
    pub(crate) moe_intermediate_size: Option<u32>,
    pub(crate) norm_topk_prob: Option<bool>,
    pub(crate) decoder_sparse_step: Option<u32>,
    pub(crate) mlp_only_layers: Option<Vec<u32>>,
    pub(crate) shared_expert_intermediate_size: Option<u32>,
    pub(crate) n_routed_experts: Option<u32>,
    pub(crate) n_shared_experts: Option<u32>,
    pub(crate) n_group: Option<u32>,
    pub(crate) topk_group: Option<u32>,
    pub(crate) routed_scaling_factor: Option<f32>,
    pub(crate) first_k_dense_replace: Option<u32>,
    pub(crate) num_nextn_predict_layers: Option<u32>,
    pub(crate) use_qk_norm: Option<bool>,
    pub(crate) rotary_dim: Option<u32>,
    #[serde(rename = "conv_L_cache")]
    pub(crate) conv_l_cache: Option<u32>,
    pub(crate) block_ff_dim: Option<u32>,
    pub(crate) block_multiple_of: Option<u32>,
    pub(crate) block_ffn_dim_multiplier: Option<f32>,
    pub(crate) block_auto_adjust_ff_dim: Option<bool>,
    pub(crate) full_attn_idxs: Option<Vec<u32>>,
    pub(crate) partial_rotary_factor: Option<f32>,
    pub(crate) full_attention_interval: Option<u32>,
    pub(crate) global_head_dim: Option<u32>,
    pub(crate) num_global_key_value_heads: Option<u32>,
    pub(crate) attention_k_eq_v: Option<bool>,
    pub(crate) num_kv_shared_layers: Option<u32>,
    pub(crate) use_double_wide_mlp: Option<bool>,
    pub(crate) hidden_size_per_layer_input: Option<u32>,
    pub(crate) vocab_size_per_layer_input: Option<u32>,
    pub(crate) final_logit_softcapping: Option<f32>,
    pub(crate) enable_moe_block: Option<bool>,
    pub(crate) linear_num_key_heads: Option<u32>,
    pub(crate) linear_num_value_heads: Option<u32>,
    pub(crate) linear_key_head_dim: Option<u32>,
    pub(crate) linear_value_head_dim: Option<u32>,
    pub(crate) linear_conv_kernel_dim: Option<u32>,
    pub(crate) eos_token_id: Option<Value>,
}

/// Tokens that one step may add to those that a window sees.
const MAX_STEP_TOKENS: u32 = 1024;

/// The layers of a family with sliding windows. `rope_theta` is the base of their rotary frequencies, if it is given by
/// layer type.
pub(crate) fn with_windows(raw: &Raw, rope_theta: Option<f32>) -> Result<Vec<LayerKind>, String> {
    let tokens = number("sliding_window", raw.sliding_window, 1 << 24)?;
    let window = SlidingWindow {
        tokens,
        room: tokens.next_multiple_of(256) + MAX_STEP_TOKENS,
        rope_theta: rope_theta.or(raw.rope_local_base_freq),
    };
    let selected = of_layers(raw, "sliding_attention", raw.sliding_window_pattern.unwrap_or(2))?;
    Ok(among_full_attention(LayerKind::WindowAttention(window), &selected))
}

pub(crate) fn with_full_attention(raw: &Raw) -> Vec<LayerKind> {
    vec![LayerKind::FullAttention; raw.num_hidden_layers.min(1024) as usize]
}

/// Gives `kind` to the selected layers, and full attention to the others.
fn among_full_attention(kind: LayerKind, selected: &[bool]) -> Vec<LayerKind> {
    selected.iter().map(|is_selected| if *is_selected { kind } else { LayerKind::FullAttention }).collect()
}

/// Which layers are of this kind, by `layer_types` or by the pattern of the family: every `every`-th layer has full
/// attention.
pub(crate) fn of_layers(raw: &Raw, kind: &str, every: u32) -> Result<Vec<bool>, String> {
    let count = raw.num_hidden_layers.min(1024);
    let Some(types) = &raw.layer_types else {
        return Ok((1..=count).map(|nth| !nth.is_multiple_of(every.max(1))).collect());
    };
    if types.len() != raw.num_hidden_layers as usize {
        return Err(format!(
            "layer_types names {} layers of {count}: it needs one entry for each of num_hidden_layers",
            types.len()
        ));
    }
    let is_its = |other: &String| match other.as_str() {
        "full_attention" => Ok(false),
        other if other == kind => Ok(true),
        other => Err(format!("layer_types has `{other}`: this family has `full_attention` and `{kind}`")),
    };
    types.iter().map(is_its).collect()
}

/// The layers of a family with gated delta networks.
pub(crate) fn with_delta(raw: &Raw) -> Result<Vec<LayerKind>, String> {
    let key_heads = number("linear_num_key_heads", raw.linear_num_key_heads, 1024)?;
    let value_heads = number("linear_num_value_heads", raw.linear_num_value_heads, 1024)?;
    if !value_heads.is_multiple_of(key_heads) {
        return Err("linear_num_value_heads is not a multiple of linear_num_key_heads".into());
    }
    let selected = of_layers(raw, "linear_attention", raw.full_attention_interval.unwrap_or(4))?;
    let delta = DeltaConfig {
        key_heads,
        value_heads,
        key_dim: number("linear_key_head_dim", raw.linear_key_head_dim, 1024)?,
        value_dim: number("linear_value_head_dim", raw.linear_value_head_dim, 1024)?,
        kernel: number("linear_conv_kernel_dim", raw.linear_conv_kernel_dim, 64)?,
        has_sigmoid_gate: false,
    };
    Ok(among_full_attention(LayerKind::Delta(delta), &selected))
}

/// The layers of a family with convolutions (LFM2).
pub(crate) fn with_convolutions(raw: &Raw) -> Result<Vec<LayerKind>, String> {
    let selected: Vec<bool> = match &raw.full_attn_idxs {
        Some(attending) => {
            (0..raw.num_hidden_layers.min(1024)).map(|layer| !attending.contains(&layer)).collect()
        }
        None => of_layers(raw, "conv", 1)?,
    };
    let kernel = number("conv_L_cache", raw.conv_l_cache, 64)?;
    Ok(among_full_attention(LayerKind::Conv { kernel }, &selected))
}

/// The tokens that a convolution sees. With one it would have no state.
pub(crate) fn kernel(name: &str, value: Option<u32>) -> Result<u32, String> {
    match number(name, value, 64)? {
        1 => Err(format!("{name} is 1, expected 2 to 64")),
        tokens => Ok(tokens),
    }
}

pub(crate) fn number(name: &str, value: Option<u32>, max: u32) -> Result<u32, String> {
    let value = value.ok_or_else(|| format!("{name} is missing"))?;
    if (1..=max).contains(&value) {
        Ok(value)
    } else {
        Err(format!("{name} is {value}, expected 1 to {max}"))
    }
}
