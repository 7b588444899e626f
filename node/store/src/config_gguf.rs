//! `config.json` from the metadata of a GGUF file. Every key of the architecture either has its place here or refuses the file:
//! one that is not understood changes the arithmetic.

use serde_json::{Value, json};

use crate::gguf::{Gguf, MetaValue};
use crate::{SUPPORTED_MODELS_HINT, with_working_encoders};

/// Keys that are read below, or that say nothing of the arithmetic.
const KNOWN_KEYS: [&str; 25] = [
    "attention.causal",
    "attention.head_dim",
    "attention.head_count",
    "attention.head_count_kv",
    "attention.key_length",
    "attention.layer_norm_epsilon",
    "attention.layer_norm_rms_epsilon",
    "attention.sliding_window",
    "attention.value_length",
    "block_count",
    "context_length",
    "embedding_length",
    "expert_count",
    "expert_feed_forward_length",
    "expert_used_count",
    "feed_forward_length",
    "rope.dimension_count",
    "rope.freq_base",
    "rope.scale_linear",
    "rope.scaling.factor",
    "rope.scaling.finetuned",
    "rope.scaling.original_context_length",
    "rope.scaling.type",
    "tensor_data_layout",
    "vocab_size",
];

/// As [`KNOWN_KEYS`], of Gemma 3. Ollama's files have their own names, and a softcap that this model does not use.
const GEMMA3_KEYS: [&str; 5] = [
    "attention.sliding_window_pattern",
    "final_logit_softcapping",
    "rope.freq_base_swa",
    "rope.global.freq_base",
    "rope.local.freq_base",
];

/// Keys of features that the engine lacks, with the values at which a feature is off.
const NEUTRAL_VALUES: [(&str, &[f64]); 11] = [
    ("attention.clamp_kqv", &[0.0]),
    ("attention.max_alibi_bias", &[0.0]),
    ("attn_logit_softcapping", &[0.0]),
    ("expert_group_count", &[0.0, 1.0]),
    ("expert_group_used_count", &[0.0, 1.0]),
    ("expert_shared_count", &[0.0]),
    ("expert_shared_feed_forward_length", &[0.0]),
    ("expert_weights_scale", &[0.0, 1.0]),
    ("final_logit_softcapping", &[0.0]),
    ("leading_dense_block_count", &[0.0]),
    ("nextn_predict_layers", &[0.0]),
];

/// Keys that [`Metadata::rope`] reads beyond [`KNOWN_KEYS`], with their names in `config.json`.
const YARN_KEYS: [(&str, &str); 3] = [
    ("rope.scaling.yarn_beta_fast", "beta_fast"),
    ("rope.scaling.yarn_beta_slow", "beta_slow"),
    ("rope.scaling.yarn_truncate", "truncate"),
];

/// Bound of sizes and counts, so that the product of two cannot overflow.
const MAX_COUNT: f64 = 16_777_216.0;
const MAX_LAYERS: u64 = 1024;

/// The metadata of a file, with keys relative to its architecture.
pub(crate) struct Metadata<'a> {
    pub(crate) gguf: &'a Gguf,
    pub(crate) architecture: &'a str,
}

#[derive(Clone, Copy)]
struct Dimensions {
    hidden: f64,
    heads: f64,
    head_dim: f64,
}

