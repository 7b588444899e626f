//! A layer's table of n-gram embeddings. It is too large for memory, so its rows stay in the model's files.

mod hash;
mod reader;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

pub use self::hash::NgramHash;
pub use self::reader::NgramReader;
use crate::config::ngrams::{shard_path, table_path};
use crate::config::{DecoderConfig, NgramsConfig};
use crate::header::{TensorFile, TensorInfo};
use crate::quantization::Mode;
use crate::{Packing, StoreError};

/// The tensors of a shard, in the order of a row's parts.
const PARTS: [&str; 3] = ["weight", "scales", "biases"];

/// Where the rows of a table lie, and what they hold.
#[derive(Debug, Clone)]
pub struct NgramTable {
    pub layer: u32,
    pub hash: NgramHash,
    /// `None` for rows in floating point.
    pub packing: Option<Packing>,
    /// The numbers, and of quantised rows their scales and biases.
    pub parts: Vec<RowPart>,
    shards: Vec<Shard>,
    rows: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RowPart {
    /// As safetensors spells it.
    pub dtype: String,
    pub columns: u64,
    bytes: u64,
}

/// Consecutive rows.
#[derive(Debug, Clone)]
struct Shard {
    first_row: u64,
    /// The file and the offset of each part's tensor.
    places: Vec<(PathBuf, u64)>,
}

/// The tensors of a folder, from which those of tables are taken.
struct Tensors<'a> {
    folder: &'a Path,
    files: &'a mut [TensorFile],
}

impl NgramTable {
    /// Takes the tensors of all tables out of `files`, and checks that each table is whole.
    pub(crate) fn take_all(
        folder: &Path,
        config: &DecoderConfig,
        files: &mut [TensorFile],
    ) -> Result<Vec<Self>, StoreError> {
        let Some(ngrams) = &config.ngrams else {
            return Ok(Vec::new());
        };
        let mut tensors = Tensors { folder, files };
        ngrams.layers.iter().map(|layer| Self::take(*layer, ngrams, config, &mut tensors)).collect()
    }

    fn take(
        layer: u32,
        ngrams: &NgramsConfig,
        config: &DecoderConfig,
        tensors: &mut Tensors<'_>,
    ) -> Result<Self, StoreError> {
        let mut numbers =
            |name: &str, count: u32| tensors.take_numbers(&format!("{}.{name}", table_path(layer)), count);
        let hash = NgramHash {
            multipliers: numbers("layer_multipliers", ngrams.size)?,
            head_rows: numbers("ngram_heads_vocab_sizes", ngrams.heads())?,
            head_offsets: numbers("ngram_heads_offsets", ngrams.heads())?,
            end_of_text: ngrams.end_of_text,
        };

        let mut table = Self { layer, hash, packing: None, parts: Vec::new(), shards: Vec::new(), rows: 0 };
        loop {
            let path = shard_path(layer, table.shards.len());
            let parts: Vec<_> =
                PARTS.iter().map_while(|part| tensors.take(&format!("{path}.{part}"))).collect();
            if parts.is_empty() {
                break;
            }
            let packing =
                config.quantization.as_ref().and_then(|all| all.of(&path)).filter(|_| parts.len() > 1);
            table
                .add_shard(parts, packing, (ngrams.width / ngrams.heads()).into())
                .map_err(|problem| StoreError::invalid(tensors.folder, format!("`{path}` {problem}")))?;
        }

        table
            .check_rows(ngrams.row_multiple)
            .map_err(|problem| StoreError::invalid(tensors.folder, problem))?;
        Ok(table)
    }

