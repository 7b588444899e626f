//! A model folder that passed all checks.

pub(crate) mod leftovers;
pub(crate) mod shards;

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use pomona_common::protocol::control::TextBundle;
use pomona_common::{ModelDigests, ModelName, ModelRecord, ModelTask};

use crate::config::DecoderConfig;
use crate::encoder::{self, EncoderConfig};
use crate::header::{self, TensorFile, TensorInfo};
use crate::limited::{read_config, read_limited};
use crate::ngram_table::NgramTable;
use crate::{StoreError, digest, fine_tune, mtp, names, text};

/// Longest JSON file that is read from a folder, tokenizers apart.
pub(crate) const JSON_LIMIT: u64 = 16 * 1024 * 1024;

/// A folder with a valid `config.json`, all shards present, and honest headers.
#[derive(Debug, Clone)]
pub struct ModelFolder {
    pub path: PathBuf,
    /// A bidirectional encoder sets only the sizes, windows, rotary bases and quantisation.
    pub config: DecoderConfig,
    /// `None` for a chat model.
    pub encoder: Option<EncoderConfig>,
    /// Whether it is a fine-tune whose weights include an [adapter](crate::adapter).
    pub has_adapter: bool,
    /// The files that hold the weights.
    pub files: Vec<TensorFile>,
    /// Bytes of an MTP head of Qwen's hybrid models. It is optional, so `files` and the model's record leave it out.
    pub mtp_head_bytes: u64,
    /// The file of that head, if it is not among the model's weights.
    pub mtp_head_file: Option<PathBuf>,
    /// Their rows are never loaded, so `files` and the sizes in the model's record leave them out.
    pub ngram_tables: Vec<NgramTable>,
}

impl ModelFolder {
    /// Opens a folder and checks everything but the numbers in the tensors.
    ///
    /// # Errors
    /// What is missing, unreadable, or contradicts something else.
    pub fn open(path: &Path) -> Result<Self, StoreError> {
        Self::with_config(path, &read_config(&path.join("config.json"), JSON_LIMIT)?, tensor_files)
    }

    pub(crate) fn with_config(
        path: &Path,
        json: &[u8],
        read_files: fn(&Path) -> Result<Vec<TensorFile>, StoreError>,
    ) -> Result<Self, StoreError> {
        let base = fine_tune::base_config(json);
        let (config, encoder) = encoder::parse(base.as_deref().unwrap_or(json))
            .map_err(|problem| StoreError::invalid(&path.join("config.json"), problem))?;
        let files = read_files(path)?;
        shards::check(path, &files)?;
        let tensors = files.iter().flat_map(|file| &file.tensors);
        if base.is_some() && !tensors.clone().any(|(name, _)| fine_tune::is_factor(name)) {
            return Err(StoreError::invalid(path, "its adapter is missing: pull the model again"));
        }
        let of_head = tensors.filter(|(name, _)| names::of_mtp_head(name).is_some());
        let (mtp_head_bytes, mtp_head_file) = match of_head.map(|(_, tensor)| tensor.bytes).sum() {
            _ if !config.supports_mtp_head => (0, None),
            0 => {
                let file = path.join(mtp::FILE);
                mtp::check(&file, &config).map_or((0, None), |bytes| (bytes, Some(file)))
            }
            bytes => (bytes, None),
        };
        let of_text = |file: TensorFile| TensorFile {
            tensors: file
                .tensors
                .into_iter()
                .filter_map(|(name, tensor)| Some((config.tensor_name(&name)?, tensor)))
                .collect(),
            path: file.path,
        };
        let mut files: Vec<_> = files.into_iter().map(of_text).collect();
        let ngram_tables = NgramTable::take_all(path, &config, &mut files)?;
        Ok(Self {
            path: path.to_owned(),
            config,
            encoder,
            has_adapter: base.is_some(),
            files,
            mtp_head_bytes,
            mtp_head_file,
            ngram_tables,
        })
    }

    /// Whether it can use an MTP head, and has none among its weights.
    pub fn takes_mtp_file(&self) -> bool {
        self.config.supports_mtp_head && (self.mtp_head_bytes == 0 || self.mtp_head_file.is_some())
    }

    pub fn task(&self) -> ModelTask {
        let encoder = self.encoder.as_ref();
        encoder.map_or(ModelTask::Chat, |encoder| encoder.spec.task)
    }

    /// Reads tokenizer, template and special tokens. An encoder has its spec in place of a template.
    ///
    /// # Errors
    /// As [`text::text_bundle`].
    pub fn text(&self) -> Result<TextBundle, StoreError> {
        let mut bundle = text::text_bundle(&self.path, &self.config)?;
        if let Some(encoder) = &self.encoder {
            bundle.chat_template = encoder.as_template();
        }
        Ok(bundle)
    }

    /// Whether the head shares the embedding's weights.
    pub fn is_tied(&self) -> bool {
        let has_head = || self.tensors().any(|(name, _)| name == "lm_head.weight");
        self.config.tie_word_embeddings.unwrap_or_else(|| !has_head())
    }

    /// Element type of a tensor, as safetensors spells it.
    pub fn dtype(&self, tensor: &str) -> Option<&str> {
        let mut files = self.files.iter();
        files.find_map(|file| file.tensors.get(tensor)).map(|tensor| tensor.dtype.as_str())
    }

    /// All tensors with their names.
    pub(crate) fn tensors(&self) -> impl Iterator<Item = (&String, &TensorInfo)> {
        self.files.iter().flat_map(|file| &file.tensors)
    }

