//! What the engine gives to attention, held against the dispatch rules of MLX 0.32.5 for Metal
//! (`backend/metal/scaled_dot_product_attention.cpp`). Shapes and strides are the same on every back end, so these tests
//! run without a Mac. The rules of this version were read from its library's machine code.

use std::assert_matches;
use std::time::Duration;

use mlx_rs::Array;
use mlx_rs::transforms::eval;
use pomona_common::machine::capacity::{GpuLimit, MemoryBudget};
use pomona_common::machine::selftest::FastPath;
use pomona_common::{Class, EngineKnobs, ModelName};
use pomona_sched::{Caching, Decision, KvOp, KvSlot, NewSequence, Scheduler};
use pomona_store::config::SlidingWindow;
use pomona_store::{DecoderConfig, LayerKind};

use crate::blocks::mask::Mask;
use crate::kv::KvSlabs;
use crate::pass::{Pass, Span};
use crate::runtime::backend::Backend;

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
    crate::runtime::device::select_for_test();
    let backend = Backend { quantizes_kv, ..Backend::metal() };
    let capacity = 8448;
    let span = |(start, row): (&u32, u32)| Span {
        slot: KvSlot::shared(capacity, row),
        start: *start,
        origin: 0,
        rope_lag: 0,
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
    kv.apply(KvOp::Resize { slab, rows: 3, capacity }).unwrap();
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

/// `sdpa_vector_2pass_1_gqa` is chosen for 8 query heads a key head, head widths of 64 and 128, 8,192 keys or more, and no
/// mask. Before mlx#4431 it mixed rows, which the self-test's "two rows of 8,192 keys" would find.
#[test]
fn long_rows_of_equal_length_reach_the_kernel_for_grouped_heads() {
    for starts in [&[8191][..], &[8191, 8191], &[8300, 8300, 8300]] {
        let ([keys, _], mask) = attention_inputs(&config(8, 1, 64), starts, 1);
        assert!(keys.dim(2) >= 8192 && matches!(mask, Mask::All), "{starts:?}");
    }
}

/// An array as the mask would take `len × keys` numbers.
#[test]
fn prefill_uses_the_causal_mask_of_the_kernel() {
    let (views, mask) = attention_inputs(&config(8, 2, 64), &[4000], 1024);
    assert!(matches!(mask, Mask::Causal) && views.iter().all(|view| view.strides()[3] == 1));
}

/// `sdpa_vector` takes up to 8 tokens of a row, and 32 queries for each key head. The kernel for up to 128 needs two key
/// heads of at most 256, and takes neither sinks nor a mask array, which rings need.
#[test]
fn short_drafts_stay_within_decode_attention() {
    let depth = |config: &DecoderConfig| Backend::metal().draft_cost(config).short_depth;
    let shapes = [(8, 8, 64), (24, 4, 256), (16, 2, 256), (64, 2, 128), (8, 1, 64), (32, 4, 512)];
    assert_eq!(shapes.map(|(heads, kv_heads, dim)| depth(&config(heads, kv_heads, dim))), [7, 7, 7, 3, 3, 3]);

    let mut with_sinks = config(16, 2, 64);
    with_sinks.has_sinks = true;
    let mut with_window = config(16, 2, 64);
    let window = SlidingWindow { tokens: 128, room: 1024, rope_theta: None };
    with_window.layer_kinds = vec![LayerKind::WindowAttention(window)];
    assert_eq!([&with_sinks, &with_window].map(depth), [3, 3]);
}

#[test]
fn steps_of_6_to_8_tokens_have_no_mask_array() {
    for len in 6..=8 {
        let (_, mask) = attention_inputs(&config(24, 4, 256), &[4000], len);
        assert_matches!(mask, Mask::Causal, "{len}");
    }
}

#[test]
fn query_heads_are_joined_only_where_metal_would_leave_tiles_unfilled() {
    let joins = |generation, dim| {
        [8, 9, 32, 33, 64, 100, 128, 1000]
            .map(|len| Backend::metal_on(Some(generation)).leaves_tiles_unfilled(dim, len))
    };
    assert_eq!(joins(1, 256), [false, true, true, true, false, true, false, false]);
    assert_eq!(joins(5, 256), [false, true, true, false, false, false, false, false]);
    assert_eq!(joins(1, 128), [false; 8]);
}

/// Longer drafts take that kernel or two products, and `check_transpose` (`backend/metal/matmul.cpp`) copies no dense matrices.
#[test]
fn long_drafts_copy_neither_keys_nor_values() {
    for len in [6, 16, 32] {
        let (views, mask) = attention_inputs(&config(24, 4, 256), &[4000], len);
        let is_dense = |view: &Array| view.strides()[2..] == [256, 1];
        // A view has the strides of its slab.
        let is_view = |view: &Array| view.strides()[1] == 8448 * 256;
        assert!(views.iter().all(|view| is_dense(view) && is_view(view)), "{len}");
        assert_matches!(mask, Mask::Causal, "{len}");
    }
}

#[test]
fn a_27b_drafts_31_tokens_at_100_000_within_the_scratch_memory_of_32_gb() {
    let (config, backend) = (config_of_27b(), Backend::metal_on(Some(4)));
    let (cost, state) = (backend.draft_cost(&config), KvSlabs::of(&config, &backend).cost().state);
    assert!(cost.pair_bytes >= 2 * 24 * 2, "scores and their softmax");
    assert!(cost.rollback_bytes >= 48 * (2 * 10_240 + 16_480) * 2, "inputs of the recurrent layers");
    let depth = |context, scratch| cost.within_memory(backend.prefill_cost(&config), state, context, scratch);
    assert_eq!(depth(100_000, scratch_of_27b()), 31);
    assert!((15..31).contains(&depth(260_000, scratch_of_27b())));
    assert_eq!(depth(100_000, 128 << 20), 7);
}

/// `use_fallback` builds whole score matrices for chunks of heads of 192 and more.
#[test]
fn scratch_memory_counts_the_scores_of_wide_heads() {
    let pair_bytes = |dim| Backend::metal().prefill_cost(&config(16, 4, dim)).pair_bytes;
    assert_eq!([64, 128].map(pair_bytes), [0, 0]);
    assert!([192, 256, 512].map(pair_bytes).iter().all(|bytes| *bytes >= 16 * 2));
}

#[test]
fn scratch_memory_counts_all_scores_without_fused_attention() {
    let backend = Backend::metal().without([FastPath::FusedAttention]);
    assert!(backend.prefill_cost(&config(16, 4, 64)).pair_bytes >= 16 * 2);
}

/// Qwen3.5-27B with its head.
fn config_of_27b() -> DecoderConfig {
    let json = r#"{"model_type":"qwen3_5","hidden_size":5120,"num_hidden_layers":64,"intermediate_size":17408,
        "num_attention_heads":24,"num_key_value_heads":4,"head_dim":256,"rms_norm_eps":1e-6,"vocab_size":248320,
        "max_position_embeddings":262144,"full_attention_interval":4,"linear_num_key_heads":16,
        "linear_num_value_heads":48,"linear_key_head_dim":128,"linear_value_head_dim":128,"linear_conv_kernel_dim":4}"#;
    DecoderConfig::parse(json.as_bytes()).unwrap().with_mtp_head(true)
}

