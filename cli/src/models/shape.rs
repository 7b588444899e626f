//! The memory and the work that a model needs, from its configuration and the size of its files.

use pomona_sched::{RowCost, WindowCost};
use pomona_store::config::Activation;
use pomona_store::{DecoderConfig, LayerKind};

/// Keys and values are in bf16, and recurrent states in f32.
const KV_NUMBER_BYTES: u64 = 2;
const STATE_NUMBER_BYTES: u64 = 4;
/// No machine holds a row of such tokens, and larger costs could overflow.
const MAX_TOKEN_BYTES: u64 = 1 << 28;

/// Sizes are in bytes.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Shape {
    /// The model's files. Placement reserves memory for all but `table_bytes`.
    pub(crate) download_bytes: u64,
    /// The part of its files that stays on disk.
    pub(crate) table_bytes: u64,
    /// The weights that a GPU loads.
    pub(crate) weight_bytes: u64,
    /// The weights in f32, as a CPU holds them.
    pub(crate) dequantized_bytes: u64,
    /// The context that it was trained for, or the longest input of an encoder.
    pub(crate) trained_tokens: Option<u32>,
    /// `None` for an encoder, and while the configuration is unknown.
    pub(crate) decoding: Option<Decoding>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Decoding {
    pub(crate) cost: RowCost,
    /// The cost with an MTP head, if its family has one.
    pub(crate) cost_with_head: Option<RowCost>,
    pub(crate) layers: u32,
    /// Parameters that the layers apply to each token.
    pub(crate) active_parameters: u64,
    /// Weights that one step reads, with the output layer.
    pub(crate) step_bytes: u64,
}

impl Shape {
    /// A model of which only the size is known.
    pub(crate) fn of_size(bytes: u64) -> Self {
        Self {
            download_bytes: bytes,
            table_bytes: 0,
            weight_bytes: bytes,
            dequantized_bytes: bytes,
            trained_tokens: None,
            decoding: None,
        }
    }

    pub(crate) fn of_encoder(config: &DecoderConfig, bytes: u64) -> Self {
        Self { decoding: None, ..Self::of_decoder(config, bytes) }
    }

    pub(crate) fn of_decoder(config: &DecoderConfig, download_bytes: u64) -> Self {
        // An estimate beyond the files' size is wrong.
        let table_bytes =
            Some(config.estimated_table_bytes()).filter(|table| *table < download_bytes).unwrap_or(0);
        let bytes = download_bytes - table_bytes;

        let (mut stored, mut active) = (0.0, 0.0);
        for layer in 0..config.num_hidden_layers {
            let mixer = mixer_parameters(config, layer) + stream_parameters(config);
            let (stored_mlp, active_mlp) = mlp_parameters(config, layer);
            stored += mixer + stored_mlp;
            active += mixer + active_mlp;
        }
        let embedding = f64::from(config.vocab_size) * f64::from(config.hidden_size);
        let tables = if config.tie_word_embeddings == Some(false) { 2.0 } else { 1.0 };
        stored += tables * embedding;
        Self {
            download_bytes,
            table_bytes,
            dequantized_bytes: bytes.max((stored * 4.0) as u64),
            trained_tokens: Some(config.context),
            decoding: Some(Decoding {
                cost: row_cost(config),
                cost_with_head: config.supports_mtp_head.then(|| row_cost(&config.with_mtp_head(true))),
                layers: config.num_hidden_layers,
                active_parameters: active as u64,
                step_bytes: (bytes as f64 * (active + embedding) / stored) as u64,
            }),
            ..Self::of_size(bytes)
        }
    }
}

