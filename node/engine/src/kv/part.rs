//! One array of a layer in a slab: its shape, and access to its rows.

use std::ops::Range;

use mlx_rs::error::Exception;
use mlx_rs::{Array, Dtype};
use pomona_store::{DecoderConfig, LayerKind};

use crate::blocks::quantized_attention::{NUMBERS_PER_WORD, group_size};
use crate::runtime::ops;

/// Axis of the positions of keys and values.
const POSITION_AXIS: usize = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// Keys or values of all tokens.
    Full,
    /// Those of the last `room` tokens, each at its position modulo `room`.
    Ring { room: u32, window: u32 },
    /// A recurrent state, without positions.
    State,
}

#[derive(Debug, Clone)]
pub(super) struct Part {
    pub(super) kind: Kind,
    /// Shape of one row with one position.
    unit: Vec<i32>,
    pub(super) dtype: Dtype,
}

impl Part {
    /// The arrays of a layer; none where it uses the keys and values of another.
    pub(super) fn of_layer(config: &DecoderConfig, layer: u32, dtype: Dtype) -> Vec<Self> {
        if layer == config.mtp_state_layer() {
            return vec![Self::new(Kind::State, &[1, config.hidden_size], dtype)];
        }

        let mut parts = Self::of_mixer(config, layer, dtype);
        if let Some(indexer) = config.indexer.filter(|_| config.layer_kind(layer) == LayerKind::FullAttention)
        {
            parts.push(Self::new(Kind::Full, &[1, 1, indexer.dim], dtype));
            parts.push(Self::new(Kind::State, &[indexer.block_tokens - 1, indexer.dim], dtype));
        }
        if let Some(ngrams) = config.ngrams_of(layer) {
            parts.push(Self::new(Kind::State, &[ngrams.past_tokens(), config.residual_width()], dtype));
            parts.push(Self::new(Kind::State, &[ngrams.size - 1, 1], Dtype::Uint32));
        }
        parts
    }

    fn of_mixer(config: &DecoderConfig, layer: u32, dtype: Dtype) -> Vec<Self> {
        match config.layer_kind(layer) {
            LayerKind::FullAttention => Self::of_attention(Kind::Full, config, layer, dtype),
            LayerKind::WindowAttention(window) => {
                let ring = Kind::Ring { room: window.room, window: window.tokens };
                Self::of_attention(ring, config, layer, dtype)
            }
            LayerKind::Latent(latent) => vec![Self::new(Kind::Full, &[1, 1, latent.stored_dim()], dtype)],
            LayerKind::Delta(delta) => {
                let state = [delta.value_heads, delta.value_dim, delta.key_dim];
                vec![
                    Self::new(Kind::State, &[delta.kernel - 1, delta.channels()], dtype),
                    Self::new(Kind::State, &state, Dtype::Float32),
                ]
            }
            LayerKind::ChannelDelta(delta) => vec![
                Self::new(Kind::State, &[delta.kernel - 1, delta.channels()], dtype),
                Self::new(Kind::State, &delta.state_shape(), Dtype::Float32),
            ],
            LayerKind::Mamba(mamba) => vec![
                Self::new(Kind::State, &[mamba.kernel - 1, mamba.channels()], dtype),
                Self::new(Kind::State, &mamba.state_shape(), Dtype::Float32),
            ],
            LayerKind::Lightning(lightning) => {
                vec![Self::new(Kind::State, &lightning.state_shape(), Dtype::Float32)]
            }
            LayerKind::MlpOnly => Vec::new(),
            LayerKind::Conv { kernel } => {
                vec![Self::new(Kind::State, &[kernel - 1, config.hidden_size], dtype)]
            }
        }
    }

    fn of_attention(kind: Kind, config: &DecoderConfig, layer: u32, dtype: Dtype) -> Vec<Self> {
        let kept = config.keys_and_values(layer);
        if kept.layer != layer {
            return Vec::new();
        }
        vec![Self::new(kind, &[kept.heads, 1, kept.dim], dtype); 2]
    }

