//! Describes how a stored tensor is made from one of a GGUF file, and converts its bytes.

use std::ops::Range;

use safetensors::Dtype;
use serde_json::Value;

use crate::gguf::{GgufTensor, GgufType};
use crate::quants::{self, GROUP};
use crate::tokenizer_gguf::Tokenizer;

/// Longest axis whose entries are selected; those of published models have under 20,000.
const MAX_AXIS: usize = 1 << 20;

/// A model as its folder will have it.
pub(super) struct Converted<'a> {
    pub(super) config: Value,
    pub(super) tokenizer: Tokenizer,
    pub(super) tensors: Vec<Mapping<'a>>,
}

/// One stored tensor, which has scales and biases beside it if it is quantised.
pub(super) struct Mapping<'a> {
    pub(super) name: String,
    pub(super) source: &'a GgufTensor,
    /// In numbers, before packing.
    shape: Vec<usize>,
    values: Values,
    selection: Option<Selection>,
}

/// The change to each number. All but [`Values::Kept`] give f32.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Values {
    Kept,
    Widened,
    LessOne,
    PlusOne,
    /// `ln(-x)`.
    LogOfNegated,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Storage {
    Floats(Dtype),
    Affine { bits: u32 },
    Mxfp4,
}

/// Cuts each run of `slab` numbers into pieces of `piece` numbers, and keeps those that `order` names.
struct Selection {
    slab: usize,
    piece: usize,
    order: Vec<usize>,
}

/// One entry of a safetensors file.
pub(super) struct Part {
    pub(super) name: String,
    pub(super) dtype: Dtype,
    pub(super) shape: Vec<usize>,
}

impl Part {
    pub(super) fn bytes(&self) -> usize {
        let size = self.dtype.bitsize() / 8;
        self.shape.iter().fold(size, |bytes, dim| dim.saturating_mul(bytes))
    }
}

impl<'a> Mapping<'a> {
    pub(super) fn new(name: String, source: &'a GgufTensor) -> Self {
        Self {
            name,
            source,
            shape: source.shape.iter().map(|dim| *dim as usize).collect(),
            values: Values::Kept,
            selection: None,
        }
    }

    pub(super) fn with_values(self, values: Values) -> Self {
        Self { values, ..self }
    }

    /// Gives the same numbers another shape. Writing fails if their count differs.
    pub(super) fn with_shape(self, shape: Vec<usize>) -> Self {
        Self { shape, ..self }
    }

    pub(super) fn shape(&self) -> &[usize] {
        &self.shape
    }

    /// Returns the length of an axis, or 0 if there is none or it is implausible.
    pub(super) fn length(&self, axis: usize) -> usize {
        let length = self.shape.get(axis).copied();
        length.filter(|length| *length <= MAX_AXIS).unwrap_or(0)
    }

    /// Keeps these entries of an axis, in this order. A mapping has one selection at most.
    pub(super) fn selecting(
        mut self,
        axis: usize,
        entries: impl IntoIterator<Item = usize>,
    ) -> Result<Self, String> {
        let length = self.length(axis);
        let entries: Vec<usize> = entries.into_iter().take(length + 1).collect();
        let fits = (1..=length).contains(&entries.len()) && entries.iter().all(|entry| *entry < length);
        if !fits || self.shape.contains(&0) {
            return Err(self.misshapen());
        }
        let inner: usize = self.shape[axis + 1..].iter().product();
        // Columns keep their quantisation if they move in whole groups.
        let is_group =
            |run: &[usize]| run[0].is_multiple_of(GROUP) && run.iter().copied().eq(run[0]..run[0] + GROUP);
        let in_groups = length.is_multiple_of(GROUP) && entries.chunks(GROUP).all(is_group);
        let run = if in_groups { GROUP } else { 1 };
        self.shape[axis] = entries.len();
        self.selection = Some(Selection {
            slab: length * inner,
            piece: run * inner,
            order: entries.iter().step_by(run).map(|entry| entry / run).collect(),
        });
        Ok(self)
    }

    pub(super) fn misshapen(&self) -> String {
        format!(
            "the tensor for `{}` has the shape {:?}, which does not fit the file's metadata",
            self.name, self.source.shape
        )
    }

    pub(super) fn storage(&self) -> Storage {
        let splits_groups =
            self.selection.as_ref().is_some_and(|selection| !selection.piece.is_multiple_of(GROUP));
        match (self.source.kind, self.source.kind.bits()) {
            _ if self.values != Values::Kept => Storage::Floats(Dtype::F32),
            (GgufType::F16, _) => Storage::Floats(Dtype::F16),
            (GgufType::BF16, _) => Storage::Floats(Dtype::BF16),
            (_, None) => Storage::Floats(Dtype::F32),
            _ if splits_groups => Storage::Floats(Dtype::F32),
            (GgufType::MXFP4 | GgufType::MXFP4_InOrder, _) => Storage::Mxfp4,
            (_, Some(bits)) => Storage::Affine { bits },
        }
    }

