//! Attention as a layer runs it: new keys and values are written into a slab, and attended to under the pass's mask.

use mlx_rs::Array;
use mlx_rs::error::Exception;
use pomona_common::machine::selftest::FastPath;
use pomona_sched::KvSlot;

use super::numbers::{Random, Tensor, add_scaled, dot, read, relative_error};
use super::{Case, Size};
use crate::blocks::attention::attend_step;
use crate::blocks::quantized::Quantized;
use crate::blocks::quantized_attention::{attend_quantized, group_size, pack, packed};
use crate::blocks::{Attend, attend};
use crate::pass::{Group, Pass, Span, Window};
use crate::runtime::backend::{Backend, METAL_DECODE_TOKENS};

/// The reference computes at most about this many tokens of a chunk.
const CHECKED_TOKENS: usize = 32;

#[derive(Debug, Clone, Copy)]
pub(super) struct Shape {
    dim: usize,
    heads: usize,
    kv_heads: usize,
    /// Position of each row's first new token.
    starts: &'static [usize],
    /// New tokens of each row.
    len: usize,
    window: Option<Window>,
    has_sinks: bool,
}

const fn shape(starts: &'static [usize], len: usize) -> Shape {
    Shape { dim: 64, heads: 4, kv_heads: 2, starts, len, window: None, has_sinks: false }
}

impl Shape {
    const fn heads(self, heads: usize, kv_heads: usize, dim: usize) -> Self {
        Self { dim, heads, kv_heads, ..self }
    }

    const fn windowed(self) -> Self {
        let window = Some(Window { tokens: 16, room: 128 });
        Self { window, ..self }
    }

    const fn with_sinks(self) -> Self {
        Self { has_sinks: true, ..self }
    }
}

pub(super) const EQUAL_ROWS: Shape = shape(&[40, 40, 40], 1);
const RAGGED_ROWS: Shape = shape(&[70, 3, 41], 1);
const CHUNK: Shape = shape(&[30], 37);

/// Run at each head width. Metal's kernel for single tokens also takes chunks of up to 8.
const AT_EACH_WIDTH: [(&str, Size, Shape); 9] = [
    ("equal rows", Size::Short, EQUAL_ROWS),
    ("ragged rows", Size::Short, RAGGED_ROWS),
    ("chunk", Size::Short, CHUNK),
    ("short chunk", Size::Medium, shape(&[30], 5)),
    ("ragged rows in a window", Size::Medium, RAGGED_ROWS.windowed()),
    ("ragged rows in a ring", Size::Medium, shape(&[300, 3, 131], 1).windowed()),
    ("chunk across a ring's end", Size::Medium, shape(&[240], 37).windowed()),
    ("ragged rows with sinks", Size::Medium, RAGGED_ROWS.with_sinks()),
    ("ragged rows of 4,200 keys", Size::Medium, shape(&[4199, 1500], 1).heads(4, 1, 0)),
];

