//! Turns a GGUF file into a model folder, once.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use safetensors::Dtype;
use safetensors::tensor::View;
use serde_json::{Value, json};

use crate::gguf::{Gguf, GgufTensor, GgufType};
use crate::quants::{self, GROUP};
use crate::{
    SUPPORTED_MODELS_HINT, StoreError, config_gguf, encoder, generation_config, tokenizer_gguf,
    with_working_encoders,
};

/// GGUF's names of the architectures that the engine runs.
const ARCHITECTURES: [&str; 5] = ["llama", "qwen2", "qwen3", "qwen3moe", "gemma3"];
/// Tensors of vision encoders.
const VISION_TENSORS: [&str; 2] = ["v.", "mm."];

/// Writes `config.json`, `model.safetensors` and the files of the tokenizer into `folder`, which must exist. Quantised
/// tensors become MLX triples, see [`quants::groups`] for what that changes.
///
/// # Errors
/// The file is damaged, of another architecture, or the folder cannot be written.
pub fn import_gguf(file: &Path, folder: &Path) -> Result<(), StoreError> {
    let mut gguf = Gguf::open(file)?;
    keep_text(&mut gguf);
    let plan = plan(&gguf)?;
    write_json(&folder.join("config.json"), &plan.config)?;
    write_tokenizer(&gguf, &plan.tokenizer, folder)?;
    let weights = folder.join("model.safetensors");
    let metadata = std::collections::HashMap::from([("format".to_owned(), "mlx".to_owned())]);
    safetensors::serialize_to_file(plan.tensors, Some(metadata), &weights)
        .map_err(|error| StoreError::invalid(&weights, error.to_string()))
}

/// Contents of the folder that a file becomes; making it reads no tensor data.
pub(crate) struct Plan<'a> {
    pub(crate) config: Value,
    tokenizer: tokenizer_gguf::Tokenizer,
    tensors: BTreeMap<String, Lazy<'a>>,
}

impl Plan<'_> {
    pub(crate) fn weight_bytes(&self) -> u64 {
        let sizes = self.tensors.values().map(|tensor| tensor.data_len() as u64);
        sizes.fold(0, u64::saturating_add)
    }
}

/// Drops the vision encoder, and markers that have no row in the embedding, as `<image_soft_token>` in Ollama's Gemma 3.
pub(crate) fn keep_text(gguf: &mut Gguf) {
    gguf.tensors
        .retain(|name, _| !VISION_TENSORS.iter().any(|part| name.starts_with(part)));
    if let Some(rows) = gguf
        .tensors
        .get("token_embd.weight")
        .map(|tensor| tensor.shape[0])
    {
        tokenizer_gguf::drop_markers_from(gguf, rows as usize);
    }
}

/// Returns the file's architecture, if the engine runs it.
pub(crate) fn architecture(gguf: &Gguf) -> Result<&str, StoreError> {
    let architecture = gguf.text("general.architecture").unwrap_or("unknown");
    // Pooling type 0 is none.
    let pooling = gguf.number(&format!("{architecture}.pooling_type"));
    if encoder::is_encoder_family(architecture) || pooling.is_some_and(|pooling| pooling > 0.0) {
        let problem =
            format!("it is an embedding model or reranker (`{architecture}`), which is not read from GGUF");
        return Err(StoreError::invalid(&gguf.path, with_working_encoders(&problem)));
    }
    if !ARCHITECTURES.contains(&architecture) {
        let problem = format!("the architecture `{architecture}` is not supported: {SUPPORTED_MODELS_HINT}");
        return Err(StoreError::invalid(&gguf.path, problem));
    }
    Ok(architecture)
}