impl Metadata<'_> {
    /// Builds `config.json` of Llama, Qwen 2, Qwen 3 and Gemma 3, without end token and quantisation.
    pub(crate) fn config(&self) -> Result<Value, String> {
        self.check_keys(match self.architecture {
            "gemma3" => &GEMMA3_KEYS[..],
            _ => &[],
        })?;
        self.check_features()?;
        let vocab = self.vocab_size()?;
        let dimensions = self.dimensions()?;
        let mut config = self.common_fields(dimensions, vocab)?;
        match self.architecture {
            "qwen3moe" => self.add_expert_fields(&mut config)?,
            "gemma3" => self.add_gemma3_fields(&mut config, dimensions),
            _ => {}
        }
        if let Some(window) = self.optional("attention.sliding_window").filter(|window| *window > 0.0) {
            config["sliding_window"] = json!(window as u64);
        }
        // Ollama's files of multimodal Gemma 3 do not say that their positions are divided by 8.
        let has_vision = self.gguf.meta.keys().any(|key| key.starts_with("gemma3.vision."));
        let factor = linear_scaling(self.gguf, self.architecture)?;
        if let Some(factor) = factor.or(has_vision.then_some(8.0)) {
            config["rope_scaling"] = json!({ "rope_type": "linear", "factor": factor });
        }
        Ok(config)
    }

    pub(crate) fn optional(&self, key: &str) -> Option<f64> {
        self.gguf.number(&format!("{}.{key}", self.architecture))
    }

    pub(crate) fn required(&self, key: &str) -> Result<f64, String> {
        let architecture = self.architecture;
        self.optional(key)
            .ok_or_else(|| format!("metadata `{architecture}.{key}` is missing or not a single number"))
    }

    /// Returns a size or count of at least 1.
    pub(crate) fn count(&self, key: &str) -> Result<u64, String> {
        self.in_range(key, self.required(key)?)
    }

    fn in_range(&self, key: &str, count: f64) -> Result<u64, String> {
        if (1.0..=MAX_COUNT).contains(&count) {
            Ok(count as u64)
        } else {
            Err(format!("metadata `{}.{key}` is {count}, expected 1 to {MAX_COUNT}", self.architecture))
        }
    }

    pub(crate) fn layers(&self) -> Result<usize, String> {
        match self.count("block_count")? {
            layers @ ..=MAX_LAYERS => Ok(layers as usize),
            layers => Err(format!("it has {layers} layers, more than {MAX_LAYERS}")),
        }
    }

    pub(crate) fn list(&self, key: &str) -> Option<&[f64]> {
        match self.gguf.meta.get(&format!("{}.{key}", self.architecture)) {
            Some(MetaValue::Numbers(numbers)) => Some(numbers),
            _ => None,
        }
    }

    /// Returns a count, or the largest of a list of them.
    pub(crate) fn largest(&self, key: &str) -> Result<u64, String> {
        match self.list(key) {
            Some(counts) => self.in_range(key, counts.iter().copied().fold(0.0, f64::max)),
            None => self.count(key),
        }
    }

    /// Returns a count, or the one that a list has for all of these layers.
    pub(crate) fn common_to(&self, key: &str, layers: impl Iterator<Item = usize>) -> Result<u64, String> {
        let Some(counts) = self.list(key) else {
            return self.count(key);
        };
        let mut counts = layers.map(|layer| counts.get(layer).copied().unwrap_or(0.0));
        let Some(first) = counts.next() else {
            return self.largest(key);
        };
        if counts.all(|count| count == first) {
            self.in_range(key, first)
        } else {
            Err(format!("`{}.{key}` differs between layers of one kind: not supported", self.architecture))
        }
    }

    /// Returns the width of keys and values, by the keys that end in `suffix`.
    pub(crate) fn head_dim(&self, suffix: &str) -> Result<u64, String> {
        let head_dim = self.count(&format!("attention.key_length{suffix}"))?;
        self.check_equals(&format!("attention.value_length{suffix}"), head_dim)?;
        Ok(head_dim)
    }

    /// Refuses a key that is there and differs from the width of a head.
    pub(crate) fn check_equals(&self, key: &str, head_dim: u64) -> Result<(), String> {
        match self.optional(key).filter(|value| *value != head_dim as f64) {
            None => Ok(()),
            Some(other) => Err(format!(
                "`{}.{key}` is {other} with heads of {head_dim}: not supported",
                self.architecture
            )),
        }
    }

    /// Builds `rope_parameters`. `usual` is the type of a scaling that has only a factor.
    pub(crate) fn rope(&self, usual: Option<&str>) -> Result<Value, String> {
        let mut rope = json!({ "rope_type": "default", "rope_theta": self.required("rope.freq_base")? });
        let named = self.gguf.text(&format!("{}.rope.scaling.type", self.architecture));
        if named.or(usual) != Some("yarn") {
            if let Some(factor) = linear_scaling(self.gguf, self.architecture)? {
                rope["rope_type"] = json!("linear");
                rope["factor"] = json!(factor);
            }
            return Ok(rope);
        }
        let Some(factor) = self.optional("rope.scaling.factor").filter(|factor| *factor > 0.0) else {
            return Ok(rope);
        };
        let original = self.optional("rope.scaling.original_context_length");
        let original = match original.filter(|tokens| *tokens > 0.0) {
            Some(tokens) => tokens,
            // gpt-oss names its stretched context, and Qwen the one that it was trained on.
            None if usual.is_some() => self.required("context_length")? / factor,
            None => self.required("context_length")?,
        };
        rope["rope_type"] = json!("yarn");
        rope["factor"] = json!(factor);
        rope["original_max_position_embeddings"] = json!(original as u64);
        for (key, name) in YARN_KEYS {
            match self.optional(key) {
                Some(flag) if name == "truncate" => rope[name] = json!(flag != 0.0),
                Some(value) => rope[name] = json!(value),
                None => {}
            }
        }
        Ok(rope)
    }

    /// Adds the fields that every chat model has to those of its family.
    pub(crate) fn decoder_config(&self, mut config: Value) -> Result<Value, String> {
        config["hidden_size"] = json!(self.count("embedding_length")?);
        config["num_attention_heads"] = json!(self.count("attention.head_count")?);
        config["max_position_embeddings"] = json!(self.count("context_length")?);
        config["rms_norm_eps"] = json!(self.required("attention.layer_norm_rms_epsilon")?);
        config["tie_word_embeddings"] = json!(!self.gguf.tensors.contains_key("output.weight"));
        config["vocab_size"] = json!(self.vocab_size()?);
        Ok(config)
    }

    /// As [`Metadata::check_keys`], for a causal model whose configuration has [`Metadata::rope`].
    pub(crate) fn check_chat_keys(&self, own_keys: &[&str]) -> Result<(), String> {
        self.check_keys(&[own_keys, &YARN_KEYS.map(|(key, _)| key)[..]].concat())?;
        self.check_causal()
    }

    /// Refuses keys of the architecture that are neither usual nor among `own_keys`.
    pub(crate) fn check_keys(&self, own_keys: &[&str]) -> Result<(), String> {
        let architecture = self.architecture;
        // Text does not need the towers.
        let is_of_tower =
            |rest: &str| ["vision.", "audio.", "mm."].iter().any(|tower| rest.starts_with(tower));
        let is_off = |rest: &str| {
            let neutral = NEUTRAL_VALUES.iter().find(|(key, _)| *key == rest);
            neutral.zip(self.optional(rest)).is_some_and(|((_, off), value)| off.contains(&value))
        };
        let known = |key: &String| {
            key.strip_prefix(architecture).and_then(|rest| rest.strip_prefix('.')).is_none_or(|rest| {
                KNOWN_KEYS.contains(&rest) || own_keys.contains(&rest) || is_of_tower(rest) || is_off(rest)
            })
        };
        if let Some(unknown) = self.gguf.meta.keys().find(|key| !known(key)) {
            return Err(format!(
                "`{unknown}` is not supported, and without it answers would be wrong: {SUPPORTED_MODELS_HINT}"
            ));
        }
        Ok(())
    }

    /// Refuses embedding models, and experts in an architecture that runs only dense.
    fn check_features(&self) -> Result<(), String> {
        let architecture = self.architecture;
        let has_experts = architecture == "qwen3moe";
        if !has_experts && self.optional("expert_count").is_some_and(|count| count > 0.0) {
            return Err(format!(
                "`{architecture}` with a mixture of experts is not supported: {SUPPORTED_MODELS_HINT}"
            ));
        }
        self.check_causal()
    }

    fn check_causal(&self) -> Result<(), String> {
        if self.optional("attention.causal") == Some(0.0) {
            return Err(with_working_encoders(
                "it is an embedding model (non-causal attention) that is not read from GGUF",
            ));
        }
        Ok(())
    }

    /// Returns the number of rows of the embedding, which must cover the tokenizer.
    pub(crate) fn vocab_size(&self) -> Result<u64, String> {
        let embedding = self.gguf.tensors.get("token_embd.weight");
        let vocab = embedding.ok_or("tensor `token_embd.weight` is missing")?.shape[0];
        let tokens = match self.gguf.meta.get("tokenizer.ggml.tokens") {
            Some(MetaValue::Texts(tokens)) => tokens.len() as u64,
            _ => 0,
        };
        if tokens > vocab {
            return Err(format!(
                "its tokenizer has {tokens} tokens and the model {vocab}: they do not belong together, take another file"
            ));
        }
        Ok(vocab)
    }

    fn dimensions(&self) -> Result<Dimensions, String> {
        let architecture = self.architecture;
        let heads = self.required("attention.head_count")?;
        let hidden = self.required("embedding_length")?;
        let head_dim = self.optional("attention.key_length").unwrap_or(hidden / heads.max(1.0));
        for key in ["attention.value_length", "rope.dimension_count"] {
            if let Some(other) = self.optional(key).filter(|value| *value != head_dim) {
                return Err(format!(
                    "`{architecture}.{key}` is {other} with heads of {head_dim}: not supported"
                ));
            }
        }
        Ok(Dimensions { hidden, heads, head_dim })
    }

    /// Builds the fields that every architecture has.
    fn common_fields(&self, dimensions: Dimensions, vocab: u64) -> Result<Value, String> {
        let architecture = self.architecture;
        let Dimensions { hidden, heads, head_dim } = dimensions;
        let context = self.required("context_length")?;
        Ok(json!({
            "architectures": [match architecture {
                "qwen2" => "Qwen2ForCausalLM",
                "qwen3" => "Qwen3ForCausalLM",
                "qwen3moe" => "Qwen3MoeForCausalLM",
                "gemma3" => "Gemma3ForCausalLM",
                _ => "LlamaForCausalLM",
            }],
            "model_type": match architecture {
                "qwen3moe" => "qwen3_moe",
                "gemma3" => "gemma3_text",
                other => other,
            },
            "hidden_size": hidden as u64,
            "intermediate_size": self.required("feed_forward_length")? as u64,
            "num_hidden_layers": self.required("block_count")? as u64,
            "num_attention_heads": heads as u64,
            "num_key_value_heads": self.optional("attention.head_count_kv").unwrap_or(heads) as u64,
            "head_dim": head_dim as u64,
            "max_position_embeddings": context as u64,
            "rms_norm_eps": match architecture {
                "gemma3" => self.optional("attention.layer_norm_rms_epsilon").unwrap_or(1e-6),
                _ => self.required("attention.layer_norm_rms_epsilon")?,
            },
            "rope_theta": self.optional("rope.freq_base").unwrap_or(10_000.0),
            // Rows of Llama's queries and keys are stored for interleaved pairs.
            "rope_traditional": architecture == "llama",
            "tie_word_embeddings": !self.gguf.tensors.contains_key("output.weight"),
            "vocab_size": vocab,
            // The import fills it in; its place here keeps the digests of earlier imports.
            "eos_token_id": null,
        }))
    }

    fn add_expert_fields(&self, config: &mut Value) -> Result<(), String> {
        config["num_experts"] = json!(self.required("expert_count")? as u64);
        config["num_experts_per_tok"] = json!(self.required("expert_used_count")? as u64);
        config["moe_intermediate_size"] = json!(self.required("expert_feed_forward_length")? as u64);
        config["norm_topk_prob"] = json!(true);
        Ok(())
    }

    fn add_gemma3_fields(&self, config: &mut Value, dimensions: Dimensions) {
        let Dimensions { hidden, heads, head_dim } = dimensions;
        config["hidden_activation"] = json!("gelu_pytorch_tanh");
        // Files do not say that Gemma 3 27B scales by hidden size / heads, and the others by the width of a head.
        let is_largest = hidden > 5000.0;
        let scalar = if is_largest { hidden / heads } else { head_dim };
        // transformers refuses a float here.
        config["query_pre_attn_scalar"] = json!(scalar as u32);
        let theta = self.optional("rope.freq_base").or_else(|| self.optional("rope.global.freq_base"));
        config["rope_theta"] = json!(theta.unwrap_or(1e6));
        let local_theta =
            self.optional("rope.freq_base_swa").or_else(|| self.optional("rope.local.freq_base"));
        config["rope_local_base_freq"] = json!(local_theta.unwrap_or(1e4));
        if let Some(pattern) = self.optional("attention.sliding_window_pattern") {
            config["sliding_window_pattern"] = json!(pattern as u64);
        }
    }
}