/// From 8,192 keys at 8:1, 12:1 and 16:1, Metal has kernels of their own (mlx#4431). So it has for more than 32 queries
/// a key head, for heads of 512, and on M5 for long chunks of wide heads. Drafts on a long context need up to 1,024
/// threads in a group, which M1 and M2 may refuse (mlx#3099).
const OTHERS: [(&str, Size, Shape); 15] = [
    ("4 drafts at 6:1", Size::Short, shape(&[4200], 5).heads(6, 1, 256)),
    ("3 drafts at 8:1", Size::Short, shape(&[4200], 4).heads(8, 1, 256)),
    ("7 drafts at 6:1", Size::Short, shape(&[4200], 8).heads(12, 2, 256)),
    ("7 drafts at 8:1", Size::Medium, shape(&[4200], 8).heads(16, 2, 128)),
    ("one row of 1,101 keys at 8:1", Size::Medium, shape(&[1100], 1).heads(8, 1, 512)),
    ("two rows of 8,192 keys at 12:1", Size::Medium, shape(&[8191, 8191], 1).heads(12, 1, 128)),
    ("two rows of 8,192 keys at 16:1", Size::Medium, shape(&[8191, 8191], 1).heads(16, 1, 128)),
    ("chunk in a window with sinks", Size::Short, CHUNK.windowed().with_sinks()),
    ("equal rows with sinks", Size::Short, EQUAL_ROWS.with_sinks()),
    ("two rows of 8,192 keys at 8:1", Size::Short, shape(&[8191, 8191], 1).heads(8, 1, 64)),
    ("two rows of 8,192 keys at 8:1", Size::Medium, shape(&[8191, 8191], 1).heads(8, 1, 128)),
    ("one row of 8,192 keys at 8:1", Size::Medium, shape(&[8191], 1).heads(16, 2, 64)),
    ("one row of 8,192 keys at 8:1", Size::Medium, shape(&[8191], 1).heads(8, 1, 128)),
    ("long chunk", Size::Medium, shape(&[700], 300).heads(4, 2, 128)),
    ("long chunk", Size::Large, shape(&[0], 1024).heads(2, 1, 256)),
];

/// In 8 bits. Metal has products of their own for heads of 64 and 128, for several queries, and from 1,024 keys on.
const QUANTIZED: [(&str, Size, Shape); 11] = [
    ("ragged rows", Size::Short, RAGGED_ROWS.heads(8, 2, 128)),
    ("one row of 1,101 keys", Size::Short, shape(&[1100], 1).heads(12, 2, 256)),
    ("chunk with sinks", Size::Short, CHUNK.with_sinks()),
    ("short chunk", Size::Short, shape(&[30], 2).heads(16, 2, 128)),
    ("equal rows", Size::Medium, EQUAL_ROWS),
    ("ragged rows with sinks", Size::Medium, RAGGED_ROWS.with_sinks()),
    ("ragged rows", Size::Medium, RAGGED_ROWS.heads(3, 3, 96)),
    ("one row of 8,301 keys", Size::Medium, shape(&[8300], 1).heads(8, 1, 128)),
    ("one row", Size::Medium, shape(&[40], 1).heads(16, 2, 512)),
    ("short chunk", Size::Medium, shape(&[1100], 4).heads(8, 2, 256)),
    ("long chunk", Size::Medium, shape(&[700], 300).heads(6, 3, 128)),
];

/// For the tuner's variants: steps over several spans, with each instance of the kernel at the widest heads.
const DRAFTS: [(&str, Size, Shape); 6] = [
    ("4 drafts at 6:1", Size::Short, shape(&[1020], 5).heads(12, 2, 256)),
    ("1 draft at 8:1", Size::Medium, shape(&[127], 2).heads(16, 2, 256)),
    ("10 drafts at 6:1", Size::Medium, shape(&[510], 11).heads(6, 1, 256)),
    ("15 drafts at 4:1", Size::Medium, shape(&[500], 16).heads(4, 1, 256)),
    ("6 drafts at 3:1", Size::Medium, shape(&[1020], 7).heads(6, 2, 128)),
    ("2 drafts at 2:1", Size::Medium, shape(&[17_000], 3).heads(2, 1, 64)),
];

pub(super) fn cases() -> Vec<Case> {
    let of_width = |dim| AT_EACH_WIDTH.map(|(name, size, shape)| (name, size, Shape { dim, ..shape }));
    let all = [64, 128, 256].into_iter().flat_map(of_width).chain(OTHERS);
    all.map(|(name, size, shape)| case(name, size, shape, attend)).collect()
}