pub(crate) fn plan(gguf: &Gguf) -> Result<Plan<'_>, StoreError> {
    let architecture = architecture(gguf)?;
    let tokenizer = tokenizer_gguf::build(gguf)?;
    let bits_of = |(name, tensor): (&String, &GgufTensor)| {
        let layer = mlx_name(name, architecture)?
            .trim_end_matches(".weight")
            .to_owned();
        Some((layer, tensor.kind.bits()?))
    };
    let quantized = gguf.tensors.iter().filter_map(bits_of).collect();
    let config = config_gguf::config(gguf, architecture, tokenizer.eos, &quantized)?;
    let mut tensors = BTreeMap::new();
    for (name, tensor) in &gguf.tensors {
        let name = mlx_name(name, architecture).ok_or_else(|| {
            let problem =
                format!("unexpected tensor `{name}` for this architecture: {SUPPORTED_MODELS_HINT}");
            StoreError::invalid(&gguf.path, problem)
        })?;
        // GGUF has 1 + weight; the engine adds the 1 itself.
        let less_one = architecture == "gemma3" && name.ends_with("norm.weight");
        if less_one && tensor.kind != GgufType::F32 {
            let problem = format!("`{name}` is not in 32-bit floats: {SUPPORTED_MODELS_HINT}");
            return Err(StoreError::invalid(&gguf.path, problem));
        }
        for part in parts(tensor.kind) {
            let (key, shape) = part_name_and_shape(&name, tensor, *part);
            let view = Lazy {
                gguf,
                less_one,
                tensor,
                part: *part,
                shape,
            };
            tensors.insert(key, view);
        }
    }
    Ok(Plan {
        config,
        tokenizer,
        tensors,
    })
}

/// Writes only `tokenizer.json`, `tokenizer_config.json` and, with end tokens and sampling defaults,
/// `generation_config.json`.
///
/// # Errors
/// The tokenizer is of an unsupported kind, or the folder cannot be written.
pub fn import_tokenizer(gguf: &Gguf, folder: &Path) -> Result<(), StoreError> {
    write_tokenizer(gguf, &tokenizer_gguf::build(gguf)?, folder)
}

fn write_tokenizer(
    gguf: &Gguf,
    tokenizer: &tokenizer_gguf::Tokenizer,
    folder: &Path,
) -> Result<(), StoreError> {
    write_json(&folder.join("tokenizer.json"), &tokenizer.tokenizer)?;
    write_json(&folder.join("tokenizer_config.json"), &tokenizer.config)?;
    let mut generation = generation_config::of_gguf(gguf);
    generation.insert("eos_token_id".to_owned(), json!(tokenizer.ends));
    write_json(&folder.join(generation_config::FILE), &generation.into())
}

fn write_json(path: &Path, value: &Value) -> Result<(), StoreError> {
    let text =
        serde_json::to_vec_pretty(value).map_err(|error| StoreError::invalid(path, error.to_string()))?;
    fs::write(path, text).map_err(StoreError::io(path))
}

/// GGUF's tensor names in the words of transformers; `None` for what the engine does not know.
fn mlx_name(name: &str, architecture: &str) -> Option<String> {
    let fixed = match name {
        "token_embd.weight" => Some("model.embed_tokens.weight"),
        "output_norm.weight" => Some("model.norm.weight"),
        "output.weight" => Some("lm_head.weight"),
        "rope_freqs.weight" => Some("rope_freqs.weight"),
        _ => None,
    };
    if let Some(fixed) = fixed {
        return Some(fixed.to_owned());
    }
    let (layer, rest) = name.strip_prefix("blk.")?.split_once('.')?;
    let (what, suffix) = rest.rsplit_once('.')?;
    let module = match what {
        "attn_norm" => "input_layernorm",
        "ffn_norm" if architecture == "gemma3" => "pre_feedforward_layernorm",
        "post_ffw_norm" => "post_feedforward_layernorm",
        "post_attention_norm" | "ffn_norm" => "post_attention_layernorm",
        "attn_q" => "self_attn.q_proj",
        "attn_k" => "self_attn.k_proj",
        "attn_v" => "self_attn.v_proj",
        "attn_output" => "self_attn.o_proj",
        "attn_q_norm" => "self_attn.q_norm",
        "attn_k_norm" => "self_attn.k_norm",
        "ffn_gate_inp" => "mlp.gate",
        "ffn_gate_exps" => "mlp.switch_mlp.gate_proj",
        "ffn_up_exps" => "mlp.switch_mlp.up_proj",
        "ffn_down_exps" => "mlp.switch_mlp.down_proj",
        "ffn_gate" => "mlp.gate_proj",
        "ffn_up" => "mlp.up_proj",
        "ffn_down" => "mlp.down_proj",
        _ => return None,
    };
    Some(format!("model.layers.{layer}.{module}.{suffix}"))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Part {
    Plain,
    Packed,
    Scales,
    Biases,
}

fn parts(kind: GgufType) -> &'static [Part] {
    match kind.bits() {
        None => &[Part::Plain],
        Some(_) => &[Part::Packed, Part::Scales, Part::Biases],
    }
}

