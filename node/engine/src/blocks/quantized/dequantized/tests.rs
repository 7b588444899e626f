use super::*;
use crate::blocks::quantized::fixture::{affine, folder, like_metal, load, logits, relative_error};
use crate::blocks::quantized::{products, samples};
use crate::timeline::simulated::variant_runs;
use crate::variants::prefill_cost;

/// Outputs and inputs of a 27B model: gate and up, down, a recurrent layer's input, attention's, and their output.
const MATRICES: [(u64, u64); 5] = [
    (34_816, 5120),
    (5120, 17_408),
    (16_480, 5120),
    (14_336, 5120),
    (5120, 6144),
];

/// The result of `run`, and how many products it dequantised. On a CPU, both ways may give the same bits.
fn counted(run: impl FnOnce() -> Array) -> (Array, u32) {
    let before = variant_runs(FastPath::DequantizedPrefill);
    let result = run();
    (result, variant_runs(FastPath::DequantizedPrefill) - before)
}

fn forced(backend: Backend) -> Backend {
    backend.forcing([FastPath::DequantizedPrefill])
}

#[test]
fn parts_stay_within_the_scratch_memory_that_a_chunk_is_charged() {
    let config = folder("q4").config;
    let (plain, backend) = (Backend::metal(), forced(Backend::metal()));
    let charged = prefill_cost(&config, &backend).token_bytes - prefill_cost(&config, &plain).token_bytes;
    for (outputs, inputs) in MATRICES {
        for tokens in [512, 700, 1024, 4096] {
            let height = part_height(tokens, outputs, 2 * inputs, &backend).unwrap();
            assert!(
                height * 2 * inputs <= charged * u64::from(tokens),
                "{height} of {outputs} outputs for {tokens} tokens"
            );
        }
    }
    let heights = MATRICES.map(|(outputs, inputs)| part_height(512, outputs, 2 * inputs, &backend));
    assert_eq!(heights, [5824, 1728, 5504, 4800, 5120].map(Some));
}

#[test]
fn short_chunks_and_tight_memory_keep_weights_quantised() {
    let height = |tokens, backend: &Backend| part_height(tokens, 5120, 2 * 17_408, backend);
    let within = |max_dequantized_bytes| Backend {
        max_dequantized_bytes,
        ..forced(Backend::metal())
    };
    assert_eq!(height(4096, &Backend::metal()), None, "off until it has won");
    assert_eq!(height(511, &within(u64::MAX)), None);
    assert_eq!(height(4096, &within(5 << 20)), Some(128));
    assert_eq!(height(4096, &within(2 << 20)), None);
}

#[test]
fn parts_join_to_the_quantised_product() {
    let backend = Backend {
        // Two tiles of 256 inputs.
        max_dequantized_bytes: 128 << 10,
        ..forced(like_metal(Dtype::Float32))
    };
    assert_eq!(part_height(33, 330, 4 * 256, &backend), Some(128));
    let x = samples::numbers([33, 256], Dtype::Float32).unwrap();
    for (outputs, packing) in [
        (1, affine(4, 64)),
        (128, affine(8, 32)),
        (129, affine(3, 64)),
        (330, affine(4, 128)),
    ] {
        let weight = samples::matrix([outputs, 256], packing, Dtype::Float32).unwrap();
        let y = apply(&x, &weight, &backend).unwrap().unwrap();
        let error = relative_error(&y, &products::quantized_matmul(&x, &weight).unwrap());
        assert!(error < 1e-4, "{outputs} outputs: {error}");
    }
}

#[test]
fn output_layers_are_never_dequantised() {
    for (tiny, is_tied) in [("q4", true), ("qwen3_5_moe_q4", false)] {
        let model = load(tiny, &forced(like_metal(Dtype::Float32)));
        assert_eq!(model.head.is_none(), is_tied);
        let tokens = min_tokens(&model.backend);
        let (_, of_layers) = counted(|| logits(&model, 1, tokens));
        // As many tokens, but each wants logits.
        let (_, with_head) = counted(|| logits(&model, tokens, 1));
        assert!(of_layers > 0, "{tiny}");
        assert_eq!(with_head, of_layers, "{tiny}");
    }
}

#[test]
fn dequantised_chunks_give_the_logits_of_plain_prefill() {
    for tiny in ["q4", "q4_mixed", "qwen3_nvfp4", "qwen3_5_moe_q4", "gemma4_q4"] {
        let mut model = load(tiny, &like_metal(Dtype::Float32));
        assert!(applies(&model.config, &model.backend), "{tiny}");
        let tokens = min_tokens(&model.backend);
        let plain = logits(&model, 1, tokens);
        model.backend = forced(model.backend);
        assert_eq!(counted(|| logits(&model, 1, tokens - 1)).1, 0, "{tiny}");
        let (got, products) = counted(|| logits(&model, 1, tokens));
        assert!(products as usize >= 4 * model.layers.len(), "{tiny}: {products}");
        let error = relative_error(&got, &plain);
        assert!(error < 1e-3, "{tiny}: {error}");
    }
    assert!(!applies(&folder("plain").config, &Backend::metal()));
}
