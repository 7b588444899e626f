//! Weights of bidirectional encoders.

use mlx_rs::{Array, Dtype};
use pomona_common::ModelTask;
use pomona_store::bidirectional::{BidirectionalConfig, EncoderNames, NormKind, NormNames, UpNames};
use pomona_store::{EncoderConfig, ModelFolder};

use super::{LoadError, Source};
use crate::blocks::linear::Joined;
use crate::blocks::{Embedding, Linear, Rope};
use crate::models::encoder::head::HeadStep;
use crate::models::encoder::layer::{Attention, Heads, Layer, Mlp, Norm, Norms, Reach};
use crate::models::encoder::{Embeddings, Encoder};
use crate::runtime::backend::Backend;

/// Rows of MPNet's relative bias, and the distance from which on they are all the same.
const BIAS_BUCKETS: u32 = 32;
const LONGEST_BIASED_DISTANCE: i32 = 128;

/// An encoder that is being loaded part by part, so that others can run in between.
#[derive(Debug)]
pub(crate) struct EncoderLoading {
    pub(super) source: Source,
    config: EncoderConfig,
    blocks: BidirectionalConfig,
    layers: Vec<Layer>,
    /// Bytes of the folder's weights.
    total: u64,
}

impl EncoderLoading {
    /// Opens the files of a checked folder; `None` if it holds a decoder.
    pub(crate) fn open(folder: &ModelFolder, backend: &Backend) -> Result<Option<Self>, LoadError> {
        let encoder = folder.encoder.as_ref();
        let Some((config, blocks)) = encoder.and_then(|config| Some((config, config.bidirectional?))) else {
            return Ok(None);
        };
        let mut loading = Self {
            source: Source::open(folder, &backend.untuned())?,
            config: config.clone(),
            blocks,
            layers: Vec::new(),
            total: folder.weight_bytes(),
        };
        // `Backend::of_model` knows the type of an encoder only by this tensor.
        if folder.dtype("embeddings.LayerNorm.weight").is_none() {
            loading.source.backend.dtype = loading.dtype(folder, backend);
        }
        Ok(Some(loading))
    }

    /// The type of the files where the back end has it, as for BERT. Gemma's activations overflow f16.
    fn dtype(&self, folder: &ModelFolder, backend: &Backend) -> Dtype {
        let words = self.path(self.blocks.names.words);
        let of = |part: &str| folder.dtype(&format!("{words}.{part}"));
        match of("scales").or_else(|| of("weight")) {
            Some("F32") => Dtype::Float32,
            Some("F16") if backend.is_gpu() && self.blocks.norm != NormKind::Gemma => Dtype::Float16,
            _ => backend.dtype,
        }
    }

    /// Bytes of weights read so far, and in all.
    pub(crate) fn progress(&self) -> (u64, u64) {
        (self.source.read.min(self.total), self.total)
    }

    /// Bytes that the parts so far take in memory.
    pub(crate) fn bytes(&self) -> u64 {
        self.source.loaded
    }

    /// Loads the next layer, or after the last one the embeddings and the head; then it gives the model.
    pub(crate) fn advance(&mut self) -> Result<Option<Encoder>, LoadError> {
        let next = self.layers.len() as u32;
        if next < self.source.config.num_hidden_layers {
            let prefix = format!("{}.{next}.", self.blocks.names.layers);
            let layer = Layer { attention: self.attention(&prefix, next)?, mlp: self.mlp(&prefix)? };
            self.source.finish_part(layer.arrays())?;
            self.layers.push(layer);
            return Ok(None);
        }
        Ok(Some(Encoder {
            embeddings: self.embeddings()?,
            ropes: match self.blocks.position_table {
                Some(_) => Vec::new(),
                None => Rope::of_model(&self.source.config, None, &self.source.backend),
            },
            final_norm: self.optional_norm("", self.blocks.names.final_norm)?,
            head: if self.config.spec.task == ModelTask::Rerank {
                self.classifier()?
            } else {
                self.dense_modules()?
            },
            config: self.config.clone(),
            backend: self.source.backend.clone(),
            layers: std::mem::take(&mut self.layers),
        }))
    }