fn part_name_and_shape(name: &str, tensor: &GgufTensor, part: Part) -> (String, Vec<usize>) {
    let mut shape: Vec<usize> = tensor.shape.iter().map(|dim| *dim as usize).collect();
    let columns = shape.last().copied().unwrap_or(0);
    let stem = name.trim_end_matches(".weight");
    let (key, columns) = match part {
        Part::Plain => (name.to_owned(), columns),
        Part::Packed => {
            let packed = columns * tensor.kind.bits().unwrap_or(32) as usize / 32;
            (name.to_owned(), packed)
        }
        Part::Scales => (format!("{stem}.scales"), columns / GROUP),
        Part::Biases => (format!("{stem}.biases"), columns / GROUP),
    };
    if let Some(last) = shape.last_mut() {
        *last = columns;
    }
    (key, shape)
}

/// A tensor that is read and converted when the writer comes to it, so that a large file is
/// never in memory as a whole.
struct Lazy<'a> {
    gguf: &'a Gguf,
    /// Whether one is taken from each number.
    less_one: bool,
    tensor: &'a GgufTensor,
    part: Part,
    shape: Vec<usize>,
}

impl View for Lazy<'_> {
    fn dtype(&self) -> Dtype {
        match (self.part, self.tensor.kind) {
            (Part::Plain, GgufType::F32) => Dtype::F32,
            (Part::Plain, GgufType::BF16) => Dtype::BF16,
            (Part::Packed, _) => Dtype::U32,
            (Part::Plain | Part::Scales | Part::Biases, _) => Dtype::F16,
        }
    }

    fn shape(&self) -> &[usize] {
        &self.shape
    }

    fn data(&self) -> Cow<'_, [u8]> {
        // The header was checked against the file, so this fails only when the file changes
        // under us; the digest of the result would then not be the one of any good import.
        let bytes = self.gguf.data(self.tensor).unwrap_or_default();
        let mut converted = convert(&bytes, self.tensor.kind, self.part);
        if self.less_one {
            for number in converted.as_chunks_mut::<4>().0 {
                *number = (f32::from_le_bytes(*number) - 1.0).to_le_bytes();
            }
        }
        Cow::Owned(converted)
    }

    fn data_len(&self) -> usize {
        let size = match self.dtype() {
            Dtype::F16 | Dtype::BF16 => 2,
            _ => 4,
        };
        self.shape
            .iter()
            .fold(size, |bytes, dim| dim.saturating_mul(bytes))
    }
}

/// Blocks of GGUF into one part of MLX's triple.
fn convert(bytes: &[u8], kind: GgufType, part: Part) -> Vec<u8> {
    let Some(bits) = kind.bits().filter(|_| part != Part::Plain) else {
        return bytes.to_vec();
    };
    let mut out = Vec::with_capacity(bytes.len());
    quants::groups(kind, bytes, |group| match part {
        Part::Scales => out.extend(group.scale.to_le_bytes()),
        Part::Biases => out.extend(group.bias.to_le_bytes()),
        Part::Packed | Part::Plain => quants::pack(&group.codes, bits, &mut out),
    });
    out
}
