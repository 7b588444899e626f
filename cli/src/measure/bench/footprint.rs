//! Bytes that a model holds, and that one plain decode step reads.

use pomona_common::machine::capacity::{GpuLimit, MemoryBudget};
use pomona_node::engine_check::EngineInfo;
use pomona_store::{DecoderConfig, LayerKind, ModelFolder};

/// Recurrent states are kept in f32.
const STATE_NUMBER_BYTES: u64 = 4;

pub(super) struct Footprint {
    pub(super) config: DecoderConfig,
    /// Weights as the engine holds them: a CPU dequantises them.
    pub(super) weight_bytes: u64,
    /// Stored weights that one token is multiplied with.
    pub(super) active_weight_bytes: u64,
    pub(super) kv_number_bytes: u64,
}

impl Footprint {
    pub(super) fn new(folder: &ModelFolder, engine: &EngineInfo, kv_bits: Option<u8>) -> Self {
        let (config, is_tied) = (folder.config.clone(), folder.is_tied());
        let routed = config.experts.as_ref().map(|experts| (experts.active, experts.count));
        let tensors = folder.files.iter().flat_map(|file| &file.tensors);
        let read = tensors.map(|(name, tensor)| read_bytes(name, tensor.bytes, is_tied, routed));
        Self {
            config,
            weight_bytes: match engine.backend.as_str() {
                "metal" | "cuda" => folder.weight_bytes(),
                _ => folder.dequantized_bytes(),
            },
            active_weight_bytes: read.sum(),
            kv_number_bytes: match (kv_bits, engine.precision.as_str()) {
                (Some(8), _) => 1,
                (_, "f32") => 4,
                _ => 2,
            },
        }
    }

    /// The KV budget that an engine with only this model derives from the machine's `memory`.
    pub(super) fn kv_budget(&self, memory: u64, engine: &EngineInfo) -> u64 {
        let gpu = engine.gpu_limit.map(|bytes| match engine.backend.as_str() {
            "cuda" => GpuLimit::Dedicated(bytes),
            _ => GpuLimit::Unified(bytes),
        });
        MemoryBudget::for_machine(memory, gpu, self.weight_bytes).kv
    }

    /// KV and recurrent state of one sequence.
    pub(super) fn kv_bytes(&self, tokens: u64) -> u64 {
        let layers = 0..self.config.num_hidden_layers;
        let own = layers.filter(|layer| self.config.keys_and_values(*layer).layer == *layer);
        own.map(|layer| self.layer_bytes(layer, tokens) + self.index_bytes(layer, tokens)).sum()
    }

    /// Bytes that a step of one sequence reads; KV that layers share is read by each.
    pub(super) fn step_bytes(&self, tokens: u64) -> u64 {
        let layers = 0..self.config.num_hidden_layers;
        let (seen, blocks) = match self.config.indexer {
            Some(indexer) => {
                (tokens.min(indexer.visible_tokens().into()), tokens / u64::from(indexer.block_tokens))
            }
            None => (tokens, 0),
        };
        let read = layers.map(|layer| self.layer_bytes(layer, seen) + self.index_bytes(layer, blocks));
        self.active_weight_bytes + read.sum::<u64>()
    }

    fn index_bytes(&self, layer: u32, keys: u64) -> u64 {
        let indexer =
            self.config.indexer.filter(|_| self.config.layer_kind(layer) == LayerKind::FullAttention);
        indexer.map_or(0, |indexer| u64::from(indexer.dim) * keys * self.kv_number_bytes)
    }

    fn layer_bytes(&self, layer: u32, tokens: u64) -> u64 {
        let seen = match self.config.layer_kind(layer) {
            LayerKind::FullAttention => tokens,
            LayerKind::WindowAttention(window) => tokens.min(u64::from(window.tokens)),
            LayerKind::Latent(latent) => {
                return u64::from(latent.stored_dim()) * tokens * self.kv_number_bytes;
            }
            LayerKind::Delta(delta) => {
                return state_bytes([delta.value_heads, delta.key_dim, delta.value_dim]);
            }
            LayerKind::ChannelDelta(delta) => return state_bytes(delta.state_shape()),
            LayerKind::Mamba(mamba) => return state_bytes(mamba.state_shape()),
            LayerKind::Lightning(lightning) => return state_bytes(lightning.state_shape()),
            LayerKind::Conv { .. } | LayerKind::MlpOnly => return 0,
        };
        let kv = self.config.keys_and_values(layer);
        2 * u64::from(kv.heads) * u64::from(kv.dim) * seen * self.kv_number_bytes
    }
}

fn state_bytes(shape: [u32; 3]) -> u64 {
    shape.map(u64::from).iter().product::<u64>() * STATE_NUMBER_BYTES
}

/// Bytes of a tensor that one token reads. `routed` has the numbers of active and of all experts.
fn read_bytes(name: &str, bytes: u64, is_tied: bool, routed: Option<(u32, u32)>) -> u64 {
    let has = |part: &str| name.split('.').any(|own| own == part);
    // Of an embedding only one row is read, unless it is also the head.
    let unread = if is_tied { "lm_head" } else { "embed_tokens" };
    if has(unread) || has("embed_tokens_per_layer") {
        return 0;
    }
    match routed.filter(|_| has("switch_mlp") || has("experts")) {
        Some((active, count)) => bytes * u64::from(active) / u64::from(count.max(1)),
        None => bytes,
    }
}

#[cfg(test)]
pub(super) mod tests {
    use pomona_store::config::SlidingWindow;

    use super::*;

    /// Two layers with 256 bytes of KV a token each, and a context of 4,096.
    pub(in crate::measure::bench) fn small() -> Footprint {
        let json =
            br#"{"hidden_size":64,"intermediate_size":128,"num_hidden_layers":2,"num_attention_heads":4,
            "vocab_size":100,"rms_norm_eps":1e-5,"max_position_embeddings":4096}"#;
        Footprint {
            config: DecoderConfig::parse(json).unwrap(),
            weight_bytes: 9000,
            active_weight_bytes: 7000,
            kv_number_bytes: 2,
        }
    }

    #[test]
    fn a_token_reads_its_routed_experts_and_no_embedding_table() {
        for (name, is_tied, expected) in [
            ("model.embed_tokens.weight", false, 0),
            ("model.embed_tokens.scales", true, 1600),
            ("lm_head.weight", false, 1600),
            ("lm_head.weight", true, 0),
            ("model.embed_tokens_per_layer.weight", true, 0),
            ("model.layers.0.mlp.switch_mlp.up_proj.weight", false, 100),
            ("model.layers.0.mlp.experts.3.up_proj.weight", false, 100),
            ("model.layers.0.mlp.shared_expert.up_proj.weight", false, 1600),
        ] {
            assert_eq!(read_bytes(name, 1600, is_tied, Some((8, 128))), expected, "{name}");
        }
    }

    #[test]
    fn a_step_reads_kv_only_as_far_as_a_window_reaches() {
        let mut model = small();
        assert_eq!(model.step_bytes(1000), 7000 + 2 * 256 * 1000);
        model.config.layer_kinds[0] =
            LayerKind::WindowAttention(SlidingWindow { tokens: 100, room: 100, rope_theta: None });
        assert_eq!(model.step_bytes(1000), 7000 + 256 * 1100);
        assert_eq!(model.kv_bytes(50), 256 * 100);
    }
}