    fn embeddings(&mut self) -> Result<Embeddings, LoadError> {
        let blocks = self.blocks;
        let (hidden, vocab) = (self.source.config.hidden_size, self.source.config.vocab_size);
        Ok(Embeddings {
            words: self.table(blocks.names.words, vocab, hidden)?,
            scale: (blocks.norm == NormKind::Gemma).then(|| (hidden as f32).sqrt()),
            positions: match blocks.position_table {
                Some(table) => Some((self.table(EncoderNames::POSITIONS, table.rows, hidden)?, table.first)),
                None => None,
            },
            segments: match blocks.type_vocab_size {
                0 => None,
                rows => Some(self.table(EncoderNames::TOKEN_TYPES, rows, hidden)?),
            },
            norm: self.optional_norm("", blocks.names.embedding_norm)?,
        })
    }

    fn attention(&mut self, prefix: &str, layer: u32) -> Result<Attention, LoadError> {
        let (names, config) = (self.blocks.names, self.source.config.clone());
        let (queries, keys, dim) = (config.num_attention_heads, config.num_key_value_heads, config.head_dim);
        let qkv = self.parts(prefix, names.qkv, &[queries * dim, keys * dim, keys * dim])?;
        let mut norm_names = names.attention_norms;
        if layer == 0 && names.embedding_norm.is_some() {
            norm_names.input = None;
        }
        let is_rotary = self.blocks.position_table.is_none();
        Ok(Attention {
            heads: Heads { queries: queries as i32, keys: keys as i32, dim: dim as i32 },
            scale: if is_rotary { config.attention_scale } else { (dim as f32).sqrt().recip() },
            qkv: Joined::new(qkv, self.source.backend.dtype)?,
            qk_norms: match names.qk_norms {
                Some([of_queries, of_keys]) => Some([
                    self.norm(&format!("{prefix}{of_queries}"), dim)?,
                    self.norm(&format!("{prefix}{of_keys}"), dim)?,
                ]),
                None => None,
            },
            rope: Rope::index_of_layer(&config, layer).filter(|_| is_rotary),
            reach: match (config.layer_kind(layer).window(), names.relative_bias) {
                (Some(window), _) => Reach::Window(window.tokens as i32 / 2),
                (None, Some(path)) => Reach::Biased(self.relative_bias(path)?),
                (None, None) => Reach::All,
            },
            out: self.linear(&format!("{prefix}{}", names.out), config.hidden_size, queries * dim)?,
            norms: self.norms(prefix, norm_names)?,
        })
    }

    /// The bias of each head by distance, which all layers share.
    fn relative_bias(&mut self, path: &str) -> Result<Array, LoadError> {
        if let Some(Reach::Biased(table)) = self.layers.first().map(|layer| &layer.attention.reach) {
            return Ok(table.clone());
        }
        let distances = -LONGEST_BIASED_DISTANCE..=LONGEST_BIASED_DISTANCE;
        let buckets: Vec<u32> = distances.map(bucket).collect();
        let heads = self.source.config.num_attention_heads;
        let by_bucket = self.table(path, BIAS_BUCKETS, heads)?;
        let by_distance = by_bucket.lookup(&Array::from_slice(&buckets, &[buckets.len() as i32]))?;
        let table = by_distance.t().contiguous()?;
        self.source.finish_part(vec![&table])?;
        Ok(table)
    }

    fn mlp(&mut self, prefix: &str) -> Result<Mlp, LoadError> {
        let names = self.blocks.names;
        let (hidden, inner) = (self.source.config.hidden_size, self.source.config.intermediate_size);
        let up = match names.up {
            UpNames::Ungated(up) => self.parts(prefix, &[up], &[inner])?,
            UpNames::Gated(parts) => self.parts(prefix, parts, &[inner, inner])?,
        };
        Ok(Mlp {
            up: match <[Linear; 2]>::try_from(up) {
                Ok([gate, up]) => Joined::gate_and_up(gate, up, &self.source.backend)?,
                Err(single) => Joined::new(single, self.source.backend.dtype)?,
            },
            is_gated: matches!(names.up, UpNames::Gated(_)),
            activation: self.blocks.activation,
            down: self.linear(&format!("{prefix}{}", names.down), hidden, inner)?,
            norms: self.norms(prefix, names.mlp_norms)?,
        })
    }

    fn classifier(&mut self) -> Result<Vec<HeadStep>, LoadError> {
        let hidden = self.source.config.hidden_size;
        if let Some(activation) = self.blocks.head_activation {
            return Ok(vec![
                self.head_linear("head.dense", hidden, hidden)?,
                HeadStep::Activate(activation),
                HeadStep::Norm(self.norm("head.norm", hidden)?),
                self.head_linear("classifier", 1, hidden)?,
            ]);
        }
        let [dense, classifier] = if self.source.tensors.contains_key("classifier.out_proj.weight") {
            ["classifier.dense", "classifier.out_proj"]
        } else {
            ["pooler.dense", "classifier"]
        };
        Ok(vec![
            self.head_linear(dense, hidden, hidden)?,
            HeadStep::Tanh,
            self.head_linear(classifier, 1, hidden)?,
        ])
    }

