//! Weights of a checked folder into a model.

mod adapter;
mod encoder;
mod experts;
mod latent;
mod linear_attention;
mod mixers;
mod mtp;
mod rotation;
mod self_attention;
mod single_block;
mod streams;
mod yes_no;

use std::collections::HashMap;
use std::path::Path;

use mlx_rs::error::Exception;
use mlx_rs::transforms::eval;
use mlx_rs::{Array, Dtype};
use pomona_store::ngram_table::NgramReader;
use pomona_store::quantization::Mode;
use pomona_store::{DecoderConfig, ModelFolder, Packing, names};

use crate::blocks::linear::{Joined, Weight};
use crate::blocks::quantized::Quantized;
use crate::blocks::{Embedding, Linear, Rope};
use crate::layers::delta::SharedKernel;
use crate::models::decoder::{Decoder, Layer, Mlp, PerLayerEmbeddings, PerLayerInput};
use crate::runtime::backend::Backend;
pub(crate) use encoder::EncoderLoading;
use yes_no::YesNo;

/// Why a folder does not become a model.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// A tensor that the configuration asks for is not there.
    #[error("tensor `{0}` is missing")]
    Missing(String),
    /// A tensor has another shape than the configuration says.
    #[error("tensor `{name}` has shape {got:?}, expected {want:?}")]
    Shape {
        name: String,
        got: Vec<i32>,
        /// The shape it should have.
        want: Vec<i32>,
    },
    /// MLX would load it, and fail at the first step.
    #[error("`{name}` is quantised in groups of {size}, but MLX's kernels take 32, 64 or 128")]
    GroupSize { name: String, size: u32 },
    /// The signs of a Hadamard rotation are other numbers.
    #[error("tensor `{0}` has other numbers than 1 and -1")]
    Signs(String),
    #[error("the adapter's `{0}` belongs to a layer that takes none: {merge}", merge = pomona_store::adapter::MERGE)]
    Unapplied(String),
    /// A file cannot be mapped.
    #[error("{0} cannot be read as safetensors")]
    File(String),
    #[error(
        "another program has changed {0} since the model was loaded: `pomona stop MODEL` has it loaded again"
    )]
    Changed(String),
    #[error("MLX failed while loading")]
    Mlx(#[from] Exception),
}

/// Loads a model in one go.
///
/// # Errors
/// What is missing or does not fit.
pub fn load(folder: &ModelFolder, backend: &Backend) -> Result<Decoder, LoadError> {
    let mut loading = Loading::open(folder, backend)?;
    loop {
        if let Some(decoder) = loading.advance()? {
            return Ok(decoder);
        }
    }
}

/// Checks that a model could be loaded, without reading the numbers of its weights.
///
/// # Errors
/// What is missing or does not fit.
pub fn check(folder: &ModelFolder, backend: &Backend) -> Result<(), LoadError> {
    if let Some(mut loading) = EncoderLoading::open(folder, backend)? {
        loading.source.reads = false;
        while loading.advance()?.is_none() {}
        return Ok(());
    }
    let mut loading = Loading::open(folder, backend)?;
    loading.source.reads = false;
    while loading.advance()?.is_none() {}
    Ok(())
}

/// A model that is being loaded part by part, so that others can run in between.
#[derive(Debug)]
pub struct Loading {
    source: Source,
    embedding: Option<Embedding>,
    layers: Vec<Layer>,
    /// Bytes of the folder's weights.
    total: u64,
    wants_mtp_head: bool,
    /// The tensors of a head in a file of its own.
    separate_mtp_head: Option<Result<HashMap<String, Array>, LoadError>>,
}

impl Loading {
    /// Opens the files of a checked folder; nothing is read yet but their headers.
    ///
    /// # Errors
    /// A file cannot be mapped.
    pub fn open(folder: &ModelFolder, backend: &Backend) -> Result<Self, LoadError> {
        Ok(Self {
            source: Source::open(folder, backend)?,
            embedding: None,
            layers: Vec::new(),
            total: folder.weight_bytes(),
            wants_mtp_head: false,
            separate_mtp_head: None,
        })
    }

