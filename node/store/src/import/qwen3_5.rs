//! Qwen 3.5 and later, with and without experts: `qwen35` and `qwen35moe`.

use std::ops::Range;

use serde_json::{Value, json};

use super::mapping::{self, Mapping, Values};
use super::names;
use crate::config_gguf::Metadata;
use crate::gguf::GgufTensor;

/// Keys beyond the usual ones. Those of M-RoPE and of image tokens do not affect text.
const KEYS: [&str; 18] = [
    "attention.recurrent_layers",
    "expert_shared_feed_forward_length",
    "full_attention_interval",
    "image_token_id",
    "mrope_sections",
    "nextn_predict_layers",
    "norm_top_k_prob",
    "rope.dimension_sections",
    "rope.mrope_interleaved",
    "rope.mrope_section",
    "ssm.conv_kernel",
    "ssm.group_count",
    "ssm.inner_size",
    "ssm.state_size",
    "ssm.time_step_rank",
    "ssm.v_head_reordered",
    "vision_end_token_id",
    "vision_start_token_id",
];

const MODULES: [(&str, &str); 5] = [
    ("ssm_norm", "linear_attn.norm"),
    ("ffn_gate_shexp", "mlp.shared_expert.gate_proj"),
    ("ffn_up_shexp", "mlp.shared_expert.up_proj"),
    ("ffn_down_shexp", "mlp.shared_expert.down_proj"),
    ("ffn_gate_inp_shexp", "mlp.shared_expert_gate"),
];

/// The MTP head's tensors outside its layer. llama.cpp puts them into the layer after the model's last.
const MTP_TENSORS: [(&str, &str); 4] = [
    ("nextn.eh_proj.weight", "mtp.fc.weight"),
    ("nextn.enorm.weight", "mtp.pre_fc_norm_embedding.weight"),
    ("nextn.hnorm.weight", "mtp.pre_fc_norm_hidden.weight"),
    ("nextn.shared_head_norm.weight", "mtp.norm.weight"),
];
const MTP_LAYER: &str = "mtp.layers.0";

struct Layout {
    is_recurrent: Vec<bool>,
    /// Layers of the model and of its MTP heads.
    all_layers: usize,
    /// Rows of an attention layer's keys.
    key_rows: usize,
    key_heads: usize,
    value_heads: usize,
    key_dim: usize,
    value_dim: usize,
    /// Whether value heads take turns by key head. The original keeps those of one key head together.
    is_tiled: bool,
}

pub(super) fn convert<'a>(metadata: &Metadata<'a>) -> Result<(Value, Vec<Mapping<'a>>), String> {
    metadata.check_chat_keys(&KEYS)?;
    let layout = Layout::of(metadata)?;
    let mut tensors = Vec::new();
    for (name, tensor) in &metadata.gguf.tensors {
        tensors.extend(layout.tensors(name, tensor)?);
    }
    let has = |start: &str| tensors.iter().any(|tensor| tensor.name.starts_with(start));
    if has("mtp.") && !has("model.layers.") {
        return Err("it is only an MTP head: pull the model's own file".to_owned());
    }
    Ok((config(metadata, &layout)?, tensors))
}

fn config(metadata: &Metadata<'_>, layout: &Layout) -> Result<Value, String> {
    let head_dim = metadata.head_dim("")?;
    let kind = |is_recurrent: &bool| if *is_recurrent { "linear_attention" } else { "full_attention" };
    let mut rope = metadata.rope(None)?;
    rope["partial_rotary_factor"] = json!(metadata.required("rope.dimension_count")? / head_dim as f64);
    let mut config = metadata.decoder_config(json!({
        "model_type": "qwen3_5",
        "num_hidden_layers": layout.is_recurrent.len(),
        "layer_types": layout.is_recurrent.iter().map(kind).collect::<Vec<_>>(),
        "num_key_value_heads": metadata.largest("attention.head_count_kv")?,
        "head_dim": head_dim,
        "rope_parameters": rope,
        "linear_num_key_heads": layout.key_heads,
        "linear_num_value_heads": layout.value_heads,
        "linear_key_head_dim": layout.key_dim,
        "linear_value_head_dim": layout.value_dim,
        "linear_conv_kernel_dim": metadata.count("ssm.conv_kernel")?,
    }))?;
    if metadata.optional("expert_count").is_none_or(|count| count == 0.0) {
        config["intermediate_size"] = json!(metadata.count("feed_forward_length")?);
        return Ok(config);
    }
    config["model_type"] = json!("qwen3_5_moe");
    config["num_experts"] = json!(metadata.count("expert_count")?);
    config["num_experts_per_tok"] = json!(metadata.count("expert_used_count")?);
    config["moe_intermediate_size"] = json!(metadata.count("expert_feed_forward_length")?);
    config["shared_expert_intermediate_size"] = json!(metadata.count("expert_shared_feed_forward_length")?);
    config["norm_topk_prob"] = json!(metadata.optional("norm_top_k_prob") != Some(0.0));
    Ok(config)
}

