use mlx_rs::Dtype;
use pomona_common::vision::IMAGE_ID_BIT;
use pomona_store::ModelFolder;

use super::*;
use crate::fixtures::tiny_path;
use crate::runtime::backend::Backend;

const DEPTH: u32 = 3;

fn load(tiny: &str) -> DraftModel {
    let backend = Backend { dtype: Dtype::Float32, ..Backend::detect() };
    let path = tiny_path(tiny);
    DraftModel::new(crate::models::loader::load(&ModelFolder::open(&path).unwrap(), &backend).unwrap())
}

/// The logits of the first draft after a text. Its drafts are tokens that the text does not continue with.
fn first_logits(model: &mut DraftModel, id: SequenceId, tokens: &[u32]) -> Vec<f32> {
    let (prompt, answer) = tokens.split_at(tokens.len() - 2);
    let mut first = Vec::new();
    let sample = |logits: &Array, drafts: &[Array]| {
        logits.eval()?;
        if drafts.is_empty() {
            first = logits.as_slice::<f32>().to_vec();
        }
        Ok(Array::from_slice(&[95_u32], &[1]))
    };
    let drafts = model.draft(Text { id, prompt, answer }, DEPTH, sample).unwrap();
    assert_eq!(drafts.len(), DEPTH as usize);
    first
}

fn text(len: u64) -> Vec<u32> {
    (0..len).map(|nth| (nth * nth % 1009 % 95) as u32).collect()
}

fn assert_close(got: &[f32], want: &[f32], case: &str) {
    let error = got.iter().zip(want).map(|(a, b)| (a - b).abs()).fold(0.0, f32::max);
    assert!(got.len() == want.len() && error < 2e-3, "{case}: {error}");
}

#[test]
fn rejected_drafts_leave_no_trace() {
    let tokens = text(100);
    for tiny in ["untied_biased", "qwen3_5", "lfm2_q4", "glm4_moe_lite", "gemma3", "nemotron_q4", "ling2_q4"]
    {
        let mut model = load(tiny);
        for len in [40, 41, 44, 100] {
            let followed = first_logits(&mut model, 0, &tokens[..len]);
            let fresh = first_logits(&mut model, len as u64, &tokens[..len]);
            assert_close(&followed, &fresh, &format!("{tiny} at {len}"));
        }
    }
}

#[test]
fn images_are_skipped() {
    let mut model = load("qwen3_5");
    let image: Vec<u32> = (0..300).map(|nth| IMAGE_ID_BIT | nth).collect();
    for (id, len) in [(0, 40), (2, 600)] {
        let tokens = text(len);
        let (early, late) = (2, tokens.len() - 10);
        let with_images =
            [&tokens[..early], &image[..], &tokens[early..late], &image[..], &tokens[late..]].concat();
        for unknown in [3, 0] {
            let got = first_logits(&mut model, id, &with_images[..with_images.len() - unknown]);
            let want = first_logits(&mut model, id + 1, &tokens[..tokens.len() - unknown]);
            assert_close(&got, &want, &format!("{len} less {unknown}"));
        }
    }
}

#[test]
fn a_long_text_is_read_from_its_first_and_latest_tokens() {
    let (tokens, mut model) = (text(103_000), load("qwen3_5"));
    let mut lens = Vec::new();
    // The row fills up, and the last gap is too long to be read at once.
    for len in (100_000..=102_000).step_by(250).chain([103_000]) {
        let logits = first_logits(&mut model, 0, &tokens[..len]);
        let row_len = model.rows.last().unwrap().len;
        if row_len == MAX_CATCH_UP_TOKENS {
            let short = [&tokens[..4], &tokens[len - 252..len]].concat();
            assert_close(&logits, &first_logits(&mut model, len as u64, &short), &len.to_string());
        }
        lens.push(row_len);
    }
    assert_eq!(lens, [256, 506, 756, 1006, 1256, 1506, 1756, 2006, 256, 256]);
    let has_slab = |id: &SequenceId| model.kv.arrays_of(SlabId::Own(*id)).next().is_some();
    assert_eq!((0..=103_000).filter(has_slab).count(), MAX_SEQUENCES);
}