    /// Lists the stored entries, in the order of [`Mapping::convert`].
    pub(super) fn parts(&self) -> Vec<Part> {
        let part = |suffix: &str, dtype: Dtype, of_group: usize| {
            let mut shape = self.shape.clone();
            if let Some(columns) = shape.last_mut() {
                *columns = *columns / GROUP * of_group;
            }
            let name = format!("{}.{suffix}", self.name.trim_end_matches(".weight"));
            Part { name, dtype, shape }
        };
        match self.storage() {
            Storage::Floats(dtype) => {
                vec![Part { name: self.name.clone(), dtype, shape: self.shape.clone() }]
            }
            // A group of 32 takes as many 32-bit words as a weight has bits.
            Storage::Affine { bits } => vec![
                part("weight", Dtype::U32, bits as usize),
                part("scales", Dtype::F16, 1),
                part("biases", Dtype::F16, 1),
            ],
            Storage::Mxfp4 => vec![part("weight", Dtype::U32, 4), part("scales", Dtype::U8, 1)],
        }
    }

    /// Returns the fewest bytes of the source that can be converted on their own.
    pub(super) fn unit_bytes(&self) -> u64 {
        let (numbers, bytes) = self.source.kind.block();
        let slab = self.selection.as_ref().map_or(0, |selection| selection.slab);
        // A slab has whole rows, and so whole blocks.
        (slab as u64 / numbers).max(1) * bytes
    }

    /// Converts whole units of the source into the next bytes of each part.
    pub(super) fn convert(&self, bytes: Vec<u8>) -> Vec<Vec<u8>> {
        let kind = self.source.kind;
        let slabs = bytes.len() / self.unit_bytes() as usize;
        let parts = match self.storage() {
            Storage::Floats(_) if self.values == Values::Kept && kind.bits().is_none() => vec![bytes],
            Storage::Floats(_) => {
                let numbers = quants::floats(kind, &bytes).into_iter();
                vec![numbers.flat_map(|x| self.values.apply(x).to_le_bytes()).collect()]
            }
            Storage::Affine { bits } => quants::affine_parts(kind, bits, &bytes).into(),
            Storage::Mxfp4 => quants::mxfp4_parts(kind, &bytes).into(),
        };
        match &self.selection {
            Some(selection) => parts.iter().map(|part| selection.apply(part, slabs)).collect(),
            None => parts,
        }
    }
}

impl Values {
    fn apply(self, x: f32) -> f32 {
        match self {
            Self::Kept | Self::Widened => x,
            Self::LessOne => x - 1.0,
            Self::PlusOne => x + 1.0,
            // In f64, so that every machine rounds to the same number and digest.
            Self::LogOfNegated => f64::from(-x).ln() as f32,
        }
    }
}

impl Selection {
    fn apply(&self, bytes: &[u8], slabs: usize) -> Vec<u8> {
        let slab_bytes = bytes.len() / slabs;
        let piece_bytes = slab_bytes / (self.slab / self.piece);
        let mut kept = Vec::with_capacity(slabs * self.order.len() * piece_bytes);
        for slab in bytes.chunks_exact(slab_bytes) {
            for piece in &self.order {
                kept.extend_from_slice(&slab[piece * piece_bytes..][..piece_bytes]);
            }
        }
        kept
    }
}

/// Splits fused queries, keys and values, or their biases, in the layer at `path`. Keys have `key_rows`.
pub(super) fn split_qkv<'a>(
    source: &'a GgufTensor,
    path: &str,
    part: &str,
    key_rows: usize,
) -> Result<Vec<Mapping<'a>>, String> {
    let rows = source.shape[0] as usize;
    let [keys, values] = [2, 1].map(|last| rows.saturating_sub(key_rows.saturating_mul(last)));
    let of = |(name, rows): (&str, Range<usize>)| {
        Mapping::new(format!("{path}.self_attn.{name}_proj.{part}"), source).selecting(0, rows)
    };
    let ranges = [("q", 0..keys), ("k", keys..values), ("v", values..rows)];
    ranges.into_iter().map(of).collect()
}

/// Splits the fused first products of the experts at `path`, whose gates come first.
pub(super) fn split_experts<'a>(source: &'a GgufTensor, path: &str) -> Result<Vec<Mapping<'a>>, String> {
    let of = |(nth, name): (usize, &str)| {
        let mapping = Mapping::new(format!("{path}.{name}.weight"), source);
        let width = mapping.length(1) / 2;
        mapping.selecting(1, nth * width..(nth + 1) * width)
    };
    ["gate_proj", "up_proj"].into_iter().enumerate().map(of).collect()
}

/// Keeps a model whose activations overflow f16 from computing in it: the engine goes by this tensor's type.
pub(super) fn avoid_f16(tensors: &mut [Mapping<'_>]) {
    for tensor in tensors {
        if tensor.name == "model.layers.0.self_attn.q_proj.weight" && tensor.source.kind == GgufType::F16 {
            tensor.values = Values::Widened;
        }
    }
}