/// Finds the delta layers by llama.cpp's list, by Ollama's key heads of 0, or by their interval.
fn recurrent_layers(metadata: &Metadata<'_>) -> Result<Vec<bool>, String> {
    let of_head = metadata.optional("nextn_predict_layers").unwrap_or(0.0) as usize;
    let layers = metadata.layers()?.saturating_sub(of_head);
    let listed = metadata.list("attention.recurrent_layers");
    let kv_heads = metadata.list("attention.head_count_kv").filter(|heads| heads.contains(&0.0));
    let interval = metadata.optional("full_attention_interval").unwrap_or(4.0) as usize;
    let is_recurrent = |layer: usize| match (listed, kv_heads) {
        (Some(listed), _) => listed.get(layer).map(|flag| *flag != 0.0),
        (None, Some(heads)) => heads.get(layer).map(|heads| *heads == 0.0),
        (None, None) => Some(!(layer + 1).is_multiple_of(interval)),
    };
    let kinds: Option<Vec<bool>> = (0..layers).map(is_recurrent).collect();
    kinds.ok_or_else(|| format!("its metadata lists the kinds of fewer than {layers} layers"))
}

impl Layout {
    fn of(metadata: &Metadata<'_>) -> Result<Self, String> {
        let size = |key: &str| metadata.count(key).map(|count| count as usize);
        let (key_heads, value_heads) = (size("ssm.group_count")?, size("ssm.time_step_rank")?);
        let values = size("ssm.inner_size")?;
        if !value_heads.is_multiple_of(key_heads) || !values.is_multiple_of(value_heads) {
            return Err(format!(
                "its delta layers have {key_heads} key heads, {value_heads} value heads and {values} values, which \
                 do not divide"
            ));
        }
        Ok(Self {
            is_recurrent: recurrent_layers(metadata)?,
            all_layers: metadata.layers()?,
            key_rows: (metadata.largest("attention.head_count_kv")? * metadata.head_dim("")?) as usize,
            key_heads,
            value_heads,
            key_dim: size("ssm.state_size")?,
            value_dim: values / value_heads,
            is_tiled: metadata.optional("ssm.v_head_reordered") != Some(0.0),
        })
    }