    /// Also loads the folder's MTP head, if it is whole.
    #[must_use]
    pub fn with_mtp_head(mut self, folder: &ModelFolder) -> Self {
        self.total += folder.mtp_head_bytes;
        self.wants_mtp_head = folder.mtp_head_bytes > 0;
        // Opened now: the folder may be renamed before the last layer is read.
        self.separate_mtp_head = folder.mtp_head_file.as_deref().map(open_file);
        self
    }

    /// Bytes of weights read so far, and in all.
    pub fn progress(&self) -> (u64, u64) {
        (self.source.read.min(self.total), self.total)
    }

    /// Bytes that the parts so far take in memory.
    pub fn bytes(&self) -> u64 {
        self.source.loaded
    }

    /// Loads the next part: the embedding, a layer, or what comes after the layers. Gives the
    /// model when that was the last.
    ///
    /// # Errors
    /// What is missing or does not fit.
    pub fn advance(&mut self) -> Result<Option<Decoder>, LoadError> {
        let config = &self.source.config;
        if (self.layers.len() as u32) < config.num_hidden_layers {
            match &self.embedding {
                None => self.embedding = Some(self.source.embedding()?),
                Some(_) => {
                    let i = self.layers.len() as u32;
                    self.layers.push(self.source.layer(&format!("model.layers.{i}"), i)?);
                }
            }
            return Ok(None);
        }
        let embedding = match self.embedding.take() {
            Some(embedding) => embedding,
            None => self.source.embedding()?,
        };
        let mut decoder = self.source.finish(embedding, std::mem::take(&mut self.layers))?;
        self.source.check_adapter_is_applied()?;
        if self.wants_mtp_head {
            self.source.add_mtp_head(&mut decoder, self.separate_mtp_head.take());
        }
        Ok(Some(decoder))
    }
}

#[derive(Debug)]
struct Source {
    tensors: HashMap<String, Array>,
    config: DecoderConfig,
    is_tied: bool,
    yes_no: Option<YesNo>,
    backend: Backend,
    /// Whether weights of norms are stored less one.
    norms_lack_one: bool,
    delta_kernel: SharedKernel,
    /// Opened at the start: the folder may be renamed before a table's layer is read.
    ngram_readers: Vec<NgramReader>,
    /// Whether numbers are read, and not only shapes.
    reads: bool,
    /// Bytes of tensors taken out.
    read: u64,
    /// Bytes of the finished parts. MLX's own count would include inputs that Metal has not freed yet.
    loaded: u64,
}

impl Source {
    fn open(folder: &ModelFolder, backend: &Backend) -> Result<Self, LoadError> {
        let mut tensors = HashMap::new();
        for file in &folder.files {
            let loaded = open_file(&file.path)?;
            let rename = |name: &str| folder.config.tensor_name(name).or_else(|| names::of_mtp_head(name));
            let named = loaded.into_iter().filter_map(|(name, tensor)| Some((rename(&name)?, tensor)));
            tensors.extend(named);
        }
        // MLX turns the axes of convolutions, and adds the one to norms, when it saves a model of this kind.
        let is_made_by_others = |(name, tensor): (&String, &Array)| {
            name.ends_with(".linear_attn.conv1d.weight") && tensor.dim(-1) != 1
        };
        let open_table =
            |table| NgramReader::open(table).map_err(|_| LoadError::File(folder.path.display().to_string()));
        let yes_no = folder.encoder.as_ref().and_then(|encoder| encoder.yes_no);
        Ok(Self {
            norms_lack_one: (folder.config.is_gemma && folder.config.gemma4.is_none())
                || tensors.iter().any(is_made_by_others)
                || (folder.config.streams.is_some() && streams::converted_norms_lack_one(&tensors)?),
            tensors,
            config: folder.config.clone(),
            // A model that embeds needs no head, and one that reranks only two of its rows.
            is_tied: folder.is_tied() || folder.encoder.is_some(),
            yes_no: yes_no.map(|tokens| YesNo { tokens, is_tied: folder.is_tied() }),
            backend: backend.of_model(folder),
            delta_kernel: SharedKernel::new(),
            ngram_readers: folder.ngram_tables.iter().map(open_table).collect::<Result<_, _>>()?,
            reads: true,
            read: 0,
            loaded: 0,
        })
    }

