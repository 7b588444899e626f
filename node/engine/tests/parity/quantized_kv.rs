//! Logits with KV in 8 bits.

use pomona_engine::runtime::emulation::Emulation;

use super::*;

/// Heads of 32 to 256, sinks, windows, recurrent layers, shared keys, latent attention, and heads that differ by layer.
const MODELS: [&str; 8] = [
    "wide64_qwen3",
    "wide64_gpt_oss",
    "wide128_llama",
    "wide256_gemma3",
    "wide256_qwen3_5",
    "gemma4_small",
    "glm4_moe_lite_q4",
    "laguna_q4",
];

/// This machine's back end in f32; on a CPU also the operations of Metal, which multiplies with packed numbers.
fn backends() -> Vec<Backend> {
    let like_metal = || Backend { dtype: Dtype::Float32, ..Backend::emulated(Emulation::default()) };
    let own = backend_in(Dtype::Float32);
    let like_metal = (!own.is_gpu()).then(like_metal);
    let quantized = |backend| Backend { quantizes_kv: true, ..backend };
    [own].into_iter().chain(like_metal).map(quantized).collect()
}

fn load(name: &str, backend: &Backend) -> Tiny {
    Tiny::load(&ModelFolder::open(&tiny_path(name)).unwrap(), backend)
}

/// The median and the largest.
fn summary(mut errors: Vec<f32>) -> (f32, f32) {
    errors.sort_by(f32::total_cmp);
    (errors[errors.len() / 2], errors[errors.len() - 1])
}

/// The bounds are those for computing in bf16.
#[test]
fn logits_stay_close_to_those_with_plain_kv() {
    for name in MODELS {
        let (plain, bounds) = (load(name, &backend_in(Dtype::Float32)), Precision::of(name, Dtype::Bfloat16));
        let prompt = &plain.prompt[..48];
        let exact = logits_by_chunk(&plain.model, prompt, 1);
        for tiny in backends().iter().map(|backend| load(name, backend)) {
            for chunk in [1, 2, 12] {
                let got = logits_by_chunk(&tiny.model, prompt, chunk);
                let pairs = got.iter().zip(exact.iter().skip(chunk - 1).step_by(chunk));
                let (median, largest) = summary(pairs.map(|(a, b)| largest_difference(a, b)).collect());
                assert!(
                    (plain.precision.tolerance..bounds.median_tolerance()).contains(&median)
                        && largest < bounds.tolerance,
                    "{name} on {}, chunks of {chunk}: median {median}, largest {largest}",
                    tiny.backend.name
                );
            }
        }
    }
}

/// Rows of different lengths decode beside a chunk, and then each alone. A number on the border between two steps may
/// be rounded either way, so only most rows agree as closely as with plain KV.
#[test]
fn ragged_rows_get_the_logits_that_they_get_alone() {
    for backend in backends() {
        let mut errors = Vec::new();
        for tiny in MODELS.map(|name| load(name, &backend)) {
            let feed = |row: usize, start: usize, len: usize| Feed {
                slot: slot(row as u32),
                start: start as u32,
                tokens: tiny.prompt[start + row..][..len].to_vec(),
                wants_logits: true,
            };
            let step = |feeds: Vec<Feed>, kv: &mut KvSlabs| {
                let logits = tiny.model.step(feeds, kv).unwrap().unwrap();
                logits.eval().unwrap();
                logits.as_slice::<f32>().to_vec()
            };
            let [mut together, mut alone] = [(); 2].map(|()| tiny.model.new_slabs());
            let mut feeds = Vec::new();
            for kv in [&mut together, &mut alone] {
                resize(kv, 5);
            }
            for (row, (start, len)) in [(3, 1), (70, 1), (17, 1), (64, 1), (20, 30)].into_iter().enumerate() {
                for kv in [&mut together, &mut alone] {
                    step(vec![feed(row, 0, start)], kv);
                }
                feeds.push(feed(row, start, len));
            }
            let logits = step(feeds.clone(), &mut together);
            for (feed, got) in feeds.into_iter().zip(logits.chunks(tiny.logits.len())) {
                let error = largest_difference(got, &step(vec![feed], &mut alone));
                let bound = Precision::of(&tiny.name, Dtype::Bfloat16).median_tolerance();
                assert!(error < bound, "{} on {}: {error}", tiny.name, backend.name);
                errors.push(error);
            }
        }
        let exact = Precision::of(MODELS[0], Dtype::Float32).tolerance;
        let differing = errors.iter().filter(|error| **error >= exact).count();
        assert!(differing <= errors.len() / 5, "{}: {errors:?}", backend.name);
    }
}