    fn tensors<'a>(&self, name: &str, source: &'a GgufTensor) -> Result<Vec<Mapping<'a>>, String> {
        if name.starts_with("mtp.") {
            return Ok(self.of_ollamas_head(name, source));
        }
        let found = match names::of_layer(name) {
            None => names::decoder(name, &[]).map(|stored| vec![Mapping::new(stored, source)]),
            Some((layer, rest)) => {
                let path = format!("model.layers.{layer}");
                match self.is_recurrent.get(layer) {
                    Some(true) => match self.of_delta(&path, rest, source)? {
                        None => self.of_layer(&path, rest, source)?,
                        found => found,
                    },
                    Some(false) => self.of_layer(&path, rest, source)?,
                    None => (layer < self.all_layers).then(|| self.of_head(layer, rest, source)),
                }
            }
        };
        found.ok_or_else(|| names::unexpected(name))
    }

    /// Maps what is known of the first head's tensors. No answer depends on a head, so nothing of it is refused.
    fn of_head<'a>(&self, layer: usize, name: &str, source: &'a GgufTensor) -> Vec<Mapping<'a>> {
        if layer != self.is_recurrent.len() {
            return Vec::new();
        }
        match MTP_TENSORS.iter().find(|(known, _)| *known == name) {
            Some((_, stored)) => vec![Mapping::new((*stored).to_owned(), source)],
            None => self.of_head_layer(name, source),
        }
    }

    fn of_head_layer<'a>(&self, name: &str, source: &'a GgufTensor) -> Vec<Mapping<'a>> {
        let found = self.of_layer(MTP_LAYER, name, source);
        found.ok().flatten().unwrap_or_default()
    }

    /// Ollama 0.24 keeps the names outside the head's layer and of single experts, and adds no 1 to those norms.
    fn of_ollamas_head<'a>(&self, name: &str, source: &'a GgufTensor) -> Vec<Mapping<'a>> {
        let unchanged = Mapping::new(name.to_owned(), source);
        match name.strip_prefix("mtp.layers.0.") {
            Some(rest) if rest.starts_with("mlp.experts.") => vec![unchanged],
            Some(rest) => self.of_head_layer(rest, source),
            None if !MTP_TENSORS.iter().any(|(_, stored)| *stored == name) => Vec::new(),
            None if name.contains("norm") => vec![unchanged.with_values(Values::PlusOne)],
            None => vec![unchanged],
        }
    }

    /// Maps the tensors of attention, norms and MLPs.
    fn of_layer<'a>(
        &self,
        path: &str,
        name: &str,
        source: &'a GgufTensor,
    ) -> Result<Option<Vec<Mapping<'a>>>, String> {
        if let Some(part) = name.strip_prefix("attn_qkv.") {
            return mapping::split_qkv(source, path, part, self.key_rows).map(Some);
        }
        if name == "ffn_gate_up_exps.weight" {
            return mapping::split_experts(source, &format!("{path}.mlp.switch_mlp")).map(Some);
        }
        Ok(names::in_layer(name, &MODULES).map(|stored| {
            let mapping = Mapping::new(format!("{path}.{stored}"), source);
            match (name, mapping.shape()) {
                // llama.cpp saves its one row as a vector.
                ("ffn_gate_inp_shexp.weight", &[columns]) => vec![mapping.with_shape(vec![1, columns])],
                _ => vec![mapping],
            }
        }))
    }

    /// Maps the tensors of a delta layer that have value heads.
    fn of_delta<'a>(
        &self,
        path: &str,
        name: &str,
        source: &'a GgufTensor,
    ) -> Result<Option<Vec<Mapping<'a>>>, String> {
        let (heads, dim) = (self.value_heads, self.value_dim);
        let (keys, values) = (2 * self.key_heads * self.key_dim, heads * dim);
        let channels = keys + values;
        // Along `axis`, which has `length` entries, takes `kept` as it is, and then the heads that follow it.
        let take = |stored: &str, axis: usize, length: usize, kept: Range<usize>, width: usize| {
            let mapping = Mapping::new(format!("{path}.linear_attn.{stored}"), source);
            if mapping.length(axis) != length {
                return Err(mapping.misshapen());
            }
            let heads = self.heads(kept.end, width);
            mapping.selecting(axis, kept.chain(heads))
        };
        Ok(Some(match name {
            "attn_qkv.weight" => vec![take("in_proj_qkv.weight", 0, channels, 0..keys, dim)?],
            "attn_gate.weight" => vec![take("in_proj_z.weight", 0, values, 0..0, dim)?],
            "attn_qkv_gate.weight" => vec![
                take("in_proj_qkv.weight", 0, channels + values, 0..keys, dim)?,
                take("in_proj_z.weight", 0, channels + values, channels..channels, dim)?,
            ],
            "ssm_beta.weight" => vec![take("in_proj_b.weight", 0, heads, 0..0, 1)?],
            "ssm_alpha.weight" => vec![take("in_proj_a.weight", 0, heads, 0..0, 1)?],
            "ssm_beta_alpha.weight" => vec![
                take("in_proj_b.weight", 0, 2 * heads, 0..0, 1)?,
                take("in_proj_a.weight", 0, 2 * heads, heads..heads, 1)?,
            ],
            // GGUF has -exp(A_log).
            "ssm_a" => vec![take("A_log", 0, heads, 0..0, 1)?.with_values(Values::LogOfNegated)],
            "ssm_dt" | "ssm_dt.bias" => vec![take("dt_bias", 0, heads, 0..0, 1)?],
            "ssm_out.weight" => vec![take("out_proj.weight", 1, values, 0..0, dim)?],
            "ssm_conv1d.weight" => {
                let weights = take("conv1d.weight", 0, channels, 0..keys, dim)?;
                // MLX's shape tells the engine that the norms have their 1, as GGUF's do.
                let shape = vec![channels, weights.length(1), 1];
                vec![weights.with_shape(shape)]
            }
            _ => return Ok(None),
        }))
    }

    /// Returns the file's entries of the value heads in the original order. They begin at `start`, `width` for each.
    fn heads(&self, start: usize, width: usize) -> impl Iterator<Item = usize> {
        let (key_heads, is_tiled) = (self.key_heads, self.is_tiled);
        let shared = self.value_heads / key_heads;
        (0..self.value_heads).flat_map(move |head| {
            let place = if is_tiled { head % shared * key_heads + head / shared } else { head };
            start + place * width..start + (place + 1) * width
        })
    }
}
