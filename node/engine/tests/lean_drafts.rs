//! The bytes of the output layer that a draft reads. MLX has one memory counter for the process, so this is a program
//! of its own.

use mlx_rs::Array;
use mlx_rs::memory::{active_memory, peak_memory, reset_peak_memory};
use mlx_rs::ops::ones;
use mlx_rs::transforms::eval;
use pomona_engine::blocks::linear::Weight;
use pomona_engine::blocks::quantized::Quantized;
use pomona_engine::blocks::{Linear, PagedHead};
use pomona_engine::runtime::backend::Backend;
use pomona_sched::DraftVocabulary;
use pomona_store::Packing;
use pomona_store::quantization::Mode;

const VOCAB: i32 = 248_320;
/// The logits with their intermediates. A copy of only the kept rows' scales would take 4.7 MB.
const MAX_SCRATCH_BYTES: usize = 3 << 20;

fn floats(rows: i32, columns: i32) -> Array {
    ones::<f32>(&[rows, columns]).unwrap()
}

fn in_4_bits(hidden: i32) -> Weight {
    Weight::Quantized(Quantized {
        weight: ones::<u32>(&[VOCAB, hidden / 8]).unwrap(),
        scales: floats(VOCAB, hidden / 64),
        biases: Some(floats(VOCAB, hidden / 64)),
        packing: Packing { mode: Mode::Affine, group_size: 64, bits: 4 },
    })
}

#[test]
fn a_draft_reads_30_percent_of_the_output_layer_and_copies_none() {
    let backend = Backend::detect();
    let text: Vec<u32> = (0..20_000).map(|nth| nth * 7919 % VOCAB as u32).collect();
    // An answer of common tokens keeps the drafts lean.
    let vocabulary = DraftVocabulary::after(&text, &[1; 256], VOCAB as u32).unwrap();
    for (name, weight) in [("4 bits", in_4_bits(1024)), ("dense", Weight::Dense(floats(VOCAB, 64)))] {
        let layer = Linear::new(weight, None);
        let x = floats(1, layer.weight.shape().1);
        eval(layer.arrays()).unwrap();
        let before = active_memory().unwrap();
        reset_peak_memory().unwrap();
        let head = PagedHead::new(&layer, vocabulary.pages()).unwrap();
        let logits = head.logits(&x, &backend).unwrap();
        logits.eval().unwrap();
        let added = peak_memory().unwrap().saturating_sub(before);
        let share = logits.size() as f64 / f64::from(VOCAB);
        println!("{name}: {share:.3} of the rows, {added} bytes of scratch memory");
        assert!((0.25..=0.3).contains(&share) && added <= MAX_SCRATCH_BYTES, "{name}");
    }
}
