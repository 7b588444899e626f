//! Passes with made-up features give the same logits however they are run. `tests/vision.rs` has those of transformers.

use std::sync::Arc;

use mlx_rs::Dtype;
use pomona_common::request::PromptImage;
use pomona_common::vision::{IMAGE_ID_BIT, VisionFamily, VisionSpec};
use pomona_sched::{KvOp, KvSlot};
use pomona_store::config::BidirectionalLayers;
use pomona_store::{LayerKind, ModelFolder};

use super::*;
use crate::fixtures::tiny_path;
use crate::kv::KvSlabs;
use crate::runtime::backend::Backend;

const CAPACITY: u32 = 256;
/// Longer than the tiny models' window of 16 tokens.
const IMAGE: Range<u32> = 40..65;
const PROMPT_TOKENS: u32 = 70;
const TOLERANCE: f32 = 2e-3;

/// A model, and a prompt with one image of 5 × 5 tokens.
struct Case {
    decoder: Decoder,
    prompt: Vec<u32>,
    layout: ImageLayout,
    rows: Array,
    deepstack: Vec<Array>,
}

impl Case {
    fn new(tiny: &str, edit: impl FnOnce(&mut Decoder)) -> Self {
        let backend = Backend { dtype: Dtype::Float32, ..Backend::detect() };
        let mut decoder =
            crate::models::loader::load(&ModelFolder::open(&tiny_path(tiny)).unwrap(), &backend).unwrap();
        edit(&mut decoder);
        let token =
            |index: u32| if IMAGE.contains(&index) { IMAGE_ID_BIT | index } else { index * index % 95 };
        let prompt: Vec<u32> = (0..PROMPT_TOKENS).map(token).collect();
        let image = PromptImage {
            start: IMAGE.start,
            end: IMAGE.end,
            width: 160,
            height: 160,
            file: Arc::from(Vec::new()),
        };
        let spec = VisionSpec {
            family: if decoder.config.is_gemma {
                VisionFamily::Gemma3 { side: 160, tokens: 25 }
            } else {
                VisionFamily::Qwen { cell: 32 }
            },
            image_token: 0,
        };
        let features =
            |step: f32| Array::from_iter((0..25 * 64).map(|nth| (nth as f32 * step).sin()), &[25, 64]);
        Self {
            layout: ImageLayout::new(&prompt, &[image], &spec, &decoder.config).unwrap(),
            decoder,
            prompt,
            rows: features(0.37),
            deepstack: vec![features(0.11), features(0.73)],
        }
    }

    fn two_rows(&self) -> KvSlabs {
        let mut kv = self.decoder.new_slabs();
        let resize = KvOp::Resize { slab: KvSlot::shared(CAPACITY, 0).slab, rows: 2, capacity: CAPACITY };
        kv.apply(resize).unwrap();
        kv
    }

    fn feed(&self, row: u32, tokens: Range<u32>) -> (Feed, FeedImages<'_>) {
        let feed = Feed {
            slot: KvSlot::shared(CAPACITY, row),
            start: tokens.start,
            tokens: self.prompt[tokens.start as usize..tokens.end as usize].to_vec(),
            wants_logits: true,
        };
        let features = ImageFeatures { rows: &self.rows, deepstack: &self.deepstack };
        let images = FeedImages {
            layout: &self.layout,
            features: vec![features; self.layout.images_in(tokens).len()],
        };
        (feed, images)
    }

    fn finish(&self, mut pass: Pass, kv: &mut KvSlabs) -> Vec<f32> {
        self.decoder.advance(&mut pass, kv, self.decoder.layer_count()).unwrap();
        pass.commit(kv).unwrap();
        let logits = self.decoder.logits(&pass).unwrap().unwrap();
        logits.to_vec_cast::<f32>().unwrap()
    }

    /// The logits after the prompt, in steps that end at `cuts` and at its end.
    fn logits(&self, cuts: &[u32]) -> Vec<f32> {
        let (mut kv, mut start, mut logits) = (self.two_rows(), 0, Vec::new());
        for end in cuts.iter().copied().chain([PROMPT_TOKENS]) {
            let (feed, images) = self.feed(1, start..end);
            logits = self.finish(self.decoder.begin_with_images(vec![feed], &[images]).unwrap(), &mut kv);
            start = end;
        }
        logits
    }
}

