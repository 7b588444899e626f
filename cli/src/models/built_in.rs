//! The built-in list of good models.
//!
//! Sizes are from Rapid-MLX's `vllm_mlx/model_sizes.json` of 2026-08-22, where Qwen3.6-27B stands in for Qwen3.8-27B.
//! Those of Qwen2.5-Coder are computed at 4.5 bits for each parameter, plus the tokenizer. The last three sizes and the
//! encoders' input limits are from MTEB.
//!
//! Shapes were compared with copies of the makers' configurations, or of a model of the same shape, chiefly in the
//! repositories `ai-dynamo/aiconfigurator`, `AI-Hypercomputer/maxtext`, `THUDM/slime` and `Lightning-AI/litgpt`. The
//! recurrent layers of Qwen3.5-4B and the reranker's input limit had no such source. Qwen 4's sizes are inferred from
//! other programs' notes on its files.

use pomona_store::DecoderConfig;

use super::shape::{Decoding, Shape};
use crate::arguments::Purpose::{self, Agents, Chat, Completion, Embeddings, Images};

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct BuiltIn {
    /// Its name on the hub.
    pub(crate) name: &'static str,
    pub(crate) summary: &'static str,
    pub(crate) purposes: &'static [Purpose],
    /// Bytes of its files, with a vision tower that only images load.
    pub(crate) download_bytes: u64,
    layout: Layout,
}