/// The 27B's scratch memory on 32 GB.
fn scratch_of_27b() -> u64 {
    let memory = 32 << 30;
    MemoryBudget::for_machine(memory, Some(GpuLimit::Unified(memory / 3 * 2)), 16_400_000_000).scratch
}

/// Qwen3.6-35B-A3B, and its scratch memory on 32 GB.
fn model_of_35b() -> (DecoderConfig, u64) {
    let json = r#"{"model_type":"qwen3_5_moe","hidden_size":2048,"num_hidden_layers":40,"intermediate_size":512,
        "num_attention_heads":16,"num_key_value_heads":2,"head_dim":256,"rms_norm_eps":1e-6,"vocab_size":248320,
        "max_position_embeddings":262144,"full_attention_interval":4,"linear_num_key_heads":16,
        "linear_num_value_heads":32,"linear_key_head_dim":128,"linear_value_head_dim":128,"linear_conv_kernel_dim":4,
        "num_experts":256,"num_experts_per_tok":8,"moe_intermediate_size":512,"shared_expert_intermediate_size":512}"#;
    let memory = 32 << 30;
    let budget = MemoryBudget::for_machine(memory, Some(GpuLimit::Unified(memory / 4 * 3)), 20_000_000_000);
    (DecoderConfig::parse(json.as_bytes()).unwrap(), budget.scratch)
}

