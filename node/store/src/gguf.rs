//! Reads the header of a GGUF file (version 2 and 3, little endian), trusting no number in it.
//! Format: the GGUF specification of the ggml project.

mod parts;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufReader, Read, Seek, SeekFrom};
use std::ops::Range;
use std::path::{Path, PathBuf};

pub use crate::quants::GgufType;
use crate::{StoreError, git_lfs};

/// Most tensors and metadata entries of one file.
const MAX_ENTRIES: u64 = 65_536;
/// Longest string; chat templates and token texts are far shorter.
const MAX_STRING_BYTES: u64 = 4 * 1024 * 1024;
/// Longest array: larger vocabularies than any published.
const MAX_ARRAY_ITEMS: u64 = 4 * 1024 * 1024;
/// What every file begins with.
const MAGIC: &[u8; 4] = b"GGUF";

#[derive(Debug, Clone, PartialEq)]
pub enum MetaValue {
    /// Any integer or boolean.
    Int(i64),
    Float(f64),
    Text(String),
    /// A list of strings.
    Texts(Vec<String>),
    /// A list of numbers.
    Numbers(Vec<f64>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GgufTensor {
    pub kind: GgufType,
    /// Shape, slowest dimension first (the file has it the other way round).
    pub shape: Vec<u64>,
    /// Which of the files it is in.
    pub file: usize,
    /// Start in the file.
    pub offset: u64,
    /// Bytes in the file.
    pub bytes: u64,
}

/// The checked header of a model, which may be split into several files.
#[derive(Debug, Clone)]
pub struct Gguf {
    /// The file that was opened.
    pub path: PathBuf,
    /// All files, in order.
    files: Vec<PathBuf>,
    pub meta: BTreeMap<String, MetaValue>,
    pub tensors: BTreeMap<String, GgufTensor>,
}

impl Gguf {
    /// Reads and checks the header, with those of the other parts where the file is one of several.
    ///
    /// # Errors
    /// A file cannot be read, what is wrong with it, or which part is missing.
    pub fn open(path: &Path) -> Result<Self, StoreError> {
        let gguf = Self::open_one(path)?;
        match gguf.number("split.count") {
            Some(count) if count > 1.0 => gguf.with_siblings(count as u64),
            _ => Ok(gguf),
        }
    }

    /// Whether a file begins as GGUF does, whatever it is called.
    pub fn is_at(path: &Path) -> bool {
        let mut magic = [0; 4];
        let read = File::open(path).and_then(|mut file| file.read_exact(&mut magic));
        read.is_ok() && &magic == MAGIC
    }

    /// A header without a file.
    #[cfg(test)]
    pub(crate) fn of(meta: BTreeMap<String, MetaValue>, tensors: BTreeMap<String, GgufTensor>) -> Self {
        Self { path: PathBuf::from("x.gguf"), files: Vec::new(), meta, tensors }
    }

    /// Reads the header from the first bytes of a file; `None` if it is longer. Tensor data cannot be read from it.
    pub(crate) fn of_head(head: &[u8], file_len: u64) -> Result<Option<Self>, String> {
        let mut reader = Reader::new(head);
        match parse(&mut reader, file_len) {
            Ok((meta, tensors)) => Ok(Some(Self { path: PathBuf::new(), files: Vec::new(), meta, tensors })),
            Err(_) if reader.has_ended && (head.len() as u64) < file_len => Ok(None),
            Err(problem) => Err(problem),
        }
    }

    fn open_one(path: &Path) -> Result<Self, StoreError> {
        git_lfs::refuse_pointer(path)?;
        let file = File::open(path).map_err(StoreError::io(path))?;
        let file_len = file.metadata().map_err(StoreError::io(path))?.len();
        let mut reader = Reader::new(BufReader::with_capacity(1 << 16, file));
        let (meta, tensors) =
            parse(&mut reader, file_len).map_err(|problem| StoreError::invalid(path, problem))?;
        Ok(Self { path: path.to_owned(), files: vec![path.to_owned()], meta, tensors })
    }

    /// Reads the bytes of a tensor.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn data(&self, tensor: &GgufTensor) -> Result<Vec<u8>, StoreError> {
        self.data_in(tensor, 0..tensor.bytes)
    }

    /// Reads a range of a tensor's bytes.
    pub(crate) fn data_in(&self, tensor: &GgufTensor, range: Range<u64>) -> Result<Vec<u8>, StoreError> {
        let path = &self.files[tensor.file];
        let mut file = File::open(path).map_err(StoreError::io(path))?;
        file.seek(SeekFrom::Start(tensor.offset + range.start)).map_err(StoreError::io(path))?;
        let mut bytes = vec![0; (range.end - range.start) as usize];
        file.read_exact(&mut bytes).map_err(StoreError::io(path))?;
        Ok(bytes)
    }

    /// Whether tensors can be read, which a header alone does not allow.
    pub(crate) fn has_data(&self) -> bool {
        !self.files.is_empty()
    }

    pub(crate) fn architecture(&self) -> &str {
        self.text("general.architecture").unwrap_or("unknown")
    }

    /// A text of the metadata.
    pub fn text(&self, key: &str) -> Option<&str> {
        match self.meta.get(key) {
            Some(MetaValue::Text(text)) => Some(text),
            _ => None,
        }
    }

    /// A number of the metadata.
    pub fn number(&self, key: &str) -> Option<f64> {
        match self.meta.get(key) {
            Some(MetaValue::Int(number)) => Some(*number as f64),
            Some(MetaValue::Float(number)) => Some(*number),
            _ => None,
        }
    }
}

struct Reader<R> {
    inner: R,
    at: u64,
    /// Whether a read went beyond the end.
    has_ended: bool,
}

impl<R: Read> Reader<R> {
    fn new(inner: R) -> Self {
        Self { inner, at: 0, has_ended: false }
    }