/// The factor by which positions are divided.
fn linear_scaling(gguf: &Gguf, architecture: &str) -> Result<Option<f64>, String> {
    let key = |rest: &str| format!("{architecture}.rope.{rest}");
    let factor = gguf.number(&key("scaling.factor"));
    let factor = factor.or_else(|| gguf.number(&key("scale_linear")));
    match gguf.text(&key("scaling.type")) {
        Some("none") => Ok(None),
        // Without a type it is this one.
        None | Some("linear") => Ok(factor.filter(|factor| *factor != 0.0 && *factor != 1.0)),
        Some(other) => Err(format!("rope scaling of type `{other}` is not supported for this architecture")),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::gguf::{GgufTensor, GgufType};

    /// The configuration of a small model with one more key, or with another value for one; the key says of which kind.
    fn with(key: &str, value: MetaValue) -> Result<Value, String> {
        let architecture = match key.split_once('.') {
            Some((architecture, _)) if architecture.starts_with("qwen") || architecture == "gemma3" => {
                architecture
            }
            _ => "llama",
        };
        let numbers = [
            ("attention.head_count", 4),
            ("attention.key_length", 16),
            ("block_count", 2),
            ("context_length", 8192),
            ("embedding_length", 64),
            ("feed_forward_length", 96),
            ("expert_used_count", 2),
            ("expert_feed_forward_length", 32),
        ];
        let numbers = numbers.map(|(key, value)| (format!("{architecture}.{key}"), MetaValue::Int(value)));
        let mut meta = BTreeMap::from(numbers);
        let epsilon = format!("{architecture}.attention.layer_norm_rms_epsilon");
        meta.insert(epsilon, MetaValue::Float(1e-5));
        meta.insert(key.to_owned(), value);
        let embedding = GgufTensor { kind: GgufType::F32, shape: vec![3, 64], file: 0, offset: 0, bytes: 0 };
        let tensors = BTreeMap::from([("token_embd.weight".to_owned(), embedding)]);
        let gguf = &Gguf::of(meta, tensors);
        Metadata { gguf, architecture }.config()
    }

    #[test]
    fn gguf_architectures_are_distinguished() -> Result<(), String> {
        let experts = with("qwen3moe.expert_count", MetaValue::Int(8))?;
        assert_eq!(experts["model_type"], "qwen3_moe");
        assert_eq!((&experts["num_experts"], &experts["num_experts_per_tok"]), (&json!(8), &json!(2)));
        let dense = with("qwen2.rope.freq_base", MetaValue::Float(1e6))?;
        assert_eq!((&dense["model_type"], &dense["rope_theta"]), (&json!("qwen2"), &json!(1e6)));
        assert_eq!((&dense["rope_traditional"], &dense["num_experts"]), (&json!(false), &Value::Null));
        let gemma = with("gemma3.attention.sliding_window", MetaValue::Int(512))?;
        assert_eq!((&gemma["model_type"], &gemma["sliding_window"]), (&json!("gemma3_text"), &json!(512)));
        assert_eq!(gemma["query_pre_attn_scalar"], json!(16));
        Ok(())
    }

    #[test]
    fn numeric_options_are_applied_or_rejected_by_name() {
        let text = |text: &str| MetaValue::Text(text.to_owned());
        let linear = with("llama.rope.scaling.factor", MetaValue::Float(4.0));
        assert_eq!(
            linear.map(|config| config["rope_scaling"].clone()),
            Ok(json!({ "rope_type": "linear", "factor": 4.0 }))
        );
        let window = with("llama.attention.sliding_window", MetaValue::Int(4096));
        assert_eq!(window.map(|config| config["sliding_window"].clone()), Ok(json!(4096)));
        for (key, value, word) in [
            ("llama.rope.scaling.type", text("yarn"), "`yarn`"),
            ("llama.attention.scale", MetaValue::Float(0.5), "`llama.attention.scale`"),
            ("llama.expert_count", MetaValue::Int(8), "experts"),
            ("llama.rope.dimension_count", MetaValue::Int(8), "rope.dimension_count"),
            ("llama.attention.causal", MetaValue::Int(0), "embedding model"),
            ("tokenizer.ggml.tokens", MetaValue::Texts(vec![String::new(); 4]), "4 tokens and the model 3"),
        ] {
            assert!(with(key, value).is_err_and(|why| why.contains(word)), "{key}");
        }
    }
}
