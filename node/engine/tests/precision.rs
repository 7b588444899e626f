//! Tolerances by precision. f32 is held to mlx-lm's logits and to equal tokens on every device. In 16 bits the bound is
//! mlx-lm's own error on the same model, which `make_tiny.py` measures.

use mlx_rs::Dtype;
use pomona_common::Request;
use pomona_engine::models::decoder::Decoder;
use pomona_engine::models::loader;
use pomona_engine::pass::Feed;
use pomona_engine::runtime::backend::Backend;
use pomona_engine::sampler;
use pomona_sched::{KvOp, KvSlot, SlabId};
use pomona_store::ModelFolder;

use crate::fixtures::{apply_penalties, tiny_path};

/// Largest difference of any logit in f32.
pub(crate) const F32_TOLERANCE: f32 = 1e-3;
/// Other kernels round elsewhere than mlx-lm, and two results may be off in opposite directions.
pub(crate) const ERROR_FACTOR: f32 = 2.0;
/// Larger, since the median of few positions scatters.
pub(crate) const MEDIAN_FACTOR: f32 = 3.0;

/// The types to test a model in: f32, and on a GPU also the bf16 in which it serves. The emulation of Metal follows a
/// run in f32 on the same CPU.
pub(crate) fn dtypes() -> Vec<Dtype> {
    match Backend::detect() {
        backend if backend.is_on_gpu() => vec![Dtype::Float32, Dtype::Bfloat16],
        backend => vec![backend.dtype],
    }
}

/// This machine's back end, computing in this type.
pub(crate) fn backend_in(dtype: Dtype) -> Backend {
    Backend { dtype, ..Backend::detect() }
}

pub(crate) fn golden(tiny: &str) -> serde_json::Value {
    serde_json::from_slice(&std::fs::read(tiny_path(tiny).join("golden.json")).unwrap()).unwrap()
}

pub(crate) fn largest_difference(a: &[f32], b: &[f32]) -> f32 {
    assert_eq!(a.len(), b.len());
    let differences = a.iter().zip(b).map(|(a, b)| (a - b).abs());
    // In this order NaN is the largest.
    differences.max_by(f32::total_cmp).unwrap()
}

/// The bounds for one tiny model that computes in one type.
pub(crate) struct Precision {
    tiny: String,
    dtype: Dtype,
    /// Largest difference of a logit.
    pub(crate) tolerance: f32,
}

impl Precision {
    pub(crate) fn of(tiny: &str, dtype: Dtype) -> Self {
        let tolerance = match dtype {
            Dtype::Float32 => F32_TOLERANCE,
            _ => ERROR_FACTOR * golden(tiny)["bf16_error"]["largest"].as_f64().unwrap() as f32,
        };
        Self { tiny: tiny.to_owned(), dtype, tolerance }
    }

    pub(crate) fn is_f32(&self) -> bool {
        self.dtype == Dtype::Float32
    }

    /// Bound in 16 bits of the median, over positions, of the largest difference from f32. It is far below the
    /// tolerance, which has to allow for the few positions where rounding selects other experts or keys.
    pub(crate) fn median_tolerance(&self) -> f32 {
        MEDIAN_FACTOR * golden(&self.tiny)["bf16_error"]["median"].as_f64().unwrap() as f32
    }

    /// Asserts that two answers to a request are equal, or in 16 bits part at a near tie. Returns the number of
    /// tokens before they part.
    #[track_caller]
    pub(crate) fn assert_same_answer(&self, request: &Request, got: &[u32], want: &[u32]) -> usize {
        let same = got.iter().zip(want).take_while(|(a, b)| a == b).count();
        assert!(
            got == want || !self.is_f32() && self.is_near_tie(request, &got[..same], [got, want]),
            "{self}, seed {}, at {same}: {:?} is not {:?}",
            request.sampling.seed,
            &got[same..],
            &want[same..]
        );
        same
    }

    /// Whether logits within the tolerance of those in f32 yield the next token of either answer.
    fn is_near_tie(&self, request: &Request, same: &[u32], answers: [&[u32]; 2]) -> bool {
        let answer = [&request.resume, same].concat();
        let logits = logits_after(&self.tiny, &[&request.prompt[..], &answer].concat());
        let can_win = |token: u32, rival: u32| {
            let mut logits = logits.clone();
            logits[token as usize] += self.tolerance / 2.0;
            logits[rival as usize] -= self.tolerance / 2.0;
            let (sampling, position) = (&request.sampling, answer.len() as u32);
            apply_penalties(&mut logits, sampling, &request.prompt, &answer);
            sampler::sample(&logits, sampling, position).0 == token
        };
        // An answer that ends here has drawn a stop token.
        let [first, second] = answers.map(|tokens| {
            let next = tokens.get(same.len()..=same.len());
            next.map_or_else(|| request.stop_tokens.clone(), <[u32]>::to_vec)
        });
        let is_tie = |a: &u32| second.iter().any(|b| a != b && can_win(*a, *b) && can_win(*b, *a));
        first.iter().any(is_tie)
    }
}

impl std::fmt::Display for Precision {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{} in {:?}", self.tiny, self.dtype)
    }
}

/// Logits in f32 for the token that follows these.
pub(crate) fn logits_after(tiny: &str, tokens: &[u32]) -> Vec<f32> {
    let folder = ModelFolder::open(&tiny_path(tiny)).unwrap();
    let model = loader::load(&folder, &backend_in(Dtype::Float32)).unwrap();
    logits_by_chunk(&model, tokens, 256).pop().unwrap()
}

/// The logits after each chunk of these tokens, alone in a row.
pub(crate) fn logits_by_chunk(model: &Decoder, tokens: &[u32], chunk: usize) -> Vec<Vec<f32>> {
    let (mut kv, capacity) = (model.new_slabs(), tokens.len().next_multiple_of(256) as u32);
    let slab = SlabId::Shared(capacity);
    kv.apply(KvOp::Resize { slab, rows: 1, capacity }).unwrap();
    let step = |(nth, tokens): (usize, &[u32])| {
        let feed = Feed {
            slot: KvSlot::shared(capacity, 0),
            start: (nth * chunk) as u32,
            tokens: tokens.to_vec(),
            wants_logits: true,
        };
        let logits = model.step(vec![feed], &mut kv).unwrap().unwrap();
        logits.eval().unwrap();
        logits.as_slice::<f32>().to_vec()
    };
    tokens.chunks(chunk).enumerate().map(step).collect()
}
