//! Causal attention of a few tokens as a Metal kernel with 8×8 matrices, which reads keys and values in place.
//!
//! MLX's decode attention reads them again for each query head and token. Here all queries of a key head are the rows
//! of one matrix. The keys are cut into spans that run side by side, and a second kernel merges those.

mod check;
#[cfg(test)]
mod tests;

use std::cell::OnceCell;
use std::f32::consts::LOG2_E;
use std::ops::RangeInclusive;
use std::rc::Rc;

use mlx_rs::error::Exception;
use mlx_rs::{Array, Dtype};
use pomona_store::DecoderConfig;

use super::{Attend, Heads};
use crate::blocks::mask::Mask;
use crate::runtime::backend::Backend;
use crate::runtime::kernel::{self, Launch, Launcher, Source};
#[cfg(test)]
pub(crate) use tests::emulated_case;

pub(crate) const SPANS: Source = Source {
    name: c"pomona_attention_spans",
    inputs: &[c"queries", c"keys", c"values", c"scale"],
    outputs: &[c"sums", c"norms"],
    header: include_str!("tiled/fragments.inc"),
    body: include_str!("tiled/spans.inc"),
    is_strided: true,
};
pub(crate) const MERGE: Source = Source {
    name: c"pomona_attention_merge",
    inputs: &[c"sums", c"norms"],
    outputs: &[c"attended"],
    header: "",
    body: include_str!("tiled/merge.inc"),
    is_strided: false,
};

/// Tokens of the steps that it takes.
pub(crate) const TOKENS: RangeInclusive<i32> = 2..=16;

/// Head widths that 8 SIMD groups share in whole fragments, at most 4 each.
const WIDTHS: [i32; 3] = [64, 128, 256];
/// Most query heads. With more, even one span of each could exceed [`THREADGROUPS`].
const MAX_HEADS: i32 = 128;
/// Threads of a threadgroup. M1 and M2 may refuse more than 384 for a kernel with many registers.
const THREADS: i32 = 256;
const MERGE_THREADS: i32 = 64;
const TILE_ROWS: u32 = 8;
/// Most tiles of a threadgroup: 32 fragments in each lane. Twice as many spill, and run four times slower
/// (mlx-dspark). So further rows get threadgroups of their own, which read the keys again.
const MAX_TILES: u32 = 8;
/// Keys that a threadgroup takes at a time.
const ROUND_KEYS: u32 = 64;
/// A shorter span would write about as many bytes as it reads.
const MIN_SPAN_ROUNDS: u32 = 2;
/// Threadgroups of a long context: several for each core of a Pro or a Max. Their sums take under 9 MiB.
const THREADGROUPS: u32 = 128;

thread_local! {
    static KERNELS: OnceCell<Kernels> = const { OnceCell::new() };
}

#[derive(Debug, Clone)]
struct Kernels {
    spans: Rc<dyn Launcher>,
    merge: Rc<dyn Launcher>,
}

/// The division of a call among threadgroups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Plan {
    /// Threadgroups that share the rows of a key head.
    parts: i32,
    /// Tiles of each, rounded up to an even number: each value is compiled by itself.
    tiles: i32,
    spans: i32,
}

impl Plan {
    fn new(heads: Heads, tokens: i32, seen: i32) -> Self {
        let tiles = ((heads.queries / heads.keys * tokens) as u32).div_ceil(TILE_ROWS);
        let parts = tiles.div_ceil(MAX_TILES);
        let most_spans = (THREADGROUPS / (heads.keys as u32 * parts)).max(1);
        let rounds = (seen as u32).div_ceil(ROUND_KEYS);
        let span_rounds = rounds.div_ceil(most_spans).max(MIN_SPAN_ROUNDS);
        Self {
            parts: parts as i32,
            tiles: tiles.div_ceil(parts).next_multiple_of(2) as i32,
            spans: rounds.div_ceil(span_rounds) as i32,
        }
    }
}

fn fits(heads: Heads) -> bool {
    WIDTHS.contains(&heads.dim) && heads.queries <= MAX_HEADS
}

/// Whether some layer of a model has steps that the kernel covers.
pub(crate) fn applies(config: &DecoderConfig, backend: &Backend) -> bool {
    !config.has_sinks && !backend.quantizes_kv && Heads::of_layers(config).any(fits)
}

pub(super) fn covers(input: &Attend<'_>) -> bool {
    TOKENS.contains(&input.len)
        && input.keys.dim(0) == 1
        && matches!(input.mask, Mask::Causal)
        && input.sinks.is_none()
        && fits(input.heads())
        && [input.keys, input.values].map(Array::dtype) == [input.queries.dtype(); 2]
}

/// Compiles and runs each instance that a model needs, and compares it with plain operations. Gives the reason of a
/// failure.
pub(crate) fn check(config: &DecoderConfig, backend: &Backend) -> Result<(), String> {
    let mut shapes: Vec<Heads> = Heads::of_layers(config).filter(|heads| fits(*heads)).collect();
    shapes.sort_unstable();
    shapes.dedup();
    let check_all = |kernels: Kernels| {
        let mut shapes = shapes.into_iter();
        shapes.try_for_each(|heads| check::run(&kernels, heads, backend))
    };
    let checked = Kernels::shared(backend).and_then(check_all);
    checked.map_err(|error| error.what().to_owned())
}

/// As [`attend`](super::attend), for an input that it [`covers`].
pub(super) fn attend(input: &Attend<'_>, scale: f32, backend: &Backend) -> Result<Array, Exception> {
    Kernels::shared(backend)?.attend(input, scale)
}

impl Kernels {
    /// Those of this thread, which its first call opens.
    fn shared(backend: &Backend) -> Result<Self, Exception> {
        if let Some(kernels) = KERNELS.with(|cell| cell.get().cloned()) {
            return Ok(kernels);
        }
        let kernels = Self { spans: kernel::open(SPANS, backend)?, merge: kernel::open(MERGE, backend)? };
        Ok(KERNELS.with(|cell| cell.get_or_init(|| kernels).clone()))
    }

    /// Keys and values may have any strides but the last, which is 1 in every view of a slab.
    fn attend(&self, input: &Attend<'_>, scale: f32) -> Result<Array, Exception> {
        let (heads, len, dtype) = (input.heads(), input.len, input.queries.dtype());
        let Plan { parts, tiles, spans } = Plan::new(heads, len, input.keys.dim(2));
        let queries = input.queries.swap_axes(0, 1)?.contiguous()?;
        // The kernel takes powers of two.
        let scale = Array::from_f32(scale * LOG2_E);
        let partial = self.spans.apply(&Launch {
            inputs: &[&queries, input.keys, input.values, &scale],
            outputs: &[
                (&[heads.queries, len, spans, heads.dim], Dtype::Float32),
                (&[heads.queries, len, spans, 2], Dtype::Float32),
            ],
            dtype,
            constants: &[(c"DIM", heads.dim), (c"TILES", tiles)],
            grid: [THREADS * parts, spans, heads.keys],
            group: [THREADS, 1, 1],
        })?;
        let partial: Vec<&Array> = partial.iter().collect();
        let mut merged = self.merge.apply(&Launch {
            inputs: &partial,
            outputs: &[(&[len, heads.queries * heads.dim], dtype)],
            dtype,
            constants: &[],
            grid: [heads.dim, len, heads.queries],
            group: [MERGE_THREADS, 1, 1],
        })?;
        merged.pop().ok_or_else(|| Exception::custom("the attention kernel has one output"))
    }
}