    fn embedding(&mut self) -> Result<Embedding, LoadError> {
        let (hidden, vocab) = (self.config.hidden_size, self.config.vocab_size);
        let embedding =
            Embedding { weight: self.table("model.embed_tokens", vocab, hidden)?, dtype: self.backend.dtype };
        self.finish_part(embedding.weight.arrays())?;
        Ok(embedding)
    }

    fn finish(&mut self, embedding: Embedding, layers: Vec<Layer>) -> Result<Decoder, LoadError> {
        let config = self.config.clone();
        let head = if self.is_tied {
            None
        } else {
            let head = self.linear("lm_head", config.vocab_size, config.hidden_size)?;
            self.finish_part(head.arrays())?;
            Some(head)
        };
        let factors = match self.tensors.get("rope_freqs.weight").filter(|_| self.reads) {
            Some(factors) => Some(
                factors
                    .as_dtype(Dtype::Float32)?
                    .to_vec_cast::<f32>()
                    .map_err(|_| LoadError::Missing("rope_freqs.weight".into()))?,
            ),
            None => None,
        };
        if let Some(factors) = &factors {
            check_shape("rope_freqs.weight", &[factors.len() as i32], &[config.head_dim as i32 / 2])?;
        }

        let (norm, last_gates) = match config.streams {
            Some(count) => {
                let (norm, gates) = self.stream_gates(streams::LAST_GATES, count)?;
                self.finish_part(gates.arrays())?;
                (norm, Some(Box::new(gates)))
            }
            None => (self.norm("model.norm.weight", config.hidden_size)?, None),
        };
        Ok(Decoder {
            per_layer_embeddings: self.per_layer_embeddings()?,
            ropes: Rope::of_model(&config, factors.as_deref(), &self.backend),
            norm,
            last_gates,
            yes_no_direction: self.yes_no_direction(&embedding)?,
            backend: self.backend.clone(),
            embedding,
            layers,
            head,
            mtp_head: None,
            config,
        })
    }

    fn layer(&mut self, name: &str, i: u32) -> Result<Layer, LoadError> {
        if self.config.has_single_blocks {
            return self.single_block(name, i);
        }
        let config = &self.config;
        let (hidden, inner) = (config.hidden_size, config.mlp_width(i));
        let path = |rest: &str| format!("{name}.{rest}");
        let experts = config.experts_of(i).cloned();
        let mixer = self.mixer(name, i)?;
        let mlp = match experts {
            Some(experts) if self.config.gemma4.is_some() => self.both(i, inner, &experts)?,
            Some(experts) => Mlp::Experts(Box::new(self.experts(&path("mlp"), &experts)?)),
            None => {
                let (gate_up, down) = self.dense(&path("mlp"), inner)?;
                Mlp::Dense { gate_up, down }
            }
        };
        if let Some(streams) = self.config.streams {
            return self.layer_between_streams(name, i, streams, mixer, mlp);
        }

        let own_width = self.config.gemma4.as_ref().map_or(0, |gemma| gemma.input_width);
        let mlp_norm = if self.config.has_output_norms() {
            "pre_feedforward_layernorm.weight"
        } else {
            "post_attention_layernorm.weight"
        };
        let layer = Layer {
            input_norm: self.norm(&path("input_layernorm.weight"), hidden)?,
            mixer,
            mlp_norm: self.norm(&path(mlp_norm), hidden)?,
            mlp,
            output_norms: if self.config.has_output_norms() {
                Some([
                    self.norm(&path("post_attention_layernorm.weight"), hidden)?,
                    self.norm(&path("post_feedforward_layernorm.weight"), hidden)?,
                ])
            } else {
                None
            },
            per_layer_input: match own_width {
                0 => None,
                width => Some(PerLayerInput {
                    gate: self.linear(&path("per_layer_input_gate"), width, hidden)?,
                    projection: self.linear(&path("per_layer_projection"), hidden, width)?,
                    norm: self.norm(&path("post_per_layer_input_norm.weight"), hidden)?,
                }),
            },
            scalar: match self.config.gemma4 {
                Some(_) => Some(self.vector(&path("layer_scalar"), 1)?),
                None => None,
            },
            gates: None,
            ngrams: None,
        };
        // At once, so that originals are freed as loading goes on.
        self.finish_part(layer.arrays())?;
        Ok(layer)
    }