    fn new(kind: Kind, row: &[u32], dtype: Dtype) -> Self {
        Self { kind, unit: [1].iter().chain(row).map(|dim| *dim as i32).collect(), dtype }
    }

    /// Width of a head of full-attention keys or values.
    pub(super) fn full_width(&self) -> Option<i32> {
        self.unit.last().copied().filter(|_| self.kind == Kind::Full)
    }

    /// The arrays that hold it in 8 bits: packed numbers, scales and biases. Windows and states stay as they are.
    pub(super) fn quantized(&self) -> Vec<Self> {
        let Some((dim, group)) = self.full_width().and_then(|dim| Some((dim, group_size(dim)?))) else {
            return vec![self.clone()];
        };
        let part = |width, dtype| Self {
            kind: self.kind,
            unit: [&self.unit[..=POSITION_AXIS], &[width]].concat(),
            dtype,
        };
        let by_group = part(dim / group, self.dtype);
        vec![part(dim / NUMBERS_PER_WORD, Dtype::Uint32), by_group.clone(), by_group]
    }

    /// All that decides the meaning of its bytes in a payload.
    pub(super) fn layout(&self) -> String {
        let kind = match self.kind {
            Kind::Full => "full".to_owned(),
            Kind::Ring { window, .. } => format!("window {window}"),
            Kind::State => "state".to_owned(),
        };
        format!("{kind} {:?} {:?};", self.unit, self.dtype)
    }

    /// Bytes of one position of one row, or of its state.
    pub(super) fn unit_bytes(&self) -> u64 {
        let numbers: u64 = self.unit.iter().map(|dim| *dim as u64).product();
        match self.dtype {
            Dtype::Float32 | Dtype::Uint32 => numbers * 4,
            _ => numbers * 2,
        }
    }

    /// Number of positions that it stores of a row with this many tokens.
    pub(super) fn stored(&self, tokens: u32) -> u32 {
        match self.kind {
            Kind::Ring { room, .. } => tokens.min(room),
            Kind::Full | Kind::State => tokens,
        }
    }

    pub(super) fn shape(&self, rows: u32, capacity: u32) -> Vec<i32> {
        let mut shape = self.unit.clone();
        shape[0] = rows as i32;
        if self.kind != Kind::State {
            shape[POSITION_AXIS] = self.stored(capacity) as i32;
        }
        shape
    }

    /// The places of a row that a checkpoint at `position` holds, in the order of their tokens.
    pub(super) fn checkpoint_ranges(&self, position: u32) -> Vec<Range<u32>> {
        let ranges = match self.kind {
            Kind::Full => [0..0, 0..0],
            Kind::State => [0..1, 0..0],
            Kind::Ring { room, window } => {
                let len = position.min(window);
                let first = (position - len) % room;
                [first..room.min(first + len), 0..(first + len).saturating_sub(room)]
            }
        };
        ranges.into_iter().filter(|range| !range.is_empty()).collect()
    }

    fn bounds(&self, row: u32, places: Range<u32>) -> [Vec<i32>; 2] {
        let (mut start, mut stop) = (vec![0; self.unit.len()], self.unit.clone());
        (start[0], stop[0]) = (row as i32, row as i32 + 1);
        if self.kind != Kind::State {
            (start[POSITION_AXIS], stop[POSITION_AXIS]) = (places.start as i32, places.end as i32);
        }
        [start, stop]
    }

    /// A view of some places of a row; of a state, the whole row.
    pub(super) fn read(&self, array: &Array, row: u32, places: Range<u32>) -> Result<Array, Exception> {
        let [start, stop] = self.bounds(row, places);
        ops::slice(array, &start, &stop)
    }

    /// Writes what [`Part::read`] gave into a row, from place `first` on.
    pub(super) fn write(
        &self,
        array: &mut Array,
        row: u32,
        first: u32,
        new: &Array,
    ) -> Result<(), Exception> {
        let [start, stop] = self.bounds(row, first..first + new.dim(POSITION_AXIS as i32) as u32);
        // An update of everything gives `new` itself, which may be a view that keeps a larger array alive.
        *array = ops::slice_update(array, new, &start, &stop)?.contiguous()?;
        Ok(())
    }
}