    fn add_shard(
        &mut self,
        tensors: Vec<(PathBuf, TensorInfo)>,
        packing: Option<Packing>,
        width: u64,
    ) -> Result<(), String> {
        let rows = tensors[0].1.shape.first().copied().unwrap_or(0);
        let floats = ["BF16", "F16", "F32"].as_slice();
        let expected = match packing {
            None => vec![(floats, width)],
            Some(Packing { mode, group_size, bits }) if width.is_multiple_of(group_size.into()) => {
                let weight = (["U32"].as_slice(), width * u64::from(bits) / 32);
                let groups = width / u64::from(group_size);
                match mode {
                    Mode::Affine => vec![weight, (floats, groups), (floats, groups)],
                    Mode::Mxfp4 | Mode::Mxfp8 | Mode::Nvfp4 => vec![weight, (["U8"].as_slice(), groups)],
                }
            }
            Some(_) => return Err("has a quantisation that is not supported for an n-gram table".into()),
        };
        let fits = |((_, tensor), (dtypes, columns)): (&(PathBuf, TensorInfo), &(&[&str], u64))| {
            dtypes.contains(&tensor.dtype.as_str()) && tensor.shape == [rows, *columns]
        };
        if rows == 0 || tensors.len() != expected.len() || !tensors.iter().zip(&expected).all(fits) {
            let TensorInfo { dtype, shape, .. } = &tensors[0].1;
            return Err(format!(
                "is {dtype} of shape {shape:?}, or lacks scales or biases: expected rows of {width} numbers, in floating \
                 point or as config.json quantises them"
            ));
        }

        let part = |(_, one): &(PathBuf, TensorInfo)| RowPart {
            dtype: one.dtype.clone(),
            columns: one.shape[1],
            bytes: one.bytes / rows,
        };
        let parts: Vec<_> = tensors.iter().map(part).collect();
        if !self.shards.is_empty() && (&parts, packing) != (&self.parts, self.packing) {
            return Err("has another type or quantisation than the table's first shard".into());
        }

        (self.parts, self.packing) = (parts, packing);
        let places = tensors.into_iter().map(|(path, tensor)| (path, tensor.offset)).collect();
        self.shards.push(Shard { first_row: self.rows, places });
        self.rows += rows;
        Ok(())
    }

    /// Checks that the hash reaches all rows but the padding, and no others.
    fn check_rows(&self, multiple: u64) -> Result<(), String> {
        let path = table_path(self.layer);
        // A pull checks files that have only their headers, so the numbers are zeros.
        let needed = if self.hash.is_blank() { Some(self.rows) } else { self.hash.rows() };
        let needed = needed.ok_or_else(|| self.impossible_sizes())?;
        let (rows, next) = (self.rows, shard_path(self.layer, self.shards.len()));
        if rows == 0 {
            Err(format!(
                "`{next}` is missing: an n-gram table outside the weights, as in `ngram_table.bin`, is not supported"
            ))
        } else if rows < needed {
            Err(format!(
                "the n-gram table has {rows} of {needed} rows: `{next}` is missing, or a shard is too short"
            ))
        } else if rows - needed >= multiple {
            Err(format!("the n-gram table `{path}` has {rows} rows, but its heads have {needed}"))
        } else {
            Ok(())
        }
    }

    /// Checks a table whose files are whole.
    pub(crate) fn check_hash(&self) -> Result<(), String> {
        if self.hash.is_blank() { Err(self.impossible_sizes()) } else { Ok(()) }
    }

    fn impossible_sizes(&self) -> String {
        format!("`{}.ngram_heads_vocab_sizes` has an impossible size", table_path(self.layer))
    }

    pub fn bytes(&self) -> u64 {
        self.rows * self.row_bytes()
    }

    fn row_bytes(&self) -> u64 {
        self.parts.iter().map(|part| part.bytes).sum()
    }
}

impl Tensors<'_> {
    fn take(&mut self, name: &str) -> Option<(PathBuf, TensorInfo)> {
        self.files
            .iter_mut()
            .find_map(|file| file.tensors.remove(name).map(|tensor| (file.path.clone(), tensor)))
    }

    /// Reads a vector of 64-bit integers.
    fn take_numbers(&mut self, name: &str, count: u32) -> Result<Vec<u64>, StoreError> {
        let found =
            self.take(name).filter(|(_, tensor)| tensor.dtype == "I64" && tensor.shape == [u64::from(count)]);
        let (path, tensor) = found.ok_or_else(|| {
            StoreError::invalid(
                self.folder,
                format!("tensor `{name}` is missing, or is not {count} integers of 64 bits"),
            )
        })?;

        let mut bytes = vec![0; tensor.bytes as usize];
        let read = File::open(&path).and_then(|file| file.read_exact_at(&mut bytes, tensor.offset));
        read.map_err(StoreError::io(&path))?;
        Ok(bytes.as_chunks().0.iter().map(|number| u64::from_le_bytes(*number)).collect())
    }
}