    fn fill(&mut self, bytes: &mut [u8], what: &str) -> Result<(), String> {
        if self.inner.read_exact(bytes).is_err() {
            self.has_ended = true;
            return Err(format!("truncated: the file ends inside {what}; download it again"));
        }
        self.at += bytes.len() as u64;
        Ok(())
    }

    fn bytes<const N: usize>(&mut self) -> Result<[u8; N], String> {
        let mut bytes = [0; N];
        self.fill(&mut bytes, "the header")?;
        Ok(bytes)
    }

    fn u32(&mut self) -> Result<u32, String> {
        Ok(u32::from_le_bytes(self.bytes()?))
    }

    fn count(&mut self, what: &str, limit: u64) -> Result<u64, String> {
        let count = u64::from_le_bytes(self.bytes()?);
        if count > limit {
            return Err(format!("{count} {what}, more than {limit}"));
        }
        Ok(count)
    }

    fn text(&mut self) -> Result<String, String> {
        let len = self.count("bytes in a string", MAX_STRING_BYTES)?;
        let mut bytes = vec![0; len as usize];
        self.fill(&mut bytes, "a string")?;
        String::from_utf8(bytes).map_err(|_| "a string is not UTF-8".to_owned())
    }

    fn number(&mut self, code: u32) -> Result<MetaValue, String> {
        Ok(match code {
            0 => MetaValue::Int(self.bytes::<1>()?[0].into()),
            1 => MetaValue::Int(i8::from_le_bytes(self.bytes()?).into()),
            2 => MetaValue::Int(u16::from_le_bytes(self.bytes()?).into()),
            3 => MetaValue::Int(i16::from_le_bytes(self.bytes()?).into()),
            4 => MetaValue::Int(self.u32()?.into()),
            5 => MetaValue::Int(i32::from_le_bytes(self.bytes()?).into()),
            6 => MetaValue::Float(f32::from_le_bytes(self.bytes()?).into()),
            7 => MetaValue::Int(self.bytes::<1>()?[0].into()),
            10 => MetaValue::Int(u64::from_le_bytes(self.bytes()?) as i64),
            11 => MetaValue::Int(i64::from_le_bytes(self.bytes()?)),
            12 => MetaValue::Float(f64::from_le_bytes(self.bytes()?)),
            other => return Err(format!("unknown metadata type {other}")),
        })
    }