/// The chunks of a lone prompt at 32,000 and 100,000 tokens, each with its queries that attend at once. The speed is
/// that without context.
fn chunks((config, scratch): (DecoderConfig, u64), generation: u32, tokens_per_s: f64) -> [[u32; 2]; 2] {
    let backend = Backend::metal_on(Some(generation));
    let cost = backend.prefill_cost(&config);
    let model: ModelName = "m".parse().unwrap();
    // Two thirds of 32 GB give the least scratch memory, but their KV budget ends before 100,000 tokens.
    let mut scheduler =
        Scheduler::new(backend.knobs(EngineKnobs { kv_budget_bytes: 10 << 30, ..EngineKnobs::default() }));
    scheduler.add_model(model.clone(), KvSlabs::of(&config, &backend).cost(), config.context);
    scheduler.set_prefill_cost(&model, cost);
    scheduler.set_scratch(scratch);
    let prompt = NewSequence {
        id: 0,
        caching: Caching::default(),
        model,
        class: Class::Interactive,
        is_unmarked: true,
        tokens: vec![0; 104_000],
        max_new: 1,
        begun: false,
        claim: Default::default(),
    };
    scheduler.submit(prompt, Duration::ZERO).unwrap();
    scheduler.admit(Duration::ZERO);
    [32_000, 100_000].map(|position| {
        loop {
            let Decision::Begin(step) = scheduler.compose(Duration::ZERO) else {
                panic!("the prompt stands still");
            };
            let (len, end) = (step.rows[0].len, step.rows[0].start + step.rows[0].len);
            let part = scheduler.attention_part(&step).map_or(len, |part| part.min(len));
            let relative = 1.0 + f64::from(end) / f64::from(cost.context_unit);
            let seconds = f64::from(len) * relative / tokens_per_s / f64::from(config.num_hidden_layers);
            scheduler.note_layer(&step, Duration::from_secs_f64(seconds));
            scheduler.complete(&step, |_| 0);
            let scores = u64::from(part) * cost.pair_bytes * u64::from(end);
            let of_mixer = scores.max(u64::from(len) * cost.recurrent_bytes);
            let bytes = of_mixer + u64::from(len) * (cost.token_bytes - cost.recurrent_bytes);
            assert!(bytes <= scratch / 2, "{len} tokens before {end}");
            if end > position {
                break [len, part];
            }
        }
    })
}

#[test]
fn a_lone_prompt_of_a_27b_keeps_chunks_of_1024_on_m5() {
    let of_27b = |generation, speed| chunks((config_of_27b(), scratch_of_27b()), generation, speed);
    // From below a base M5's speed to an M5 Max's.
    for speed in [150.0, 250.0, 560.0, 1000.0] {
        assert_eq!(of_27b(5, speed), [[1024; 2]; 2], "{speed} tok/s");
    }
    assert_eq!(
        of_27b(4, 130.0),
        [[512, 128], [256, 64]],
        "score matrices, until the tuner has chosen otherwise"
    );
}

#[test]
fn experts_get_chunks_of_1024_at_any_context_on_32_gb() {
    // From a base M1's speed to an M4 Max's.
    for speed in [150.0, 700.0, 1400.0] {
        assert_eq!(chunks(model_of_35b(), 4, speed), [[1024, 128], [1024, 64]], "{speed} tok/s");
    }
}

/// `steel_attention` with heads of 192 in f32 takes 40,448 bytes of threadgroup memory, and Metal has 32,768.
#[test]
fn attention_is_forced_only_for_prompts_of_decoders_in_16_bits() {
    let m5 = Backend::metal_on(Some(5));
    assert_eq!([9, 32, 33].map(|len| m5.forces_step(256, len)), [false, false, true]);
    let in_f32 = Backend { dtype: mlx_rs::Dtype::Float32, ..m5.clone() };
    assert!(!in_f32.forces_step(256, 1024) && !m5.untuned().forces_step(256, 1024));
}

#[test]
fn a_setting_forces_no_variant_on_a_model_that_is_not_tuned() {
    let backend = Backend::metal_on(Some(1)).forcing(FastPath::VARIANTS).untuned();
    let used = FastPath::VARIANTS.into_iter().filter(|variant| backend.uses(*variant));
    assert_eq!(used.collect::<Vec<_>>(), [FastPath::DeltaKernel]);
}
