//! Time and temporary memory of a model's prefill on a back end, from the model's shape.

use pomona_common::machine::selftest::FastPath;
use pomona_sched::PrefillCost;
use pomona_store::{DecoderConfig, LayerKind};

use super::{Backend, MAX_FUSED_HEAD, head_widths, latent, widest_head};

/// Slices that a layer may take on an idle GPU. With one, a Mac's chunks have 128 to 256 tokens, at which models with
/// experts prefill a sixth slower or more.
const GPU_IDLE_SLICES: u32 = 4;
/// The same with forced attention, whose kernel on M5 wants 1,024 queries: at 100,000 tokens of context a base M5 needs
/// about five slices for them.
const FORCED_IDLE_SLICES: u32 = 8;
/// MLX multiplies whole tiles of 16 rows for each expert. With 256 experts, a chunk of 128 tokens fills about a quarter
/// of its tiles.
const EXPERT_CHUNK_TOKENS: u32 = 1024;

/// Rows of a tile in Metal's products with quantised weights (`qmm` in `backend/metal/quantized.cpp`).
const QUANTIZED_TILE_ROWS: u32 = 32;

impl Backend {
    /// The costs from which the scheduler sizes the chunks of a model's prompts.
    pub fn prefill_cost(&self, config: &DecoderConfig) -> PrefillCost {
        let memory = PrefillCost { overlaps_slices: self.pipelines, ..self.prefill_memory(config) };
        if !self.is_gpu() {
            return memory;
        }
        let forces_attention = self.fuses_all_heads(config) && widest_head(config) > MAX_FUSED_HEAD;
        PrefillCost {
            context_unit: context_unit(config),
            idle_slices: if forces_attention { FORCED_IDLE_SLICES } else { GPU_IDLE_SLICES },
            expert_chunk: if config.experts.is_some() { EXPERT_CHUNK_TOKENS } else { 0 },
            // Padded prompts would undo it.
            tile_rows: if self.prompt_padding == 1 { QUANTIZED_TILE_ROWS } else { 1 },
            ..memory
        }
    }

    fn prefill_memory(&self, config: &DecoderConfig) -> PrefillCost {
        let heads = u64::from(config.num_attention_heads);
        let recurrent_bytes = config.layer_kinds.iter().copied().map(mixer_token_bytes).max().unwrap_or(0);
        let activation_bytes = token_activations(config) * self.kv_number_bytes();
        let score_bytes = if self.fuses_all_heads(config) { 0 } else { self.pair_bytes(heads) };
        let cost = PrefillCost {
            context_bytes: self.dequantized_context_bytes(config) + index_context_bytes(config),
            token_bytes: activation_bytes + recurrent_bytes + rotation_bytes(config),
            recurrent_bytes,
            pair_bytes: score_bytes + index_pair_bytes(config),
            ..PrefillCost::default()
        };
        match config.layer_kinds.iter().find_map(|kind| kind.latent()) {
            Some(latent) => latent::prefill_cost(cost, &latent, heads, self),
            None => cost,
        }
    }

    /// Whether every layer attends without a whole matrix of scores.
    pub(crate) fn fuses_all_heads(&self, config: &DecoderConfig) -> bool {
        self.uses(FastPath::FusedAttention)
            && head_widths(config).all(|dim| dim <= MAX_FUSED_HEAD || self.forces_attention(dim))
    }

    /// Bytes for each token of context that the widest layer takes to unpack its KV from 8 bits.
    fn dequantized_context_bytes(&self, config: &DecoderConfig) -> u64 {
        if !self.quantizes_kv {
            return 0;
        }
        let kept = full_layers(config).map(|layer| config.keys_and_values(layer));
        kept.map(|kept| u64::from(kept.heads) * self.dequantized_bytes(kept.dim)).max().unwrap_or(0)
    }
}

/// Temporary bytes of an indexer for each pair of query and key: the mask and its steps, and for each block the scores
/// of all heads twice and the arrays of their sort.
pub(super) fn index_pair_bytes(config: &DecoderConfig) -> u64 {
    config.indexer.map_or(0, |indexer| 4 + u64::from((8 * indexer.heads + 32).div_ceil(indexer.block_tokens)))
}

/// Temporary bytes of an indexer for each token of context: the keys of blocks in f32.
fn index_context_bytes(config: &DecoderConfig) -> u64 {
    config.indexer.map_or(0, |indexer| u64::from(4 * indexer.dim / indexer.block_tokens))
}

/// The layers that attend to all tokens.
fn full_layers(config: &DecoderConfig) -> impl Iterator<Item = u32> {
    (0..config.num_hidden_layers).filter(|layer| config.layer_kind(*layer).sees_all_tokens())
}

/// Tokens of context at which a token's attention costs as much as its products with weights.
fn context_unit(config: &DecoderConfig) -> u32 {
    let latent = config.layer_kinds.iter().find_map(|kind| kind.latent());
    let dim = u64::from(latent.map_or(config.head_dim, |latent| latent.stored_dim()));
    let heads = u64::from(config.num_attention_heads);
    let hidden = u64::from(config.hidden_size);
    let full_layers = full_layers(config).count().max(1) as u64;
    // A layer has about 12 × hidden² active weights.
    let unit = 6 * hidden * hidden * u64::from(config.num_hidden_layers) / (heads * dim * full_layers);
    unit.try_into().unwrap_or(u32::MAX)
}

/// Temporary numbers for each token in a layer's projections, its MLP and its active experts.
fn token_activations(config: &DecoderConfig) -> u64 {
    let hidden = u64::from(config.hidden_size);
    let dense = 4 * u64::from(config.intermediate_size) + 16 * hidden;
    let routed = match &config.experts {
        Some(experts) => u64::from(experts.active) * (2 * hidden + 3 * u64::from(experts.width)),
        None => 0,
    };
    // The streams, their norm, gates and result, and as much again beside a table.
    let streams = config.streams.map_or(0, |_| 10 * u64::from(config.residual_width()));
    dense + routed + streams
}

/// Temporary bytes for each token of rotating the widest input: its copies in f32 and the result.
fn rotation_bytes(config: &DecoderConfig) -> u64 {
    if config.hadamard_blocks.is_empty() {
        return 0;
    }
    12 * u64::from(config.intermediate_size.max(config.hidden_size))
}

/// Temporary bytes for each token of a prefill, beyond those that attention takes.
fn mixer_token_bytes(kind: LayerKind) -> u64 {
    match kind {
        LayerKind::Delta(delta) => 32 * u64::from(delta.channels()),
        LayerKind::ChannelDelta(delta) => 48 * u64::from(delta.channels()),
        LayerKind::Mamba(mamba) => 48 * u64::from(mamba.channels()) + scan_token_bytes(mamba.state_shape()),
        LayerKind::Lightning(lightning) => {
            96 * u64::from(lightning.width()) + scan_token_bytes(lightning.state_shape())
        }
        LayerKind::FullAttention
        | LayerKind::WindowAttention(_)
        | LayerKind::Latent(_)
        | LayerKind::Conv { .. }
        | LayerKind::MlpOnly => 0,
    }
}

/// A token's share of four states and four squares of decays, in f32, for each chunk of 64 tokens.
fn scan_token_bytes(state_shape: [u32; 3]) -> u64 {
    let [heads, key_dim, value_dim] = state_shape.map(u64::from);
    heads * (key_dim * value_dim + 64 * 64) / 4
}