    fn value(&mut self) -> Result<MetaValue, String> {
        match self.u32()? {
            8 => Ok(MetaValue::Text(self.text()?)),
            9 => {
                let item = self.u32()?;
                let count = self.count("items in an array", MAX_ARRAY_ITEMS)?;
                if item == 8 {
                    return (0..count).map(|_| self.text()).collect::<Result<_, _>>().map(MetaValue::Texts);
                }
                let mut numbers = Vec::new();
                for _ in 0..count {
                    numbers.push(match self.number(item)? {
                        MetaValue::Int(number) => number as f64,
                        MetaValue::Float(number) => number,
                        MetaValue::Text(_) | MetaValue::Texts(_) | MetaValue::Numbers(_) => 0.0,
                    });
                }
                Ok(MetaValue::Numbers(numbers))
            }
            code => self.number(code),
        }
    }
}

type Header = (BTreeMap<String, MetaValue>, BTreeMap<String, GgufTensor>);

fn parse(reader: &mut Reader<impl Read>, file_len: u64) -> Result<Header, String> {
    if &reader.bytes::<4>()? != MAGIC {
        return Err("not a GGUF file".into());
    }
    let version = reader.u32()?;
    if !matches!(version, 2 | 3) {
        return Err(format!("GGUF version {version} is not supported"));
    }
    let tensor_count = reader.count("tensors", MAX_ENTRIES)?;
    let meta_count = reader.count("metadata entries", MAX_ENTRIES)?;
    let mut meta = BTreeMap::new();
    for _ in 0..meta_count {
        let key = reader.text()?;
        let value = reader.value()?;
        meta.insert(key, value);
    }
    let mut tensors = BTreeMap::new();
    for _ in 0..tensor_count {
        let name = reader.text()?;
        let tensor = tensor_info(reader).map_err(|problem| format!("tensor `{name}`: {problem}"))?;
        tensors.insert(name, tensor);
    }
    let alignment = match meta.get("general.alignment") {
        Some(MetaValue::Int(a)) if (1..=1 << 16).contains(a) => *a as u64,
        Some(_) => return Err("general.alignment is out of range".into()),
        None => 32,
    };
    let data_start = reader.at.next_multiple_of(alignment);
    for (name, tensor) in &mut tensors {
        let start = data_start.checked_add(tensor.offset);
        let end = start.and_then(|start| start.checked_add(tensor.bytes));
        match (start, end) {
            (Some(start), Some(end)) if end <= file_len => tensor.offset = start,
            _ => {
                return Err(format!(
                    "truncated: tensor `{name}` lies beyond the end of the file; download it again"
                ));
            }
        }
    }
    Ok((meta, tensors))
}

fn tensor_info(reader: &mut Reader<impl Read>) -> Result<GgufTensor, String> {
    let dims = reader.u32()?;
    if !(1..=4).contains(&dims) {
        return Err(format!("{dims} dimensions"));
    }
    let mut shape = (0..dims)
        .map(|_| reader.count("numbers in a dimension", i32::MAX as u64))
        .collect::<Result<Vec<u64>, String>>()?;
    shape.reverse();
    let kind = GgufType::from_code(reader.u32()?)?;
    let offset = u64::from_le_bytes(reader.bytes()?);
    let (numbers, bytes) = kind.block();
    let total =
        shape.iter().try_fold(1u64, |product, dim| product.checked_mul(*dim)).ok_or("size overflows")?;
    if shape.last().is_none_or(|row| row % numbers != 0) {
        return Err(format!("rows are not a multiple of {numbers}"));
    }
    Ok(GgufTensor {
        kind,
        shape,
        file: 0,
        offset,
        bytes: (total / numbers).checked_mul(bytes).ok_or("size overflows")?,
    })
}