/// Runs each variant that the back end offers, although a model uses it only after it has won a trial.
pub(super) fn variant_cases(backend: &Backend) -> Vec<Case> {
    let variants: [(&str, &'static [FastPath]); 2] =
        [("folded", &[FastPath::FoldedAttention]), ("kernel", &[FastPath::AttentionKernel])];
    let mut cases = Vec::new();
    for (label, paths) in variants.into_iter().filter(|(_, paths)| backend.offers(paths[0])) {
        for (name, size, shape) in DRAFTS {
            let measure = move |backend: &Backend| {
                let mut backend = backend.clone();
                // The kernel would take the steps of the other.
                backend.unused.insert(FastPath::AttentionKernel);
                Inputs::new(shape).measure(store, attend_step, &backend.forcing([paths[0]]))
            };
            let name = format!("attention/{label}, width {}, {name}", shape.dim);
            cases.push(Case::new(name, size, paths, measure));
        }
    }
    cases
}

pub(super) fn quantized_cases() -> Vec<Case> {
    let case = |(name, size, shape): (&str, Size, Shape)| {
        let measure = move |backend: &Backend| {
            // One head at a time, as with a long context.
            let backend = Backend { max_dequantized_bytes: 0, ..backend.clone() };
            let inputs = Inputs::new(shape).exact_in_8_bits();
            inputs.measure(store_quantized, attend_quantized, &backend)
        };
        let name = format!("attention in 8 bits/width {}, {name}", shape.dim);
        let paths = &[FastPath::FusedAttention, FastPath::QuantizedAttention];
        Case::new(name, size, paths, measure)
    };
    QUANTIZED.map(case).into()
}

type Block<T = Array> = fn(&Attend<'_, T>, f32, &Backend) -> Result<Array, Exception>;
/// Writes new keys or values into a slab, with a window or without, and gives what the group attends to.
type Store<T> = fn(&Group, Array, &Array, bool) -> Result<T, Exception>;

fn store(group: &Group, mut slab: Array, new: &Array, has_window: bool) -> Result<Array, Exception> {
    group.write(&mut slab, new, has_window)?;
    group.read(&slab, has_window)
}

fn store_quantized(
    group: &Group,
    slab: Array,
    new: &Array,
    has_window: bool,
) -> Result<Quantized, Exception> {
    let mut slabs = pack(&slab)?;
    for (slab, new) in slabs.iter_mut().zip(pack(new)?) {
        group.write(slab, &new, has_window)?;
    }
    packed(slabs.each_ref(), |slab| group.read(slab, has_window))
}

pub(super) fn case(name: &str, size: Size, shape: Shape, block: Block) -> Case {
    let name = format!("attention/width {}, {name}", shape.dim);
    let measure = move |backend: &Backend| Inputs::new(shape).measure(store, block, backend);
    let paths: &[FastPath] = match shape.len as u32 {
        1 => &[FastPath::FusedAttention],
        2..=METAL_DECODE_TOKENS => &[FastPath::DraftAttention],
        _ => &[FastPath::ForcedAttention, FastPath::FusedAttention],
    };
    Case::new(name, size, paths, measure)
}

struct Inputs {
    shape: Shape,
    /// Tokens that a row holds, and the places that its slab has for them.
    capacity: usize,
    places: usize,
    queries: Tensor,
    /// Keys and values: in the slab before the step, and of the new tokens.
    slabs: [Tensor; 2],
    new: [Tensor; 2],
    sinks: Tensor,
    scale: f64,
}

impl Inputs {
    fn new(shape: Shape) -> Self {
        let Shape { dim, heads, kv_heads, starts, len, .. } = shape;
        let capacity = (starts.iter().fold(0, |a, b| a.max(*b)) + len + 1).next_multiple_of(128);
        let places = shape.window.map_or(capacity, |window| window.room as usize);
        let (mut random, tokens) = (Random::default(), starts.len() * len);
        Self {
            shape,
            capacity,
            places,
            queries: random.tensor(&[tokens, heads, dim]),
            slabs: [(); 2].map(|()| random.tensor(&[starts.len(), kv_heads, places, dim])),
            new: [(); 2].map(|()| random.tensor(&[tokens, kv_heads, dim])),
            sinks: Tensor::from_fn(&[heads], |head| (2 + head % 4) as f64),
            // Scores have a standard deviation of 4/3, so that a key's weight depends on its score.
            scale: 4.0 / (dim as f64).sqrt(),
        }
    }

    /// Lets each group of keys and values span 255 steps of a power of two, which differs between groups.
    fn exact_in_8_bits(mut self) -> Self {
        let size = group_size(self.shape.dim as i32).map_or(self.shape.dim, |size| size as usize);
        let mut random = Random::default();
        for tensor in self.slabs.iter_mut().chain(&mut self.new) {
            for group in tensor.numbers.chunks_exact_mut(size) {
                group[..2].copy_from_slice(&[-1.0, 127.0 / 128.0]);
                let factor = [1.0, -1.0, 0.5, -0.5][random.bits(2) as usize];
                group.iter_mut().for_each(|number| *number *= factor);
            }
        }
        self
    }

    fn measure<T>(&self, store: Store<T>, block: Block<T>, backend: &Backend) -> Result<f64, Exception> {
        let Shape { dim, heads, starts, len, .. } = self.shape;
        let tokens = starts.len() * len;
        let got = read(&self.on_device(store, block, backend)?, &[tokens, heads * dim])?;
        let mut worst = 0.0f64;
        for token in (0..tokens).rev().step_by(len.div_ceil(CHECKED_TOKENS)) {
            for (head, got) in got.row(token).chunks_exact(dim).enumerate() {
                worst = worst.max(relative_error(got, &self.reference(token, head)));
            }
        }
        Ok(worst)
    }

    fn on_device<T>(&self, store: Store<T>, block: Block<T>, backend: &Backend) -> Result<Array, Exception> {
        let Shape { starts, len, window, .. } = self.shape;
        let span = |(start, row): (&usize, u32)| Span {
            slot: KvSlot::shared(self.capacity as u32, row),
            start: *start as u32,
            origin: 0,
            rope_lag: 0,
            len: len as u32,
            padded_len: len as u32,
            wants_logits: true,
        };
        let spans = starts.iter().zip(0..).map(span).collect();
        let pass = Pass::new(spans, Array::from_f32(0.0), &[], window, backend)?;
        let (group, has_window) = (&pass.groups[0], window.is_some());
        let view = |part: usize| {
            let slab = self.slabs[part].array(backend.dtype)?;
            store(group, slab, &self.new[part].array(backend.dtype)?, has_window)
        };
        let sinks = self.sinks.array(backend.dtype)?;
        let input = Attend {
            queries: &self.queries.array(backend.dtype)?,
            keys: &view(0)?,
            values: &view(1)?,
            mask: &group.view(has_window).mask,
            sinks: self.shape.has_sinks.then_some(&sinks),
            len: group.len,
        };
        block(&input, self.scale as f32, backend)
    }

    fn reference(&self, token: usize, head: usize) -> Vec<f64> {
        let Shape { dim, heads, kv_heads, starts, len, window, has_sinks } = self.shape;
        let (row, kv_head) = (token / len, head / (heads / kv_heads));
        let stored = |part: usize, position: usize| match position.checked_sub(starts[row]) {
            Some(nth) => self.new[part].row((row * len + nth) * kv_heads + kv_head),
            None => self.slabs[part].row((row * kv_heads + kv_head) * self.places + position % self.places),
        };
        let end = starts[row] + token % len + 1;
        let first = window.map_or(0, |window| end.saturating_sub(window.tokens as usize));
        let mut total = if has_sinks { self.sinks.numbers[head].exp() } else { 0.0 };
        let mut sum = vec![0.0; dim];
        for position in first..end {
            let weight =
                (self.scale * dot(self.queries.row(token * heads + head), stored(0, position))).exp();
            add_scaled(&mut sum, weight, stored(1, position));
            total += weight;
        }
        sum.into_iter().map(|sum| sum / total).collect()
    }
}