    /// Reads arrays, and counts them. None may come here twice.
    fn finish_part(&mut self, arrays: Vec<&Array>) -> Result<(), Exception> {
        self.loaded += arrays.iter().map(|array| array.nbytes() as u64).sum::<u64>();
        if self.reads { eval(arrays) } else { Ok(()) }
    }

    fn dense(&mut self, path: &str, width: u32) -> Result<(Joined, Linear), LoadError> {
        let hidden = self.config.hidden_size;
        // Granite 4.0 saves gate and up as one matrix.
        let (gate, up) = if self.tensors.contains_key(&format!("{path}.gate_up_proj.weight")) {
            let both = self.linear(&format!("{path}.gate_up_proj"), 2 * width, hidden)?;
            let half = |first: u32| {
                let rows: Vec<u32> = (first..first + width).collect();
                permuted(&both, &Array::from_slice(&rows, &[width as i32]))
            };
            (half(0)?, half(width)?)
        } else {
            let gate = self.linear(&format!("{path}.gate_proj"), width, hidden)?;
            (gate, self.linear(&format!("{path}.up_proj"), width, hidden)?)
        };
        let down = self.linear(&format!("{path}.down_proj"), hidden, width)?;
        Ok((Joined::gate_and_up(gate, up, &self.backend)?, down))
    }

    /// Loads the per-layer embeddings, if the model has them.
    fn per_layer_embeddings(&mut self) -> Result<Option<PerLayerEmbeddings>, LoadError> {
        let gemma = self.config.gemma4.clone().filter(|gemma| gemma.input_width > 0);
        let Some(gemma) = gemma else {
            return Ok(None);
        };
        let width = self.config.num_hidden_layers * gemma.input_width;
        let hidden = self.config.hidden_size;
        let own = PerLayerEmbeddings {
            embedding: Embedding {
                weight: self.weight("model.embed_tokens_per_layer", gemma.input_vocab, width)?,
                dtype: self.backend.dtype,
            },
            projection: self.linear("model.per_layer_model_projection", width, hidden)?,
            norm: self.norm("model.per_layer_projection_norm.weight", gemma.input_width)?,
        };
        self.finish_part([own.embedding.weight.arrays(), own.projection.arrays()].concat())?;
        Ok(Some(own))
    }

    fn norm(&mut self, name: &str, width: u32) -> Result<Array, LoadError> {
        let mut norm = self.vector(name, width)?;
        let is_zero_centred = self.config.norms.are_zero_centred && name.ends_with("layernorm.weight");
        if self.norms_lack_one || is_zero_centred {
            norm = norm.add(Array::from_f32(1.0).as_dtype(norm.dtype())?)?;
        }
        self.finish_part(vec![&norm])?;
        Ok(norm)
    }

    fn vector(&mut self, name: &str, width: u32) -> Result<Array, LoadError> {
        let vector = self.take(name)?;
        check_shape(name, vector.shape(), &[width as i32])?;
        Ok(vector.as_dtype(self.backend.dtype)?)
    }

    fn linear(&mut self, path: &str, out: u32, input: u32) -> Result<Linear, LoadError> {
        let weight = self.weight(path, out, input)?;
        let weight = self.rotated(path, weight)?;
        let bias = match self.tensors.remove(&format!("{path}.bias")) {
            Some(bias) => {
                check_shape(path, bias.shape(), &[out as i32])?;
                Some(bias.as_dtype(self.backend.dtype)?)
            }
            None => None,
        };
        Ok(Linear { weight, bias, adapter: self.adapter(path, out, input)? })
    }

