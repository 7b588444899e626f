//! Names of tensors.

/// Vision and audio parts, and heads for multi-token prediction: answers need none of them.
const NON_TEXT_PARTS: [&str; 10] = [
    "vision_tower",
    "vision_model",
    "vision_embedder",
    "embed_vision",
    "embed_audio",
    "visual",
    "multi_modal_projector",
    "connector",
    "audio_tower",
    "mtp",
];

/// Parts of names that some families have otherwise.
const NAME_ALIASES: [(&str, &str); 18] = [
    (".block_sparse_moe.e_score_correction_bias", ".mlp.gate.e_score_correction_bias"),
    (".block_sparse_moe.", ".mlp."),
    (".feed_forward.gate.", ".mlp.gate."),
    (".feed_forward.expert_bias", ".mlp.gate.e_score_correction_bias"),
    (".feed_forward.", ".mlp."),
    (".mlp.shared_experts.", ".mlp.shared_expert."),
    (".w1.", ".gate_proj."),
    (".w2.", ".down_proj."),
    (".w3.", ".up_proj."),
    (".operator_norm.", ".input_layernorm."),
    (".ffn_norm.", ".post_attention_layernorm."),
    (".self_attn.out_proj.", ".self_attn.o_proj."),
    (".q_layernorm.", ".q_norm."),
    (".k_layernorm.", ".k_norm."),
    ("model.embedding_norm.", "model.norm."),
    (".conv.conv.", ".conv.conv1d."),
    (".LayerNorm.gamma.", ".LayerNorm.weight."),
    (".LayerNorm.beta.", ".LayerNorm.bias."),
];

/// Starts of the names of BERT's buffers, and of its heads for pretraining.
const UNUSED_OF_BERT: [&str; 3] = ["embeddings.position_ids", "embeddings.token_type_ids", "cls."];
/// Starts of names in a decoder that was saved without its head, as Qwen3-Embedding is.
const OF_BARE_DECODER: [&str; 3] = ["embed_tokens", "layers.", "norm."];

/// The names that only one family's files have.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TensorNames {
    /// Parts of names and their replacements, applied in order and before those of [`of_text`]. A name ends with a dot.
    pub aliases: &'static [(&'static str, &'static str)],
    /// Modules, first or second in a name, that text does not need.
    pub non_text: &'static [&'static str],
}

impl TensorNames {
    /// As [`of_text`], for this family.
    pub fn of_text(self, name: &str) -> Option<String> {
        if name.split('.').take(2).any(|part| self.non_text.contains(&part)) {
            return None;
        }
        let mut name = format!("{name}.");
        for (own, usual) in self.aliases {
            name = name.replace(own, usual);
        }
        name.pop();
        of_text(&name)
    }
}

/// The name that a tensor or layer has in a model for text alone; `None` for parts that text does not need.
pub fn of_text(name: &str) -> Option<String> {
    let is_other = |part: &str| NON_TEXT_PARTS.contains(&part);
    if name.split('.').take(2).any(is_other) {
        return None;
    }
    let wrappers = ["language_model.", "bert.", "roberta."];
    let inner = wrappers.iter().find_map(|wrapper| name.strip_prefix(wrapper));
    let name = inner.unwrap_or(name);
    let starts_with = |starts: [&str; 3]| starts.iter().any(|start| name.starts_with(start));
    if starts_with(UNUSED_OF_BERT) {
        return None;
    }
    let decoders = ["model.language_model.", "model.text_model."];
    let mut name = match decoders.iter().find_map(|decoder| name.strip_prefix(decoder)) {
        Some(rest) => format!("model.{rest}"),
        None if starts_with(OF_BARE_DECODER) => format!("model.{name}"),
        None => name.to_owned(),
    };
    // Layers are named without the dot that parts of tensors' names end with.
    name.push('.');
    for (other, usual) in NAME_ALIASES {
        name = name.replace(other, usual);
    }
    name.pop();
    Some(name)
}

/// The name of a tensor or layer of the head for multi-token prediction (MTP), from `mtp.` on; `None` for others.
pub fn of_mtp_head(name: &str) -> Option<String> {
    let wrappers = ["language_model.", "model."];
    let inner = wrappers.iter().find_map(|wrapper| name.strip_prefix(wrapper));
    let name = inner.unwrap_or(name);
    name.starts_with("mtp.").then(|| name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::{of_mtp_head, of_text};

    #[test]
    fn an_mtp_head_is_named_apart_from_the_model() {
        for name in ["mtp.fc.weight", "language_model.mtp.fc.weight", "model.mtp.fc.weight"] {
            assert_eq!(of_mtp_head(name).as_deref(), Some("mtp.fc.weight"));
            assert_eq!(of_text(name), None, "records of stored models must not change");
        }
        assert_eq!(of_mtp_head("language_model.model.norm.weight"), None);
    }

    #[test]
    fn multimodal_tensor_names_map_to_text_model_names() {
        for (name, expected) in [
            ("model.layers.0.mlp.up_proj", Some("model.layers.0.mlp.up_proj")),
            ("language_model.lm_head.weight", Some("lm_head.weight")),
            ("model.language_model.norm.weight", Some("model.norm.weight")),
            (
                "model.layers.1.block_sparse_moe.experts.3.w2.weight",
                Some("model.layers.1.mlp.experts.3.down_proj.weight"),
            ),
            ("model.layers.1.feed_forward.w1", Some("model.layers.1.mlp.gate_proj")),
            (
                "model.layers.1.feed_forward.expert_bias",
                Some("model.layers.1.mlp.gate.e_score_correction_bias"),
            ),
            ("layers.0.mlp.up_proj", Some("model.layers.0.mlp.up_proj")),
            ("norm.weight", Some("model.norm.weight")),
            ("roberta.pooler.dense.bias", Some("pooler.dense.bias")),
            ("bert.embeddings.LayerNorm.gamma", Some("embeddings.LayerNorm.weight")),
            ("bert.embeddings.position_ids", None),
            ("vision_tower.blocks.0.weight", None),
            ("model.visual.blocks.0.weight", None),
            ("model.text_model.norm.weight", Some("model.norm.weight")),
            ("language_model.norm.weight", Some("model.norm.weight")),
            ("model.connector.modality_projection.proj.weight", None),
            ("connector.modality_projection.proj.weight", None),
        ] {
            assert_eq!(of_text(name).as_deref(), expected, "{name}");
        }
    }
}
