//! What the engine gives to attention, held against the dispatch rules of MLX 0.32.2 for Metal
//! (`backend/metal/scaled_dot_product_attention.cpp`). Shapes and strides are the same on every back end, so these tests
//! run without a Mac.

use mlx_rs::Array;
use mlx_rs::transforms::eval;
use pomona_common::machine::selftest::FastPath;
use pomona_sched::{DraftDepth, KvOp, KvSlot};
use pomona_store::DecoderConfig;

use crate::backend::Backend;
use crate::blocks::mask::Mask;
use crate::kv::KvSlabs;
use crate::pass::{Pass, Span};

/// One layer with these numbers of query and key heads, and this head width.
fn config(heads: u32, kv_heads: u32, dim: u32) -> DecoderConfig {
    let json = format!(
        r#"{{"model_type":"qwen3","hidden_size":2048,"num_hidden_layers":1,"intermediate_size":6144,
        "num_attention_heads":{heads},"num_key_value_heads":{kv_heads},"head_dim":{dim},"rms_norm_eps":1e-6,
        "vocab_size":1000,"max_position_embeddings":262144}}"#
    );
    DecoderConfig::parse(json.as_bytes()).unwrap()
}

/// Keys, values and mask of rows that feed `len` tokens each at these positions.
fn attention_inputs(config: &DecoderConfig, starts: &[u32], len: u32) -> ([Array; 2], Mask) {
    let (views, mask) = stored_arrays(config, starts, len, false);
    (views.try_into().unwrap(), mask)
}

fn stored_arrays(config: &DecoderConfig, starts: &[u32], len: u32, quantizes_kv: bool) -> (Vec<Array>, Mask) {
    crate::device::select_for_test();
    let backend = Backend {
        quantizes_kv,
        ..Backend::metal()
    };
    let capacity = 8448;
    let span = |(start, row): (&u32, u32)| Span {
        slot: KvSlot::shared(capacity, row),
        start: *start,
        origin: 0,
        len,
        padded_len: len,
        wants_logits: true,
    };
    let spans = starts.iter().zip(0..).map(span).collect();
    let pass = Pass::new(spans, Array::from_f32(0.0), &[], None, &backend).unwrap();
    let [group] = &pass.groups[..] else {
        panic!("the rows attend together");
    };
    let (mut kv, slab) = (KvSlabs::of(config, &backend), group.slab);
    kv.apply(KvOp::Resize {
        slab,
        rows: 3,
        capacity,
    })
    .unwrap();
    let read = |array: &Array| group.read(array, false).unwrap();
    let views: Vec<Array> = kv.layer(slab, 0).iter().map(read).collect();
    eval(&views).unwrap();
    (views, group.view(false).mask.clone())
}

/// The condition of `kv_copy_unless`, under which decode attention reads an array in place.
fn is_read_in_place(array: &Array) -> bool {
    let (shape, strides) = (array.shape(), array.strides());
    strides[3] == 1 && (shape[0] == 1 || shape[1] == 1 || strides[0] == strides[1] * shape[1] as usize)
}

#[test]
fn decode_attention_copies_neither_keys_nor_values() {
    for starts in [&[100][..], &[100, 100], &[100, 7, 300]] {
        let (views, _) = attention_inputs(&config(8, 2, 64), starts, 1);
        assert!(views.iter().all(is_read_in_place), "{starts:?}");
    }
}

/// `QuantizedMatmul::eval_gpu` (`backend/metal/quantized.cpp`) copies arrays unless their last two axes are dense.
#[test]
fn products_in_8_bits_copy_neither_numbers_nor_scales() {
    for starts in [&[100][..], &[100, 7, 300]] {
        let (views, _) = stored_arrays(&config(8, 2, 128), starts, 1, true);
        let is_dense = |view: &Array| view.strides()[2..] == [view.dim(3) as usize, 1];
        assert!(views.len() == 6 && views.iter().all(is_dense), "{starts:?}");
    }
}

/// `sdpa_vector_2pass_1_gqa` lacks the batch offset. It is chosen for 8 query heads a key head, head widths of 64 and 128,
/// 8,192 keys or more, and no mask.
#[test]
fn multi_row_batches_avoid_the_row_mixing_kernel() {
    let reaches_kernel = |starts: &[u32]| {
        let ([keys, _], mask) = attention_inputs(&config(8, 1, 64), starts, 1);
        keys.dim(2) >= 8192 && matches!(mask, Mask::All)
    };
    assert!(reaches_kernel(&[8191]), "one row is right, and faster there");
    assert!(!reaches_kernel(&[8191, 8191]) && !reaches_kernel(&[8300, 8300, 8300]));
}

/// An array as the mask would take `len × keys` numbers, and keep M5 from its kernel for heads of 256.
#[test]
fn prefill_uses_the_causal_mask_of_the_kernel() {
    let (views, mask) = attention_inputs(&config(8, 2, 64), &[4000], 1024);
    assert!(matches!(mask, Mask::Causal) && views.iter().all(|view| view.strides()[3] == 1));
}

/// `sdpa_vector` takes up to 8 tokens of a row, and 32 queries for each key head.
#[test]
fn drafts_stay_within_decode_attention() {
    let depth = |(heads, kv_heads)| Backend::metal().draft_depth(&config(heads, kv_heads, 64));
    let depths = [(8, 8), (24, 4), (16, 2), (64, 1)].map(depth);
    assert_eq!(depths, [7, 4, 3, 0].map(DraftDepth::UpTo));
}

/// `use_fallback` builds whole score matrices for chunks of heads of 192 and more.
#[test]
fn scratch_memory_counts_the_scores_of_wide_heads() {
    let pair_bytes = |dim| Backend::metal().prefill_cost(&config(16, 4, dim)).pair_bytes;
    assert_eq!([64, 128].map(pair_bytes), [0, 0]);
    assert!(
        [192, 256, 512]
            .map(pair_bytes)
            .iter()
            .all(|bytes| *bytes >= 16 * 2)
    );
}

#[test]
fn scratch_memory_counts_all_scores_without_fused_attention() {
    let backend = Backend::metal().without([FastPath::FusedAttention]);
    assert!(backend.prefill_cost(&config(16, 4, 64)).pair_bytes >= 16 * 2);
}
