//! Checks for models that come into a store, beyond those for opening one. Stored models are not checked again.

use serde::Deserialize;
use serde_json::Value;

use crate::folder::{ModelFolder, architecture_config};
use crate::layer_kind::LayerKind;
use crate::{SUPPORTED_MODELS_HINT, StoreError, fine_tune, mtp, preflight, text, with_working_encoders};

/// Tensor that is computed from the configuration; old files have it.
const COMPUTED_TENSOR: &str = "rotary_emb.inv_freq";
/// The weights with which residual streams take a block's output.
const INJECTION: &str = "block_inject_weight";

impl ModelFolder {
    /// Checks that answers would be the model's own: no key or tensor is left over, and the tokenizer's vocabulary
    /// is the model's.
    ///
    /// # Errors
    /// The file and what is wrong with it.
    pub fn vet(&self) -> Result<(), StoreError> {
        let config = self.path.join("config.json");
        preflight::of_config(&architecture_config(&self.path)?)
            .map_err(|problem| StoreError::invalid(&config, problem))?;
        let is_of_head = |name: &String| mtp::tensor_name(name) == mtp::HIDDEN_NORM;
        for file in &self.files {
            if let Some(name) = file.tensors.keys().find(|name| !self.takes(name)) {
                let problem = match &self.config.quant_method {
                    Some(method) if self.config.quantization.is_none() => format!(
                        "its weights are packed by `{method}`: take the model in MLX's format, or as GGUF"
                    ),
                    _ if file.tensors.keys().any(is_of_head) => format!(
                        "it is only an MTP head: pull its model, which brings the head along, or copy its weights into \
                         the model's folder as {}",
                        mtp::FILE
                    ),
                    // Heads of classifiers, and the projections of converted embedding models.
                    _ if self.encoder.is_some()
                        || name.starts_with("score.")
                        || name.starts_with("dense.") =>
                    {
                        with_working_encoders(&format!("unexpected tensor `{name}` for this architecture"))
                    }
                    _ => format!("unexpected tensor `{name}` for this architecture: {SUPPORTED_MODELS_HINT}"),
                };
                return Err(StoreError::invalid(&file.path, problem));
            }
        }
        let path = self.path.join("tokenizer.json");
        let highest = highest_token(&text::tokenizer_json(&self.path)?)
            .map_err(|problem| StoreError::invalid(&path, problem))?;
        let vocab = self.config.vocab_size;
        if highest.is_some_and(|highest| highest >= vocab) {
            let problem = format!(
                "it has more tokens than the model's vocabulary of {vocab}: the files do not match, so pull \
                 the model again"
            );
            return Err(StoreError::invalid(&path, problem));
        }
        Ok(())
    }

    /// Whether the engine reads a tensor, or can do without it.
    fn takes(&self, name: &str) -> bool {
        // The engine refuses a factor that it does not apply.
        if fine_tune::is_factor(name) {
            return self.has_adapter;
        }
        let layers = self.config.num_hidden_layers;
        let of_encoder = self.encoder.as_ref().and_then(|encoder| encoder.takes(name, layers));
        of_encoder.unwrap_or_else(|| self.takes_of_decoder(name))
    }

    fn takes_of_decoder(&self, name: &str) -> bool {
        if let Some(path) = name.strip_suffix(".signs") {
            return self.config.hadamard_blocks.get(path).is_some_and(|block| *block > 0);
        }
        let (path, part) = match name.rsplit_once('.') {
            Some((path, part @ ("weight" | "scales" | "biases" | "bias"))) => (path, part),
            _ => (name, ""),
        };
        let has_own_inputs = self.config.gemma4.as_ref().is_some_and(|gemma| gemma.input_width > 0);
        match path {
            "model.embed_tokens" | "lm_head" => return !part.is_empty(),
            "model.embed_tokens_per_layer" | "model.per_layer_model_projection" => return has_own_inputs,
            "model.per_layer_projection_norm" => return has_own_inputs && part == "weight",
            _ => {}
        }
        let has_streams = self.config.streams.is_some();
        if let Some(module) = path.strip_prefix("model.hyper_connection_mixer.") {
            return has_streams && module != INJECTION && is_of_streams(module, part);
        }

        let layer = path.strip_prefix("model.layers.");
        let layer = layer.and_then(|rest| rest.split_once('.'));
        let Some((layer, module)) = layer.and_then(|(number, module)| Some((number.parse().ok()?, module)))
        else {
            return matches!(name, "rope_freqs.weight" | "model.norm.weight") && !has_streams
                || name.ends_with(COMPUTED_TENSOR);
        };
        let is_norm = module.ends_with("norm");
        let has_experts = self.config.experts_of(layer).is_some();
        let kind = self.config.layer_kind(layer);
        let is_taken = match module.split_once('.') {
            None if has_streams => false,
            Some(("attn_hyper_connection" | "mlp_hyper_connection", module)) => {
                has_streams && is_of_streams(module, part)
            }
            Some(("ple", module)) => self.config.ngrams_of(layer).is_some() && is_of_ngrams(module, part),
            None if self.config.has_single_blocks => module == "norm",
            Some(("mlp", _)) if self.config.has_single_blocks && kind != LayerKind::MlpOnly => false,
            None => self.takes_of_layer(module, has_own_inputs, has_experts),
            Some(("mlp", module)) if self.config.gemma4.is_some() => is_of_mlp(module),
            Some(("router" | "experts", _)) if self.config.gemma4.is_some() && has_experts => {
                self.takes_of_experts(module, part)
            }
            Some((mixer, module)) if mixer == kind.module() => self.takes_of_mixer(kind, module, part),
            Some(("mlp", module)) if has_experts => self.takes_of_experts(module, part),
            Some(("mlp", module)) => is_of_mlp(module) || module == "gate_up_proj",
            Some(_) => false,
        };
        let guessing = self.config.num_hidden_layers..self.config.num_hidden_layers + self.config.mtp_layers;
        if guessing.contains(&layer) {
            return true;
        }
        layer < self.config.num_hidden_layers && is_taken && (!is_norm || part == "weight")
            || name.ends_with(COMPUTED_TENSOR)
    }