    pub fn weight_bytes(&self) -> u64 {
        self.tensors().map(|(_, tensor)| tensor.bytes).sum()
    }

    pub fn table_bytes(&self) -> u64 {
        self.ngram_tables.iter().map(NgramTable::bytes).sum()
    }

    /// Bytes of the weights and the n-gram tables.
    pub fn disk_bytes(&self) -> u64 {
        self.weight_bytes() + self.table_bytes()
    }

    /// Bytes of all weights as 32-bit floats.
    pub fn dequantized_bytes(&self) -> u64 {
        let numbers = |name: &str, tensor: &TensorInfo| match tensor.dtype.as_str() {
            // Flint's makers save packed words as bytes.
            dtype if dtype == "U32" || (dtype == "U8" && name.ends_with(".weight")) => {
                let layer = name.trim_end_matches(".weight");
                let packing = self.config.quantization.as_ref().and_then(|q| q.of(layer));
                tensor.bytes * 8 / u64::from(packing.map_or(32, |packing| packing.bits))
            }
            "F32" => tensor.bytes / 4,
            _ if [".scales", ".biases", "_scales"].iter().any(|part| name.ends_with(part)) => 0,
            // Experts of gpt-oss as their makers save them, two numbers a byte.
            _ if name.ends_with("_blocks") => tensor.bytes * 2,
            _ => tensor.bytes / 2,
        };
        self.tensors().map(|(name, tensor)| 4 * numbers(name, tensor)).sum()
    }

    /// The record of this folder for the catalogue; reads every byte once for the digest.
    ///
    /// # Errors
    /// A file cannot be read.
    pub fn record(
        &self,
        name: ModelName,
        created_s: u64,
        observe: digest::Observer<'_>,
    ) -> Result<ModelRecord, StoreError> {
        let hashes = self.ngram_tables.iter().try_for_each(NgramTable::check_hash);
        hashes.map_err(|problem| StoreError::invalid(&self.path, problem))?;

        let config_path = self.path.join("config.json");
        let mut paths = vec![config_path.as_path()];
        paths.extend(self.files.iter().map(|file| file.path.as_path()));
        let bundle = self.text()?;
        let digest = digest::of_files(&paths, observe)?;
        let digest = if self.has_adapter { ModelDigests::of_weights_with_adapter(&digest) } else { digest };
        let weights = match &self.encoder {
            Some(encoder) if encoder.spec.asks_yes_no => ModelDigests::of_yes_no_weights(&digest),
            // Also without a table, since the mark keeps the model from nodes that cannot run it.
            None if self.config.streams.is_some() => {
                ModelDigests::of_weights_with_table(&digest, self.table_bytes())
            }
            _ => ModelDigests::of_weights(self.task(), &digest),
        };
        Ok(ModelRecord {
            name,
            digests: ModelDigests {
                weights,
                tokenizer: digest::of_bytes(&bundle.tokenizer_json),
                template: digest::of_bytes(bundle.chat_template.as_bytes()),
            },
            weight_bytes: self.weight_bytes(),
            dequantized_bytes: self.dequantized_bytes(),
            kv_bytes_per_token: match self.encoder {
                Some(_) => 0,
                None => 2 * self.config.kv_numbers_per_token(),
            },
            context: self.config.context,
            created_s,
        })
    }
}

/// Reads the configuration of a folder's architecture, which for a fine-tune is its base's.
pub(crate) fn architecture_config(folder: &Path) -> Result<Vec<u8>, StoreError> {
    let json = read_config(&folder.join("config.json"), JSON_LIMIT)?;
    Ok(fine_tune::base_config(&json).unwrap_or(json))
}

/// Reads the headers of a folder's weight files; tensors keep the names that they have there.
pub(crate) fn tensor_files(folder: &Path) -> Result<Vec<TensorFile>, StoreError> {
    shard_paths(folder)?.into_iter().map(tensor_file).collect()
}

/// As [`tensor_files`], without the leftovers of an earlier upload.
pub(crate) fn published_tensor_files(folder: &Path) -> Result<Vec<TensorFile>, StoreError> {
    let (paths, index) = (shard_paths(folder)?, folder.join(shards::INDEX));
    if !index.exists() {
        return tensor_files(folder);
    }
    let names: Vec<&str> = paths.iter().filter_map(|path| path.file_name()?.to_str()).collect();
    let leftovers = leftovers::leftover_shards(&read_limited(&index, JSON_LIMIT)?, &names, |name| {
        let path = folder.join(name);
        File::open(&path).and_then(header::tensor_names).map_err(StoreError::io(&path))
    })?;
    let is_kept = |path: &&PathBuf| !leftovers.iter().any(|name| path.ends_with(name));
    paths.iter().filter(is_kept).cloned().map(tensor_file).collect()
}

fn tensor_file(path: PathBuf) -> Result<TensorFile, StoreError> {
    let tensors = header::read(&path)?;
    Ok(TensorFile { path, tensors })
}

fn shard_paths(folder: &Path) -> Result<Vec<PathBuf>, StoreError> {
    let entries = fs::read_dir(folder).map_err(StoreError::io(folder))?;
    let mut paths: Vec<PathBuf> = entries
        .filter_map(Result::ok)
        .map(|entry| entry.path())
        .filter(|path| leftovers::is_shard(&path.file_name().unwrap_or_default().to_string_lossy()))
        .collect();
    paths.sort();
    if paths.is_empty() {
        return Err(StoreError::invalid(folder, "no model*.safetensors file"));
    }
    Ok(paths)
}
