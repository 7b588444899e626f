//! The depths of drafts that a back end allows for a model, and their memory.

use pomona_sched::{DraftCost, DraftDepth};
use pomona_store::{DecoderConfig, LayerKind};

use super::prefill::index_pair_bytes;
use super::{Backend, METAL_DECODE_TOKENS};

/// Most queries for one key head in Metal's decode attention, and in its kernel that splits the keys.
const METAL_DECODE_QUERIES: u32 = 32;
const METAL_SPLIT_QUERIES: u32 = 128;
/// Widths of the heads that the latter takes.
const METAL_SPLIT_WIDTHS: [u32; 7] = [64, 72, 80, 96, 128, 192, 256];
/// Bytes for each logit of a draw on a GPU with `top_p` alone: the sort's buffers, weights, and noise in 64 bits.
const DEVICE_DRAW_BYTES: u64 = 64;
/// The same on a CPU: the product, and its copy in f32.
const HOST_DRAW_BYTES: u64 = 8;

impl Backend {
    /// How the depth of a model's drafts is chosen.
    pub(crate) fn draft_depth(&self, config: &DecoderConfig) -> DraftDepth {
        match self.fixed_draft_depth {
            Some(depth) => DraftDepth::Fixed(depth),
            None => DraftDepth::Measured(self.draft_cost(config)),
        }
    }

    pub(crate) fn draft_cost(&self, config: &DecoderConfig) -> DraftCost {
        let kinds = config.layer_kinds.iter().copied();
        let kept: u64 = kinds.map(|kind| rollback_numbers(kind, config)).sum();
        let of_tables = config.ngrams.as_ref().map_or(0, |ngrams| ngrams.layers.len() as u64)
            * u64::from(config.residual_width());
        let draw_bytes = if self.pipelines { DEVICE_DRAW_BYTES } else { HOST_DRAW_BYTES };
        DraftCost {
            short_depth: match self.name {
                "metal" => self.metal_decode_tokens(config).saturating_sub(1),
                _ => DraftCost::default().short_depth,
            },
            // Also where prompts are fused: MLX's fallback for few tokens and folded attention have score matrices.
            pair_bytes: self.pair_bytes(config.num_attention_heads.into()) + index_pair_bytes(config),
            rollback_bytes: (kept + of_tables) * self.kv_number_bytes(),
            logit_bytes: u64::from(config.vocab_size) * draw_bytes,
        }
    }

    /// Most tokens of a row that Metal's decode attention takes in all layers that use it.
    fn metal_decode_tokens(&self, config: &DecoderConfig) -> u32 {
        let tokens = |layer: u32| {
            let kept = config.keys_and_values(layer);
            // The split kernel takes neither sinks nor the mask array of a window, and keys in 8 bits reach no kernel.
            let is_plain =
                config.layer_kind(layer).sees_all_tokens() && !config.has_sinks && !self.quantizes_kv;
            let queries = if is_plain && kept.heads > 1 && METAL_SPLIT_WIDTHS.contains(&kept.dim) {
                METAL_SPLIT_QUERIES
            } else {
                METAL_DECODE_QUERIES
            };
            queries * kept.heads / config.num_attention_heads.max(1)
        };
        let uses_it = |layer: &u32| {
            let kind = config.layer_kind(*layer);
            kind.attends() && kind.latent().is_none()
        };

        let layers = (0..config.num_hidden_layers).filter(uses_it);
        layers.map(tokens).fold(METAL_DECODE_TOKENS, u32::min)
    }
}

/// Numbers that a layer keeps for each token, to compute its state again for the accepted ones.
fn rollback_numbers(kind: LayerKind, config: &DecoderConfig) -> u64 {
    match kind {
        // The convolution's input and output, and the whole projection of which the rates are a view.
        LayerKind::Delta(delta) => 4 * u64::from(delta.channels()),
        LayerKind::Conv { .. } => config.hidden_size.into(),
        LayerKind::ChannelDelta(delta) => 4 * u64::from(delta.channels()),
        LayerKind::Mamba(mamba) => 4 * u64::from(mamba.channels()),
        LayerKind::Lightning(lightning) => 3 * u64::from(lightning.width()),
        LayerKind::FullAttention
        | LayerKind::WindowAttention(_)
        | LayerKind::Latent(_)
        | LayerKind::MlpOnly => 0,
    }
}