    /// Accepts a layer's norms, and what Gemma has besides.
    fn takes_of_layer(&self, module: &str, has_own_inputs: bool, has_experts: bool) -> bool {
        let is_gemma4 = self.config.gemma4.is_some();
        match module {
            "input_layernorm" | "post_attention_layernorm" => true,
            "pre_feedforward_layernorm" | "post_feedforward_layernorm" => self.config.has_output_norms(),
            "pre_feedforward_layernorm_2"
            | "post_feedforward_layernorm_1"
            | "post_feedforward_layernorm_2" => is_gemma4 && has_experts,
            "layer_scalar" => is_gemma4,
            "per_layer_input_gate" | "per_layer_projection" | "post_per_layer_input_norm" => has_own_inputs,
            _ => false,
        }
    }

    /// Accepts the weights of attention, or of what a layer has in its place.
    fn takes_of_mixer(&self, kind: LayerKind, module: &str, part: &str) -> bool {
        match kind {
            LayerKind::FullAttention | LayerKind::WindowAttention(_) => self.takes_of_attention(module),
            LayerKind::Latent(latent) => latent.takes(module, part),
            LayerKind::Delta(_) => is_of_delta(module),
            LayerKind::Conv { .. } => matches!(module, "conv1d" | "in_proj" | "out_proj") && part != "bias",
            LayerKind::ChannelDelta(_) => is_of_channel_delta(module) && part != "bias",
            LayerKind::Mamba(_) => is_of_mamba(module),
            LayerKind::Lightning(lightning) => match module {
                "query_layernorm" | "key_layernorm" => lightning.has_qk_norm,
                _ => matches!(module, "query_key_value" | "g_proj" | "g_norm" | "o_proj"),
            },
            LayerKind::MlpOnly => false,
        }
    }

    fn takes_of_attention(&self, module: &str) -> bool {
        match module {
            "q_proj" | "k_proj" | "v_proj" | "o_proj" => true,
            "q_norm" | "k_norm" => self.config.qk_norm,
            "gate_proj" => self.config.attention.gate.is_some(),
            "indexer.index_qk_proj" | "indexer.q_norm" | "indexer.k_norm" => self.config.indexer.is_some(),
            "sinks" => self.config.has_sinks,
            _ => false,
        }
    }

    /// The router, and matrices of all experts, of one, or of the shared one. Only those of gpt-oss have biases.
    fn takes_of_experts(&self, module: &str, part: &str) -> bool {
        let experts = self.config.experts.as_ref();
        let has_biases = experts.is_some_and(|experts| experts.have_biases);
        let (whose, matrix) = module.split_once('.').unwrap_or((module, ""));
        let is_of_one = |matrix: &str| {
            let named = matrix.split_once('.');
            named.is_some_and(|(name, matrix)| {
                (name == "switch_glu" || name.parse::<u32>().is_ok()) && is_of_mlp(matrix)
            })
        };
        let is_joined = |matrix: &str| {
            let joined = ["gate_up_proj", "down_proj"];
            let ends = joined.iter().filter_map(|joined| matrix.strip_prefix(joined));
            let mut ends = ends.filter(|end| if has_biases { !end.is_empty() } else { end.is_empty() });
            part.is_empty() && ends.any(|end| matches!(end, "" | "_blocks" | "_scales" | "_bias"))
        };
        let is_taken = match whose {
            "gate" => return matches!(matrix, "" | "e_score_correction_bias"),
            "router" => return matches!(matrix, "" | "proj" | "scale" | "per_expert_scale"),
            "shared_expert_gate" => matrix.is_empty() && self.has_shared_expert(),
            "shared_expert" => is_of_mlp(matrix) && self.has_shared_expert(),
            "switch_mlp" => is_of_mlp(matrix) || matrix == "gate_up_proj",
            "fc1_latent_proj" | "fc2_latent_proj" => {
                return matrix.is_empty() && experts.is_some_and(|experts| experts.latent_width.is_some());
            }
            "experts" => is_of_mlp(matrix) && !part.is_empty() || is_of_one(matrix) || is_joined(matrix),
            _ => false,
        };
        is_taken && (has_biases || part != "bias")
    }