    fn weight(&mut self, path: &str, out: u32, input: u32) -> Result<Weight, LoadError> {
        let name = format!("{path}.weight");
        let weight = self.take(&name)?;
        let quantization = match names::of_mtp_head(path) {
            Some(_) => self.mtp_packing(path, &weight, input),
            None => self.config.quantization.as_ref().and_then(|q| q.of(path)),
        };
        // A folder may leave some layers in floating point without naming them.
        let packed = self.tensors.contains_key(&format!("{path}.scales"));
        let Some(packing) = quantization.filter(|_| packed) else {
            check_shape(&name, weight.shape(), &[out as i32, input as i32])?;
            return Ok(Weight::Dense(self.backend.widen(&weight.as_dtype(self.backend.dtype)?)?));
        };
        let weight = self.quantized(path, weight, packing, out, input)?;
        Ok(Weight::of_quantized(weight, &self.backend)?)
    }

    fn quantized(
        &mut self,
        path: &str,
        weight: Array,
        packing: Packing,
        out: u32,
        input: u32,
    ) -> Result<Quantized, LoadError> {
        check_group_size(path, packing, &self.backend)?;
        // Flint's makers save the packed words as bytes.
        let weight = match weight.dtype() {
            Dtype::Uint8 => weight.view::<u32>()?,
            _ => weight,
        };
        let groups = [out as i32, (input / packing.group_size) as i32];
        let packed = [out as i32, (input * packing.bits / 32) as i32];
        check_shape(&format!("{path}.weight"), weight.shape(), &packed)?;
        let mut part = |name: &str| -> Result<Array, LoadError> {
            let name = format!("{path}.{name}");
            let array = self.take(&name)?;
            check_shape(&name, array.shape(), &groups)?;
            Ok(array)
        };
        Ok(Quantized {
            scales: part("scales")?,
            biases: match packing.mode {
                Mode::Affine => Some(part("biases")?),
                Mode::Mxfp4 | Mode::Mxfp8 | Mode::Nvfp4 => None,
            },
            weight,
            packing,
        })
    }

    fn take(&mut self, name: &str) -> Result<Array, LoadError> {
        let tensor = self.tensors.remove(name);
        let tensor = tensor.ok_or_else(|| LoadError::Missing(name.to_owned()))?;
        self.read += tensor.nbytes() as u64;
        Ok(tensor)
    }
}

fn open_file(path: &Path) -> Result<HashMap<String, Array>, LoadError> {
    Array::load_safetensors(path).map_err(|_| LoadError::File(path.display().to_string()))
}

/// Only a CPU dequantises groups of any size.
pub(crate) fn check_group_size(name: &str, packing: Packing, backend: &Backend) -> Result<(), LoadError> {
    let has_kernels = packing.mode != Mode::Affine || matches!(packing.group_size, 32 | 64 | 128);
    if has_kernels || !backend.keep_quantized {
        Ok(())
    } else {
        Err(LoadError::GroupSize { name: name.to_owned(), size: packing.group_size })
    }
}

fn check_shape(name: &str, got: &[i32], want: &[i32]) -> Result<(), LoadError> {
    if got == want { Ok(()) } else { Err(shape_error(name, got, want)) }
}

fn shape_error(name: &str, got: &[i32], want: &[i32]) -> LoadError {
    LoadError::Shape { name: name.to_owned(), got: got.to_vec(), want: want.to_vec() }
}

fn permuted(linear: &Linear, order: &Array) -> Result<Linear, Exception> {
    Ok(Linear {
        weight: linear.weight.take_rows(order)?,
        bias: linear.bias.as_ref().map(|bias| bias.take_axis(order, 0)).transpose()?,
        adapter: linear.adapter.as_ref().map(|adapter| adapter.take_rows(order)).transpose()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_size_without_kernels_is_refused_unless_it_is_dequantised() {
        for (mode, group_size, keep_quantized, is_loaded) in [
            (Mode::Affine, 16, true, false),
            (Mode::Affine, 256, true, false),
            (Mode::Affine, 128, true, true),
            (Mode::Affine, 16, false, true),
            (Mode::Nvfp4, 16, true, true),
        ] {
            let packing = Packing { mode, group_size, bits: 4 };
            let backend = Backend { keep_quantized, ..Backend::metal() };
            let checked = check_group_size("layer", packing, &backend);
            assert_eq!(checked.is_ok(), is_loaded, "{packing:?}");
        }
    }
}