#[derive(Debug, PartialEq, Eq)]
enum Layout {
    /// The fields of its `config.json` that decide its memory and work.
    Decoder(&'static str),
    /// A decoder in 4 bits that `pomona up` may advise, with its published millions of parameters: those for text, and
    /// those that the layers apply to each token.
    Advised(&'static str, u64, u64),
    /// Its longest input in tokens, and its millions of parameters.
    Encoder(u32, u64),
}

impl BuiltIn {
    pub(crate) fn is_advised(&self) -> bool {
        matches!(self.layout, Layout::Advised(..))
    }

    /// Returns `None` if the engine cannot run its family, which a test rules out.
    pub(crate) fn shape(&self) -> Option<Shape> {
        let decoder = |json: &str| {
            let config = DecoderConfig::parse(json.as_bytes()).ok()?;
            Some(Shape::of_decoder(&config, self.download_bytes))
        };
        Some(match self.layout {
            Layout::Decoder(json) => decoder(json)?,
            Layout::Advised(json, parameters, active) => {
                let shape = decoder(json)?;
                Shape {
                    // 4.5 bits for each parameter, with the scales.
                    weight_bytes: parameters * 1_000_000 * 9 / 16,
                    decoding: Some(Decoding { active_parameters: active * 1_000_000, ..shape.decoding? }),
                    ..shape
                }
            }
            Layout::Encoder(tokens, parameters) => Shape {
                dequantized_bytes: parameters * 4_000_000,
                trained_tokens: Some(tokens),
                ..Shape::of_size(self.download_bytes)
            },
        })
    }
}

/// The fields that Qwen 3.5 and its relatives share, and a model's own.
macro_rules! with_delta_layers {
    ($own:literal) => {
        concat!(
            r#"{"head_dim":256,"full_attention_interval":4,"linear_num_key_heads":16,"linear_key_head_dim":128,
            "linear_value_head_dim":128,"linear_conv_kernel_dim":4,"rms_norm_eps":1e-6,
            "max_position_embeddings":262144,"#,
            $own,
            "}"
        )
    };
}

/// Advised models come first, with the best of them at the top.
pub(crate) static BUILT_IN: [BuiltIn; 17] = [
    BuiltIn {
        name: "mlx-community/Qwen3.8-27B-4bit",
        summary: "The largest dense Qwen: the first choice where it is fast enough",
        purposes: &[Chat, Agents, Images],
        download_bytes: 16_100_000_000,
        layout: Layout::Advised(
            with_delta_layers!(
                r#""model_type":"qwen3_5_text","hidden_size":5120,"num_hidden_layers":64,
                "num_attention_heads":24,"num_key_value_heads":4,"linear_num_value_heads":48,
                "intermediate_size":17408,"vocab_size":248320,"tie_word_embeddings":false"#
            ),
            26_900,
            24_400,
        ),
    },
    BuiltIn {
        name: "mlx-community/Qwen3.6-35B-A3B-4bit",
        summary: "A mixture of experts: large, and fast on any chip",
        purposes: &[Chat, Agents, Images],
        download_bytes: 20_400_000_000,
        layout: Layout::Advised(
            with_delta_layers!(
                r#""model_type":"qwen3_5_moe_text","hidden_size":2048,"num_hidden_layers":40,
                "num_attention_heads":16,"num_key_value_heads":2,"linear_num_value_heads":32,
                "num_experts":256,"num_experts_per_tok":8,"moe_intermediate_size":512,
                "shared_expert_intermediate_size":512,"vocab_size":248320,
                "tie_word_embeddings":false"#
            ),
            34_700,
            3_000,
        ),
    },
    BuiltIn {
        name: "mlx-community/Qwen3.5-9B-4bit",
        summary: "An all-rounder with a long context on 16 GB",
        purposes: &[Chat, Agents, Images],
        download_bytes: 6_000_000_000,
        layout: Layout::Advised(
            with_delta_layers!(
                r#""model_type":"qwen3_5_text","hidden_size":4096,"num_hidden_layers":32,
                "num_attention_heads":16,"num_key_value_heads":4,"linear_num_value_heads":32,
                "intermediate_size":12288,"vocab_size":248320,"tie_word_embeddings":false"#
            ),
            9_000,
            7_000,
        ),
    },
    BuiltIn {
        name: "mlx-community/Qwen3.5-4B-MLX-4bit",
        summary: "For Macs with 8 GB, and for older chips",
        purposes: &[Chat, Agents, Images],
        download_bytes: 3_100_000_000,
        layout: Layout::Advised(
            with_delta_layers!(
                r#""model_type":"qwen3_5_text","hidden_size":2560,"num_hidden_layers":32,
                "num_attention_heads":16,"num_key_value_heads":4,"linear_num_value_heads":32,
                "intermediate_size":9216,"vocab_size":248320,"tie_word_embeddings":true"#
            ),
            4_200,
            3_600,
        ),
    },
    BuiltIn {
        name: "mlx-community/Qwen4-35B-A3B-4bit",
        summary: "The newest Qwen, with 13 GB that stay on the SSD; its sizes are inferred",
        purposes: &[Chat, Agents],
        download_bytes: 33_400_000_000,
        layout: Layout::Decoder(with_delta_layers!(
            r#""model_type":"qwen4_moe_text","hidden_size":2048,"num_hidden_layers":40,
                "num_attention_heads":16,"num_key_value_heads":2,"linear_num_value_heads":32,
                "num_experts":256,"num_experts_per_tok":8,"moe_intermediate_size":512,
                "shared_expert_intermediate_size":512,"vocab_size":248320,"tie_word_embeddings":false,
                "hc_lowrank":256,"indexer_head_dim":128,"ple_layer_ids":[2],"ple_embed_dim":2560,
                "ngram_vocab_size_base":8000000,"eos_token_id":248044,"quantization":{"bits":4,"group_size":32}"#
        )),
    },
    BuiltIn {
        name: "mlx-community/Qwen3-Coder-Next-4bit",
        summary: "80B with experts, trained for coding agents",
        purposes: &[Agents],
        download_bytes: 44_900_000_000,
        layout: Layout::Decoder(with_delta_layers!(
            r#""model_type":"qwen3_next","hidden_size":2048,"num_hidden_layers":48,
                "num_attention_heads":16,"num_key_value_heads":2,"linear_num_value_heads":32,
                "intermediate_size":5120,"num_experts":512,"num_experts_per_tok":10,
                "moe_intermediate_size":512,"shared_expert_intermediate_size":512,
                "vocab_size":151936,"tie_word_embeddings":false"#
        )),
    },
    BuiltIn {
        name: "mlx-community/Qwen3-Coder-30B-A3B-Instruct-4bit",
        summary: "Trained for coding agents, and answers without reasoning first",
        purposes: &[Agents],
        download_bytes: 17_200_000_000,
        layout: Layout::Decoder(
            r#"{"model_type":"qwen3_moe","hidden_size":2048,"num_hidden_layers":48,
                "num_attention_heads":32,"num_key_value_heads":4,"head_dim":128,
                "intermediate_size":5472,"num_experts":128,"num_experts_per_tok":8,
                "moe_intermediate_size":768,"vocab_size":151936,"tie_word_embeddings":false,
                "rms_norm_eps":1e-6,"max_position_embeddings":262144}"#,
        ),
    },
    BuiltIn {
        name: "mlx-community/gemma-4-31b-it-4bit",
        summary: "Google's largest dense Gemma",
        purposes: &[Chat, Images],
        download_bytes: 18_400_000_000,
        layout: Layout::Decoder(
            r#"{"model_type":"gemma4_text","hidden_size":5376,"num_hidden_layers":60,
                "num_attention_heads":32,"num_key_value_heads":16,"num_global_key_value_heads":4,
                "intermediate_size":21504,"head_dim":256,"global_head_dim":512,
                "sliding_window":1024,"sliding_window_pattern":6,"attention_k_eq_v":true,
                "num_kv_shared_layers":0,"hidden_size_per_layer_input":0,
                "max_position_embeddings":262144}"#,
        ),
    },
    BuiltIn {
        name: "mlx-community/gemma-4-26b-a4b-it-4bit",
        summary: "Gemma with experts, for quick answers",
        purposes: &[Chat, Images],
        download_bytes: 15_400_000_000,
        layout: Layout::Decoder(
            r#"{"model_type":"gemma4_text","hidden_size":2816,"num_hidden_layers":30,
                "num_attention_heads":16,"num_key_value_heads":8,"num_global_key_value_heads":2,
                "intermediate_size":2112,"enable_moe_block":true,"num_experts":128,
                "top_k_experts":8,"moe_intermediate_size":704,"head_dim":256,"global_head_dim":512,
                "sliding_window":1024,"sliding_window_pattern":6,"attention_k_eq_v":true,
                "num_kv_shared_layers":0,"hidden_size_per_layer_input":0,
                "max_position_embeddings":262144}"#,
        ),
    },
    BuiltIn {
        name: "mlx-community/gpt-oss-120b-MXFP4-Q8",
        summary: "OpenAI's large reasoning model",
        purposes: &[Chat, Agents],
        download_bytes: 63_400_000_000,
        layout: Layout::Decoder(
            r#"{"model_type":"gpt_oss","hidden_size":2880,"num_hidden_layers":36,
                "num_attention_heads":64,"num_key_value_heads":8,"head_dim":64,"sliding_window":128,
                "intermediate_size":2880,"num_local_experts":128,"num_experts_per_tok":4,
                "vocab_size":201088,"tie_word_embeddings":false,"rms_norm_eps":1e-5,
                "max_position_embeddings":131072}"#,
        ),
    },
    BuiltIn {
        name: "mlx-community/gpt-oss-20b-MXFP4-Q8",
        summary: "OpenAI's small reasoning model",
        purposes: &[Chat, Agents],
        download_bytes: 12_100_000_000,
        layout: Layout::Decoder(
            r#"{"model_type":"gpt_oss","hidden_size":2880,"num_hidden_layers":24,
                "num_attention_heads":64,"num_key_value_heads":8,"head_dim":64,"sliding_window":128,
                "intermediate_size":2880,"num_local_experts":32,"num_experts_per_tok":4,
                "vocab_size":201088,"tie_word_embeddings":false,"rms_norm_eps":1e-5,
                "max_position_embeddings":131072}"#,
        ),
    },
    BuiltIn {
        name: "mlx-community/Qwen2.5-Coder-7B-4bit",
        summary: "Inline completion on a fast chip",
        purposes: &[Completion],
        download_bytes: 4_300_000_000,
        layout: Layout::Decoder(
            r#"{"model_type":"qwen2","hidden_size":3584,"num_hidden_layers":28,
                "num_attention_heads":28,"num_key_value_heads":4,"intermediate_size":18944,
                "vocab_size":152064,"tie_word_embeddings":false,"rms_norm_eps":1e-6,
                "max_position_embeddings":32768}"#,
        ),
    },
    BuiltIn {
        name: "mlx-community/Qwen2.5-Coder-1.5B-4bit",
        summary: "Inline completion beside a larger model",
        purposes: &[Completion],
        download_bytes: 880_000_000,
        layout: Layout::Decoder(
            r#"{"model_type":"qwen2","hidden_size":1536,"num_hidden_layers":28,
                "num_attention_heads":12,"num_key_value_heads":2,"intermediate_size":8960,
                "vocab_size":151936,"tie_word_embeddings":true,"rms_norm_eps":1e-6,
                "max_position_embeddings":32768}"#,
        ),
    },
    BuiltIn {
        name: "mlx-community/embeddinggemma-300m-8bit",
        summary: "Vectors for many languages and longer passages",
        purposes: &[Embeddings],
        download_bytes: 370_000_000,
        layout: Layout::Encoder(2048, 308),
    },
    BuiltIn {
        name: "sentence-transformers/all-mpnet-base-v2",
        summary: "Vectors for English passages",
        purposes: &[Embeddings],
        download_bytes: 440_000_000,
        layout: Layout::Encoder(384, 109),
    },
    BuiltIn {
        name: "sentence-transformers/all-MiniLM-L6-v2",
        summary: "Small and quick vectors for English sentences",
        purposes: &[Embeddings],
        download_bytes: 90_000_000,
        layout: Layout::Encoder(256, 23),
    },
    BuiltIn {
        name: "cross-encoder/ms-marco-MiniLM-L6-v2",
        summary: "Reranks the results of a search",
        purposes: &[Embeddings],
        download_bytes: 90_000_000,
        layout: Layout::Encoder(512, 23),
    },
];

#[cfg(test)]
pub(crate) mod tests;
