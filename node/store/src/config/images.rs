//! The ways in which a decoder treats the tokens of images. Stored models must keep opening, so no value here is refused.

use serde::Deserialize;
use serde_json::Value;

use super::DecoderConfig;

/// Layers in which the tokens of an image also see its later tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BidirectionalLayers {
    None,
    /// Those with a sliding window, as in Gemma 4 26B and 31B.
    Windowed,
    All,
}

impl DecoderConfig {
    /// Most tokens of one image. Bidirectional ones are one step, whose keys have to fit the ring of a sliding window.
    pub fn max_image_tokens(&self) -> u32 {
        let shares_keys = self.gemma4.as_ref().is_some_and(|gemma| gemma.sharing_layers > 0);
        match self.window() {
            Some(_) if self.bidirectional_images == BidirectionalLayers::None => u32::MAX,
            // Later layers read the ring after the step has written it, so the step must leave a whole window.
            Some(window) if shares_keys => window.room.saturating_sub(window.tokens),
            Some(window) => window.room,
            None => u32::MAX,
        }
    }
}

/// The sections of a family with M-RoPE, from its `rope` parameters or the defaults of transformers.
pub(super) fn mrope_sections(text: &Value, rope: Option<&Value>) -> Option<[u32; 3]> {
    let default = match text["model_type"].as_str()? {
        named if named.starts_with("qwen3_5") => [11, 11, 10],
        named if named.starts_with("qwen3_vl") => [24, 20, 20],
        _ => return None,
    };
    match rope.and_then(|rope| rope.get("mrope_section")) {
        Some(sections) => <[u32; 3]>::deserialize(sections).ok(),
        None => Some(default),
    }
}

/// The pad token if the embeddings have a row for it, or else 0.
pub(super) fn pad_token_id(text: &Value, vocab_size: u32) -> u32 {
    let per_layer_vocab = text["vocab_size_per_layer_input"].as_u64();
    let rows = per_layer_vocab.unwrap_or(u64::MAX).min(vocab_size.into());
    let id = text["pad_token_id"].as_u64().filter(|id| *id < rows);
    id.map_or(0, |id| id as u32)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse(model_type: &str, extra: Value) -> DecoderConfig {
        let mut text = json!({
            "model_type": model_type, "hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 4,
            "num_attention_heads": 4, "num_key_value_heads": 2, "vocab_size": 100, "rms_norm_eps": 1e-6,
            "sliding_window": 1024, "num_kv_shared_layers": 0, "linear_num_key_heads": 1, "linear_num_value_heads": 2,
            "linear_key_head_dim": 8, "linear_value_head_dim": 8, "linear_conv_kernel_dim": 4, "num_experts": 4,
            "num_experts_per_tok": 2, "moe_intermediate_size": 16, "shared_expert_intermediate_size": 16,
        });
        if let (Some(text), Value::Object(extra)) = (text.as_object_mut(), extra) {
            text.extend(extra);
        }
        DecoderConfig::parse(json!({ "text_config": text }).to_string().as_bytes()).unwrap()
    }

    #[test]
    fn each_gemma_has_its_own_bidirectional_layers() {
        use BidirectionalLayers as Layers;
        let with = |setting: Value| json!({ "use_bidirectional_attention": setting });
        for (model_type, extra, layers, max_tokens) in [
            ("gemma3_text", json!({}), Layers::All, 2048),
            ("gemma4_text", with(json!("vision")), Layers::Windowed, 2048),
            ("gemma4_text", with(Value::Null), Layers::None, u32::MAX),
            ("gemma4_text", json!({}), Layers::None, u32::MAX),
            ("gemma4_unified_text", with(json!("vision")), Layers::All, 2048),
            ("gemma4_unified_text", json!({}), Layers::All, 2048),
            (
                "gemma4_text",
                json!({ "use_bidirectional_attention": "vision", "num_kv_shared_layers": 1 }),
                Layers::Windowed,
                1024,
            ),
            ("mistral", with(json!("vision")), Layers::None, u32::MAX),
        ] {
            let config = parse(model_type, extra.clone());
            let got = (config.bidirectional_images, config.max_image_tokens());
            assert_eq!(got, (layers, max_tokens), "{model_type} {extra}");
        }
    }

    #[test]
    fn mrope_sections_come_from_the_file_or_the_family() {
        let sections = json!({ "mrope_section": [3, 3, 2] });
        for (model_type, extra, expected) in [
            ("qwen3_5_text", json!({ "rope_parameters": sections }), Some([3, 3, 2])),
            ("qwen3_vl_text", json!({ "rope_scaling": sections }), Some([3, 3, 2])),
            ("qwen3_5_moe_text", json!({}), Some([11, 11, 10])),
            ("qwen3_vl_moe_text", json!({}), Some([24, 20, 20])),
            ("qwen3", json!({ "rope_scaling": sections }), None),
        ] {
            assert_eq!(parse(model_type, extra).mrope_sections, expected, "{model_type}");
        }
    }

    #[test]
    fn odd_values_for_images_do_not_refuse_a_model() {
        let odd = json!({ "rope_parameters": { "mrope_section": [1, "2"] }, "pad_token_id": -1 });
        let config = parse("qwen3_5_text", odd);
        assert_eq!((config.mrope_sections, config.pad_token_id), (None, 0));
        let pad = |id: u32| parse("gemma4_text", json!({ "pad_token_id": id })).pad_token_id;
        assert_eq!([pad(99), pad(100)], [99, 0]);
    }

    #[test]
    fn qwen3_vl_has_the_decoder_of_qwen3() {
        let dense = parse("qwen3_vl_text", json!({}));
        assert!(dense.qk_norm && dense.experts.is_none());
        assert_eq!((dense.rope_theta, dense.head_dim), (5e5, 128));
        let experts = parse("qwen3_vl_moe_text", json!({})).experts;
        assert!(experts.is_some_and(|experts| experts.is_normalised));
    }

    #[test]
    fn smolvlm_gets_the_defaults_of_llama_and_its_tensors_decide_on_the_head() {
        let config = json!({
            "model_type": "smolvlm", "tie_word_embeddings": false, "vocab_size": 49_280,
            "text_config": { "model_type": "llama", "hidden_size": 2048, "head_dim": 64, "tie_word_embeddings": true },
        });
        let config = DecoderConfig::parse(config.to_string().as_bytes()).unwrap();
        let got = (config.num_attention_heads, config.vocab_size, config.tie_word_embeddings);
        assert_eq!(got, (32, 49_280, None));
    }
}
