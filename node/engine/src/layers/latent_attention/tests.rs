use mlx_rs::Dtype;
use pomona_common::machine::capacity::{GpuLimit, MemoryBudget};
use pomona_sched::{KvOp, KvSlot, PrefillCost};
use pomona_store::{DecoderConfig, ModelFolder};

use crate::fixtures::tiny_path;
use crate::kv::KvSlabs;
use crate::pass::Feed;
use crate::runtime::backend::Backend;
use crate::runtime::backend::latent::{Plan, Size};
use crate::runtime::emulation::Emulation;

/// GLM-4.7-Flash: the defaults of its family.
fn published() -> DecoderConfig {
    DecoderConfig::parse(br#"{"model_type":"glm4_moe_lite"}"#).unwrap()
}

fn size(len: u32, seen: u32) -> Size {
    Size { rows: 1, len: len.into(), seen: seen.into(), is_dequantized: false }
}

/// The second of two chunks has 100 queries and 150 keys. The scores of a head then take 120,000 bytes in f32.
#[test]
fn logits_match_mlx_lm_in_both_forms_with_any_heads_at_once() {
    let own = Backend::detect();
    let like_metal = (!own.is_gpu()).then(|| Backend::emulated(Emulation::default()));
    for backend in [own].into_iter().chain(like_metal) {
        let backend = Backend { dtype: Dtype::Float32, ..backend };
        for (tiny, bytes, is_expanded, heads_at_once) in [
            ("glm4_moe_lite", 0, false, 1),
            ("glm4_moe_lite", 310_000, true, 2),
            ("glm4_moe_lite_q4", 90_000, false, 1),
            ("glm4_moe_lite_q4", 100_000, true, 1),
            ("glm4_moe_lite_q4", 440_000, true, 2),
        ] {
            let case = format!("{tiny} on {} in {bytes} bytes", backend.name);
            let folder = ModelFolder::open(&tiny_path(tiny)).unwrap();
            let mut model = crate::models::loader::load(&folder, &backend).unwrap();
            model.backend.max_dequantized_bytes = bytes;
            let latent = model.config.layer_kind(0).latent().unwrap();
            let plan = Plan::of(size(100, 150), &latent, &model.backend);
            assert_eq!((plan.is_expanded, plan.heads_at_once), (is_expanded, heads_at_once), "{case}");

            let golden = std::fs::read(folder.path.join("golden.json")).unwrap();
            let golden: serde_json::Value = serde_json::from_slice(&golden).unwrap();
            let prompt: Vec<u32> = serde_json::from_value(golden["prompt"].clone()).unwrap();
            let want: Vec<f32> = serde_json::from_value(golden["logits"].clone()).unwrap();
            let (mut kv, slot) = (model.new_slabs(), KvSlot::shared(256, 0));
            let (slab, rows, capacity) = (slot.slab, 1, slot.capacity);
            kv.apply(KvOp::Resize { slab, rows, capacity }).unwrap();
            let [_, got] = [0..50, 50..150].map(|chunk: std::ops::Range<usize>| {
                let feed = Feed {
                    slot,
                    start: chunk.start as u32,
                    tokens: prompt[chunk].to_vec(),
                    wants_logits: true,
                };
                let logits = model.step(vec![feed], &mut kv).unwrap().unwrap();
                logits.to_vec_cast::<f32>().unwrap()
            });
            let errors = got.iter().zip(&want).map(|(a, b)| (a - b).abs());
            let error = errors.max_by(f32::total_cmp).unwrap();
            assert!(error < 1e-3, "{case}: {error}");
        }
    }
}

#[test]
fn the_budget_and_the_catalogue_count_one_array_of_576_numbers_for_each_layer() {
    let config = published();
    let token_bytes = |quantizes_kv| {
        let backend = Backend { quantizes_kv, ..Backend::metal() };
        KvSlabs::of(&config, &backend).cost().token
    };
    assert_eq!(token_bytes(false), 47 * 576 * 2);
    assert_eq!(token_bytes(false), 2 * config.kv_numbers_per_token());
    assert_eq!(token_bytes(true), 47 * (576 + 9 * 4));
}

#[test]
fn only_long_chunks_are_expanded() {
    let (latent, backend) = (published().layer_kind(0).latent().unwrap(), Backend::metal());
    for (len, seen, is_expanded) in
        [(1, 100_000, false), (32, 32, false), (256, 100_000, false), (512, 100_000, true), (64, 64, true)]
    {
        let plan = Plan::of(size(len, seen), &latent, &backend);
        assert_eq!(plan.is_expanded, is_expanded, "{len} of {seen}");
    }
}

/// On a Mac with 32 GB, where the scores of all heads would leave chunks of 64 tokens at 100,000.
#[test]
fn a_chunks_arrays_fit_what_the_scheduler_reserves() {
    let (config, memory) = (published(), 32 << 30);
    let latent = config.layer_kind(0).latent().unwrap();
    let scratch =
        MemoryBudget::for_machine(memory, Some(GpuLimit::Unified(memory / 4 * 3)), 16_900_000_000).scratch;
    for (generation, quantizes_kv) in [(4, false), (5, false), (4, true)] {
        let backend = Backend {
            quantizes_kv,
            max_dequantized_bytes: PrefillCost::max_context_bytes(scratch),
            ..Backend::metal_on(Some(generation))
        };
        let cost = backend.prefill_cost(&config);
        for (context, least) in [(0, 1024), (13_000, 1024), (100_000, 256), (200_000, 128)] {
            let len = cost.within_memory(context, 4096, scratch);
            let size = Size { is_dequantized: quantizes_kv, ..size(len, context + len) };
            let plan = Plan::of(size, &latent, &backend);
            // Numbers for each key: scores and weights, keys before and after joining, values; the mask; the copy.
            let head = 2 * size.len + if plan.is_expanded { 192 + 256 + 256 } else { 0 };
            let key = plan.heads_at_once.min(20) * head + 2 * size.len + if quantizes_kv { 576 } else { 0 };
            let bytes = 2 * key * size.seen + size.len * cost.token_bytes;
            assert!(
                len >= least && bytes <= scratch / 2,
                "M{generation}, {len} tokens after {context}, {plan:?}: {bytes} of {scratch} bytes"
            );
        }
    }
}