fn distance(got: &[f32], want: &[f32]) -> f32 {
    assert!(got.len() == want.len() && got.iter().all(|logit| logit.is_finite()));
    got.iter().zip(want).map(|(a, b)| (a - b).abs()).fold(0.0, f32::max)
}

fn set_room(decoder: &mut Decoder, room: u32) {
    for kind in &mut decoder.config.layer_kinds {
        if let LayerKind::WindowAttention(window) = kind {
            window.room = room;
        }
    }
}

#[test]
fn text_after_an_image_continues_at_its_mrope_position() {
    let case = Case::new("qwen3_5", |_| {});
    let error = distance(&case.logits(&[43, 44, 65, 69]), &case.logits(&[]));
    assert!(error < TOLERANCE, "{error}");
}

/// A ring of 48 tokens wraps. One of 32 has no room for the image beside its window.
#[test]
fn a_bidirectional_image_gives_the_same_logits_in_any_ring_and_in_parts() {
    for (tiny, layers) in [("gemma3", BidirectionalLayers::All), ("gemma4_q4", BidirectionalLayers::Windowed)]
    {
        let want = Case::new(tiny, |decoder| decoder.config.bidirectional_images = layers).logits(&[]);
        let causal =
            Case::new(tiny, |decoder| decoder.config.bidirectional_images = BidirectionalLayers::None);
        assert!(distance(&causal.logits(&[]), &want) > TOLERANCE, "{tiny}");
        for (room, padding, score_bytes) in [(256, 1, 0), (48, 8, u64::MAX), (32, 1, u64::MAX), (32, 8, 0)] {
            let case = Case::new(tiny, |decoder| {
                set_room(decoder, room);
                decoder.config.bidirectional_images = layers;
                decoder.backend.prompt_padding = padding;
                decoder.backend.max_dequantized_bytes = score_bytes;
            });
            let error = distance(&case.logits(&[16, 32, IMAGE.start, IMAGE.end]), &want);
            assert!(error < TOLERANCE, "{tiny}, {room}, {padding}, {score_bytes}: {error}");
        }
    }
}

#[test]
fn a_bidirectional_image_attends_in_parts_to_kv_in_8_bits() {
    let logits = |score_bytes: u64| {
        let case = Case::new("gemma3", |decoder| {
            decoder.backend.quantizes_kv = true;
            decoder.backend.max_dequantized_bytes = score_bytes;
        });
        case.logits(&[IMAGE.start])
    };
    // A last digit may round a later key the other way.
    let error = distance(&logits(0), &logits(u64::MAX));
    assert!(error < 10.0 * TOLERANCE, "{error}");
}

#[test]
fn an_interrupted_pass_keeps_its_images_when_another_row_ends() {
    for tiny in ["gemma3", "qwen3_5"] {
        let case = Case::new(tiny, |_| {});
        let mut kv = case.two_rows();
        let (feeds, images): (Vec<_>, Vec<_>) =
            [case.feed(0, 0..3), case.feed(1, 0..PROMPT_TOKENS)].into_iter().unzip();
        let mut pass = case.decoder.begin_with_images(feeds, &images).unwrap();
        case.decoder.advance(&mut pass, &mut kv, 1).unwrap();
        let places = [None, Some(KvSlot::shared(CAPACITY, 1))];
        pass.relocate(&places, &case.decoder.backend).unwrap();
        let error = distance(&case.finish(pass, &mut kv), &case.logits(&[]));
        assert!(error < TOLERANCE, "{tiny}: {error}");
    }
}

#[test]
fn feeds_that_would_give_wrong_keys_are_refused() {
    let case = Case::new("gemma3", |_| {});
    let refusal = |(feed, images): (Feed, FeedImages<'_>)| {
        let begun = case.decoder.begin_with_images(vec![feed], &[images]);
        begun.unwrap_err().what().to_owned()
    };
    assert!(refusal(case.feed(0, 0..50)).contains("splits"));
    assert!(refusal(case.feed(0, 50..70)).contains("splits"));
    let (feed, images) = case.feed(0, 0..70);
    let without = |layout| FeedImages { layout, features: Vec::new() };
    let no_images = ImageLayout::default();
    assert!(refusal((feed.clone(), without(images.layout))).contains("without its features"));
    assert!(refusal((feed.clone(), without(&no_images))).contains("does not match"));
    assert!(case.decoder.begin(vec![feed]).is_err());
}