    fn dense_modules(&mut self) -> Result<Vec<HeadStep>, LoadError> {
        let (mut steps, mut input) = (Vec::new(), self.source.config.hidden_size);
        for (number, module) in self.config.dense.clone().into_iter().enumerate() {
            steps.push(self.head_linear(&format!("dense.{number}"), module.width, input)?);
            steps.extend(module.has_tanh.then_some(HeadStep::Tanh));
            input = module.width;
        }
        Ok(steps)
    }

    fn head_linear(&mut self, path: &str, out: u32, input: u32) -> Result<HeadStep, LoadError> {
        let linear = self.linear(path, out, input)?;
        self.source.finish_part(linear.arrays())?;
        Ok(HeadStep::Linear(linear))
    }

    /// Projections of the hidden state to these widths: a matrix for each, or one for all.
    fn parts(&mut self, prefix: &str, names: &[&str], widths: &[u32]) -> Result<Vec<Linear>, LoadError> {
        let hidden = self.source.config.hidden_size;
        let total: [u32; 1] = [widths.iter().sum()];
        let widths = if names.len() == 1 { &total[..] } else { widths };
        let parts = names.iter().zip(widths);
        parts.map(|(name, width)| self.linear(&format!("{prefix}{name}"), *width, hidden)).collect()
    }

    fn linear(&mut self, path: &str, out: u32, input: u32) -> Result<Linear, LoadError> {
        let path = self.path(path);
        self.source.linear(&path, out, input)
    }

    fn table(&mut self, path: &str, rows: u32, width: u32) -> Result<Embedding, LoadError> {
        let path = self.path(path);
        let weight = self.source.weight(&path, rows, width)?;
        self.source.finish_part(weight.arrays())?;
        let dtype = self.source.backend.dtype;
        Ok(Embedding { weight, dtype })
    }

    fn norms(&mut self, prefix: &str, names: NormNames) -> Result<Norms, LoadError> {
        Ok(Norms {
            input: self.optional_norm(prefix, names.input)?,
            output: self.optional_norm(prefix, names.output)?,
            sum: self.optional_norm(prefix, names.sum)?,
        })
    }

    fn optional_norm(&mut self, prefix: &str, name: Option<&str>) -> Result<Option<Norm>, LoadError> {
        let hidden = self.source.config.hidden_size;
        name.map(|name| self.norm(&format!("{prefix}{name}"), hidden)).transpose()
    }

    fn norm(&mut self, path: &str, width: u32) -> Result<Norm, LoadError> {
        let path = self.path(path);
        let is_rms = self.blocks.norm == NormKind::Gemma;
        let mut weight = self.source.vector(&format!("{path}.weight"), width)?;
        if is_rms {
            weight = weight.add(Array::from_f32(1.0).as_dtype(weight.dtype())?)?;
        }
        let bias = match self.blocks.norm {
            NormKind::Layer { has_bias: true } => Some(self.source.vector(&format!("{path}.bias"), width)?),
            NormKind::Layer { has_bias: false } | NormKind::Gemma => None,
        };
        self.source.finish_part(bias.iter().chain([&weight]).collect())?;
        Ok(Norm { weight, bias, is_rms, eps: self.source.config.rms_norm_eps })
    }

    /// A module's path as the files spell it.
    fn path(&self, module: &str) -> String {
        let is_there = |path: &String| self.source.tensors.contains_key(&format!("{path}.weight"));
        let spelled = EncoderNames::spellings(module).into_iter().find(is_there);
        spelled.unwrap_or_else(|| module.to_owned())
    }
}

/// The row of MPNet's relative bias for a key so far after its query. Each direction has 8 rows for single distances,
/// and then two for each doubling (Raffel et al., T5, 2020).
fn bucket(distance: i32) -> u32 {
    let length = distance.unsigned_abs();
    let of_length = match length {
        0..8 => length,
        _ => (8 + (length * length / 64).ilog2()).min(15),
    };
    of_length + if distance > 0 { BIAS_BUCKETS / 2 } else { 0 }
}