/// The cost that the engine's arrays have on a GPU. Tests hold both to the manual's table of contexts.
fn row_cost(config: &DecoderConfig) -> RowCost {
    let state = |shape: [u32; 3]| shape.map(u64::from).iter().product::<u64>() * STATE_NUMBER_BYTES;
    let inputs =
        |kernel: u32, width: u32| u64::from(kernel.saturating_sub(1)) * u64::from(width) * KV_NUMBER_BYTES;
    let mut cost = RowCost::from(0);
    for layer in 0..config.num_hidden_layers + u32::from(config.has_mtp_head) {
        let kept = config.keys_and_values(layer);
        let array = u64::from(kept.heads) * u64::from(kept.dim) * KV_NUMBER_BYTES;
        match config.layer_kind(layer) {
            _ if kept.layer != layer => {}
            LayerKind::FullAttention => cost.token += 2 * array,
            LayerKind::Latent(_) => cost.token += array,
            LayerKind::WindowAttention(window) => {
                let empty = WindowCost { token: 0, room: window.room, tokens: window.tokens };
                cost.window.get_or_insert(empty).token += 2 * array;
            }
            LayerKind::Delta(delta) => {
                cost.state += state([delta.value_heads, delta.value_dim, delta.key_dim]);
                cost.state += inputs(delta.kernel, delta.channels());
            }
            LayerKind::ChannelDelta(delta) => {
                cost.state += state(delta.state_shape()) + inputs(delta.kernel, delta.channels());
            }
            LayerKind::Mamba(mamba) => {
                cost.state += state(mamba.state_shape()) + inputs(mamba.kernel, mamba.channels());
            }
            LayerKind::Lightning(lightning) => cost.state += state(lightning.state_shape()),
            LayerKind::Conv { kernel } => cost.state += inputs(kernel, config.hidden_size),
            LayerKind::MlpOnly => {}
        }

        if let Some(indexer) = config.indexer.filter(|_| config.layer_kind(layer) == LayerKind::FullAttention)
        {
            cost.token += u64::from(indexer.dim) * KV_NUMBER_BYTES;
            cost.state += inputs(indexer.block_tokens, indexer.dim);
        }
        if let Some(ngrams) = config.ngrams_of(layer) {
            cost.state += inputs(ngrams.past_tokens() + 1, config.residual_width());
            cost.state += u64::from(ngrams.size - 1) * STATE_NUMBER_BYTES;
        }
    }
    cost.token = cost.token.min(MAX_TOKEN_BYTES);
    cost
}

/// Parameters with which a layer's two blocks read several residual streams.
fn stream_parameters(config: &DecoderConfig) -> f64 {
    config.streams.map_or(0.0, |streams| 4.0 * f64::from(streams.rank) * f64::from(config.residual_width()))
}

/// Parameters of a layer's attention or recurrence, without norms, biases and small gates.
fn mixer_parameters(config: &DecoderConfig, layer: u32) -> f64 {
    let (hidden, heads) = (f64::from(config.hidden_size), f64::from(config.num_attention_heads));
    let widths = match config.layer_kind(layer) {
        LayerKind::FullAttention | LayerKind::WindowAttention(_) => {
            let kept = config.keys_and_values(layer);
            let of_queries = if config.has_output_gate { 3.0 } else { 2.0 };
            (of_queries * heads + 2.0 * f64::from(kept.heads)) * f64::from(kept.dim)
        }
        LayerKind::Latent(latent) => {
            let queries = heads * f64::from(latent.key_dim());
            let compressed = |rank: u32| f64::from(rank) * (1.0 + queries / hidden);
            let expanded = heads * f64::from(latent.nope_dim + latent.value_dim);
            latent.query_rank.map_or(queries, compressed)
                + f64::from(latent.stored_dim())
                + f64::from(latent.rank) * expanded / hidden
                + heads * f64::from(latent.value_dim)
        }
        LayerKind::Delta(delta) => {
            f64::from(delta.channels()) + 2.0 * f64::from(delta.value_heads * delta.value_dim)
        }
        LayerKind::ChannelDelta(delta) => f64::from(delta.channels()) + 2.0 * f64::from(delta.width()),
        LayerKind::Mamba(mamba) => f64::from(mamba.channels()) + 2.0 * f64::from(mamba.width()),
        LayerKind::Lightning(lightning) => 5.0 * f64::from(lightning.width()),
        LayerKind::Conv { .. } => 4.0 * hidden,
        LayerKind::MlpOnly => 0.0,
    };
    hidden * widths
}

/// Parameters of a layer's MLP or experts: all of them, and those that one token uses.
fn mlp_parameters(config: &DecoderConfig, layer: u32) -> (f64, f64) {
    if config.has_single_blocks && config.layer_kind(layer) != LayerKind::MlpOnly {
        return (0.0, 0.0);
    }
    let matrices = if config.activation == Activation::Relu2 { 2.0 } else { 3.0 };
    let mlp = |input: u32, width: u32| matrices * f64::from(input) * f64::from(width);
    let dense = mlp(config.hidden_size, config.mlp_width(layer));
    let Some(experts) = config.experts_of(layer) else {
        return (dense, dense);
    };
    // Gemma 4 keeps its dense MLP beside the experts.
    let shared = match config.gemma4 {
        Some(_) => dense,
        None => mlp(config.hidden_size, experts.shared_width.unwrap_or(0)),
    };
    let expert = mlp(experts.latent_width.unwrap_or(config.hidden_size), experts.width);
    (shared + expert * f64::from(experts.count), shared + expert * f64::from(experts.active))
}
