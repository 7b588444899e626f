//! Back ends, packings and tiny models for the tests of products.

use mlx_rs::{Array, Dtype};
use pomona_sched::{KvOp, KvSlot};
use pomona_store::quantization::Mode;
use pomona_store::{ModelFolder, Packing};

use crate::fixtures::tiny_path;
use crate::models::decoder::Decoder;
use crate::models::loader;
use crate::pass::Feed;
use crate::runtime::backend::Backend;
use crate::runtime::emulation::Emulation;

const CAPACITY: u32 = 256;

pub(super) const fn affine(bits: u32, group_size: u32) -> Packing {
    Packing { mode: Mode::Affine, group_size, bits }
}

pub(super) fn like_metal(dtype: Dtype) -> Backend {
    Backend { dtype, ..Backend::emulated(Emulation::default()) }
}

pub(super) fn folder(tiny: &str) -> ModelFolder {
    ModelFolder::open(&tiny_path(tiny)).unwrap()
}

pub(super) fn load(tiny: &str, backend: &Backend) -> Decoder {
    loader::load(&folder(tiny), backend).unwrap()
}

/// The logits `[sequences, vocab]` after one step that feeds `len` tokens to each sequence.
pub(super) fn logits(model: &Decoder, sequences: u32, len: u32) -> Array {
    let mut kv = model.new_slabs();
    let resize = KvOp::Resize { slab: KvSlot::shared(CAPACITY, 0).slab, rows: sequences, capacity: CAPACITY };
    kv.apply(resize).unwrap();
    let feed = |row: u32| Feed {
        slot: KvSlot::shared(CAPACITY, row),
        start: 0,
        tokens: (0..len).map(|at| 3 + (11 * row + 7 * at) % 90).collect(),
        wants_logits: true,
    };
    let feeds = (0..sequences).map(feed).collect();
    model.step(feeds, &mut kv).unwrap().unwrap()
}

pub(super) fn to_vec(array: &Array) -> Vec<f32> {
    let array = array.as_dtype(Dtype::Float32).unwrap().contiguous().unwrap();
    array.eval().unwrap();
    array.as_slice::<f32>().to_vec()
}

/// Euclidean distance over the length of `expected`.
pub(super) fn relative_error(got: &Array, expected: &Array) -> f32 {
    assert_eq!(got.shape(), expected.shape());
    let (got, expected) = (to_vec(got), to_vec(expected));
    let distance: f32 = got.iter().zip(&expected).map(|(a, b)| (a - b).powi(2)).sum();
    let length: f32 = expected.iter().map(|number| number * number).sum();
    (distance / length).sqrt()
}