    fn has_shared_expert(&self) -> bool {
        let experts = self.config.experts.as_ref();
        experts.is_some_and(|experts| experts.shared_width.is_some())
    }
}

fn is_of_mlp(module: &str) -> bool {
    matches!(module, "gate_proj" | "up_proj" | "down_proj")
}

fn is_of_streams(module: &str, part: &str) -> bool {
    matches!(module, "hc_norm" | "input_mix_weight_down" | "input_mix_weight_up" | INJECTION)
        && part != "bias"
}

/// The table itself is not among a folder's tensors.
fn is_of_ngrams(module: &str, part: &str) -> bool {
    matches!(module, "key_proj" | "value_proj" | "conv1d" | "norm_key" | "norm_query" | "norm_conv")
        && part != "bias"
}

fn is_of_delta(module: &str) -> bool {
    let inputs = ["qkv", "z", "b", "a", "qkvz", "ba"];
    let input = module.strip_prefix("in_proj_");
    input.is_some_and(|input| inputs.contains(&input))
        || matches!(module, "conv1d" | "norm" | "out_proj" | "A_log" | "dt_bias")
}

fn is_of_channel_delta(module: &str) -> bool {
    matches!(
        module.split_once('_'),
        Some(("q" | "k" | "v", "proj" | "conv1d") | ("f" | "b" | "g" | "o", "proj"))
    ) || matches!(module, "o_norm" | "A_log" | "dt_bias")
}

fn is_of_mamba(module: &str) -> bool {
    matches!(module, "in_proj" | "conv1d" | "norm" | "out_proj" | "A_log" | "dt_bias" | "D")
}

/// The highest id of the vocabulary itself. Tokens that were added later may lie beyond the model's: padding often does.
fn highest_token(tokenizer_json: &[u8]) -> Result<Option<u32>, String> {
    #[derive(Deserialize)]
    struct Head {
        model: Model,
    }
    #[derive(Deserialize)]
    struct Model {
        vocab: Value,
    }
    let head: Head =
        serde_json::from_slice(tokenizer_json).map_err(|error| format!("no tokenizer: {error}"))?;
    let highest = match head.model.vocab {
        Value::Object(ids) => ids.values().filter_map(Value::as_u64).max(),
        // Unigram models list their pieces.
        Value::Array(pieces) => (pieces.len() as u64).checked_sub(1),
        _ => None,
    };
    Ok(highest.map(|id| u32::try_from(id).unwrap_or(u32::MAX)))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    /// The engine's own models for tests, of every kind and by several makers.
    #[test]
    fn tensors_of_every_architecture_are_recognised() -> Result<(), Box<dyn std::error::Error>> {
        let models = Path::new(env!("CARGO_MANIFEST_DIR")).join("../engine/tests/tiny");
        let mut tensors = 0;
        for entry in std::fs::read_dir(models)? {
            let folder = ModelFolder::open(&entry?.path())?;
            for (name, _) in folder.tensors() {
                assert!(folder.takes(name), "{}: {name}", folder.path.display());
                let other = name.replace("layers.0.", "layers.99.").replace("proj", "prong");
                let other = other.replace("layer.0.", "layer.99.");
                assert!(*name == other || !folder.takes(&other), "{other}");
                tensors += 1;
            }
        }
        assert!(tensors > 500, "{tensors}");
        Ok(())
    }

    #[test]
    fn vision_models_pass_in_both_layouts() -> Result<(), Box<dyn std::error::Error>> {
        let models = Path::new(env!("CARGO_MANIFEST_DIR")).join("../engine/tests/vision");
        for name in ["qwen3_vl", "qwen3_vl_mlx", "qwen3_vl_moe", "smolvlm"] {
            ModelFolder::open(&models.join(name))?.vet()?;
        }
        Ok(())
    }
}
