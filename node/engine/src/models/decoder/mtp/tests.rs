use std::path::Path;

use mlx_rs::{Array, Dtype};
use pomona_common::machine::selftest::FastPath;
use pomona_sched::{KvOp, KvSlot};
use pomona_store::{ModelFolder, mtp};

use super::fixture::{LARGE_VOCAB, Tensors, with_head};
use crate::blocks::Linear;
use crate::kv::KvSlabs;
use crate::models::decoder::Decoder;
use crate::models::loader::Loading;
use crate::pass::Feed;
use crate::runtime::backend::Backend;
use crate::runtime::emulation::Emulation;

const CAPACITY: u32 = 256;
const TOKENS: [u32; 13] = [9, 41, 3, 77, 12, 90, 5, 28, 63, 17, 50, 34, 81];
/// Tokens that a row has when it drafts; the next is fed to the head, and the others are taken as its drafts.
const FED: usize = 10;
/// Scatter the pages that are kept of a large vocabulary.
const RARE_TOKENS: [u32; 3] = [100_003, 170_001, 230_007];

fn load(path: &Path) -> Decoder {
    let backend = Backend { dtype: Dtype::Float32, ..Backend::detect() };
    load_with(path, &backend)
}

fn like_metal(dtype: Dtype) -> Backend {
    Backend { dtype, ..Backend::emulated(Emulation::default()) }
}

fn load_with(path: &Path, backend: &Backend) -> Decoder {
    let folder = ModelFolder::open(path).unwrap();
    let mut loading = Loading::open(&folder, backend).unwrap().with_mtp_head(&folder);
    (0..100).find_map(|_| loading.advance().unwrap()).unwrap()
}

fn slot(row: u32) -> KvSlot {
    KvSlot::shared(CAPACITY, row)
}

fn two_rows(decoder: &Decoder) -> KvSlabs {
    let mut kv = decoder.new_slabs();
    let resize = KvOp::Resize { slab: slot(0).slab, rows: 2, capacity: CAPACITY };
    kv.apply(resize).unwrap();
    kv
}

fn feed(row: u32, start: usize, tokens: &[u32]) -> Feed {
    Feed { slot: slot(row), start: start as u32, tokens: tokens.to_vec(), wants_logits: true }
}

fn token(id: u32) -> Array {
    Array::from_slice(&[id], &[1])
}

fn numbers(array: &Array) -> Vec<f32> {
    array.to_vec_cast::<f32>().unwrap()
}

/// The head's logits for three drafts of a row with [`FED`] tokens.
fn drafted_logits(decoder: &Decoder, kv: &mut KvSlabs, row: u32) -> Vec<f32> {
    let mut all = Vec::new();
    let sample = |logits: &Array, drafts: &[Array]| {
        all.extend(numbers(logits));
        Ok(token(TOKENS.get(FED + 1 + drafts.len()).copied().unwrap_or(0)))
    };
    let last = feed(row, FED, &TOKENS[FED..=FED]);
    let vocabulary = decoder.draft_vocabulary(&RARE_TOKENS, &TOKENS);
    decoder.draft(&last, 0, 3, vocabulary.as_ref(), kv, sample).unwrap();
    all
}

fn after_one_pass(decoder: &Decoder) -> Vec<f32> {
    let mut kv = two_rows(decoder);
    decoder.step(vec![feed(0, 0, &TOKENS[..FED])], &mut kv).unwrap();
    drafted_logits(decoder, &mut kv, 0)
}

fn assert_close(got: &[f32], want: &[f32], case: &str) {
    assert_eq!(got.len(), want.len(), "{case}");
    for (nth, (got, want)) in got.iter().zip(want).enumerate() {
        assert!((got - want).abs() < 2e-3, "{case}: logit {nth} is {got}, expected {want}");
    }
}

#[test]
fn drafts_of_a_separate_head_match_mlx_vlm() {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests");
    for tiny in ["qwen3_5", "qwen3_5_moe_q4"] {
        let (model, head) = (tests.join("tiny").join(tiny), tests.join("mtp").join(tiny));
        let folder = tempfile::tempdir().unwrap();
        for (from, to) in [
            (model.join("config.json"), "config.json"),
            (model.join("model.safetensors"), "model.safetensors"),
            (head.join("model.safetensors"), mtp::FILE),
        ] {
            std::fs::copy(from, folder.path().join(to)).unwrap();
        }
        let want: Vec<f32> =
            serde_json::from_slice(&std::fs::read(head.join("logits.json")).unwrap()).unwrap();
        assert_close(&after_one_pass(&load(folder.path())), &want, tiny);
        let in_type = |dtype| after_one_pass(&load_with(folder.path(), &like_metal(dtype)));
        assert_close(&in_type(Dtype::Float32), &want, &format!("{tiny} like Metal"));
        // Rounding selects other experts.
        if !tiny.contains("moe") {
            let rounded = in_type(Dtype::Bfloat16);
            let errors = rounded.iter().zip(&want).map(|(got, want)| (got - want).abs());
            let mean_error = errors.sum::<f32>() / want.len() as f32;
            assert!(mean_error < 0.1, "{tiny} in bf16: {mean_error}");
        }

        let opened = ModelFolder::open(folder.path()).unwrap();
        let loading = Loading::open(&opened, &like_metal(Dtype::Float32)).unwrap();
        let mut loading = loading.with_mtp_head(&opened);
        drop(folder);
        let decoder = (0..100).find_map(|_| loading.advance().unwrap()).unwrap();
        assert_close(&after_one_pass(&decoder), &want, &format!("{tiny} without its folder"));
    }
}

#[test]
fn mtp_drafts_depend_on_the_tokens_of_a_row_only() {
    for tiny in ["qwen3_5", "qwen3_5_moe_q4", "qwen3_5_moe_hf"] {
        let folder = with_head(tiny, |_| {});
        let decoder = load(folder.path());
        let (mut kv, layers) = (two_rows(&decoder), decoder.layer_count());
        // A chunk in slices, which loses its neighbour.
        let mut pass = decoder.begin(vec![feed(0, 0, &[1, 2]), feed(1, 0, &TOKENS[..3])]).unwrap();
        decoder.advance(&mut pass, &mut kv, 2).unwrap();
        pass.relocate(&[None, Some(slot(1))], &decoder.backend).unwrap();
        for _ in 0..2 {
            decoder.advance(&mut pass, &mut kv, layers).unwrap();
        }
        pass.commit(&mut kv).unwrap();
        // A step beside another row, after drafts of the head.
        decoder.draft(&feed(1, 3, &[7]), 0, 4, None, &mut kv, |_, _| Ok(token(7))).unwrap();
        decoder.step(vec![feed(0, 0, &[1]), feed(1, 3, &TOKENS[3..4])], &mut kv).unwrap();
        // A step with two accepted drafts of four.
        let mut pass = decoder.begin(vec![feed(1, 4, &[&TOKENS[4..7], &[1, 2][..]].concat())]).unwrap();
        pass.has_drafts = true;
        decoder.advance(&mut pass, &mut kv, layers).unwrap();
        decoder.commit_first(&mut pass, &mut kv, &[3]).unwrap();
        // A cache hit: another row continues from a checkpoint.
        let (id, from, to) = (0, slot(1), slot(0));
        kv.apply(KvOp::SaveCheckpoint { id, from, position: 7 }).unwrap();
        decoder.step(vec![feed(1, 7, &[1, 2])], &mut kv).unwrap();
        kv.apply(KvOp::Copy { from, to, tokens: 7 }).unwrap();
        kv.apply(KvOp::RestoreCheckpoint { id, to }).unwrap();
        decoder.step(vec![feed(0, 7, &TOKENS[7..FED])], &mut kv).unwrap();
        assert_close(&drafted_logits(&decoder, &mut kv, 0), &after_one_pass(&decoder), tiny);
    }
}

/// Repeats the rows of the embedding up to a large vocabulary, and makes the output layer of them.
fn enlarge(decoder: &mut Decoder, is_tied: bool) {
    let shape = [LARGE_VOCAB as i32];
    let rows = Array::from_iter((0..LARGE_VOCAB).map(|token| token % 89), &shape);
    let weight = decoder.embedding.weight.take_rows(&rows).unwrap();
    let bias = Array::from_iter((0..LARGE_VOCAB).map(|token| (token % 7) as f32), &shape);
    decoder.head = (!is_tied).then(|| Linear::new(weight.clone(), Some(bias)));
    decoder.embedding.weight = weight;
    decoder.config.vocab_size = LARGE_VOCAB;
}

#[test]
fn lean_drafts_have_the_logits_of_the_whole_layer_at_the_kept_ids() {
    for (tiny, is_tied) in [("qwen3_5", false), ("qwen3_5_moe_q4", true)] {
        let folder = with_head(tiny, |_| {});
        let mut decoder = load_with(folder.path(), &like_metal(Dtype::Float32));
        enlarge(&mut decoder, is_tied);
        let vocabulary = decoder.draft_vocabulary(&RARE_TOKENS, &TOKENS).unwrap();
        let lean = after_one_pass(&decoder);
        decoder.backend = decoder.backend.clone().without([FastPath::LeanDrafts]);
        let whole = after_one_pass(&decoder);

        let by_draft = whole.chunks(LARGE_VOCAB as usize);
        let kept = by_draft.flat_map(|whole| vocabulary.tokens().map(|token| (token, whole[token as usize])));
        let kept: Vec<_> = kept.collect();
        assert_eq!(lean.len(), kept.len(), "{tiny}");
        for (lean, (token, whole)) in lean.into_iter().zip(kept) {
            assert!(
                (lean - whole).abs() < 2e-3,
                "{tiny}: logit {token} is {lean}, and {whole} in the whole layer"
            );
        }
    }
}

/// Stores the norms under a prefix less one, as transformers does.
fn subtract_one(tensors: &mut Tensors, prefix: &str) {
    for (name, tensor) in tensors {
        if name.starts_with(prefix) && name.contains("norm") && !name.contains("linear_attn") {
            *tensor = tensor.subtract(Array::from_f32(1.0)).unwrap();
        }
    }
}

fn as_original(tensors: &mut Tensors) {
    subtract_one(tensors, "");
    for (name, tensor) in tensors {
        if name.ends_with("conv1d.weight") {
            *tensor = tensor.swap_axes(1, 2).unwrap();
        }
    }
}

#[test]
fn norms_of_an_mtp_head_are_shifted_once() {
    let logits = |edit: fn(&mut Tensors)| after_one_pass(&load(with_head("qwen3_5", edit).path()));
    let converted = logits(|_| {});
    let copied = logits(|tensors| subtract_one(tensors, "mtp."));
    assert_close(&copied, &converted, "the original's head in a converted model");
    assert_close(&logits(as_original), &converted, "the original");

    let mut head = Tensors::new();
    let folder = with_head("qwen3_5", |tensors| {
        head.extend(tensors.extract_if(.., |name, _| name.starts_with("mtp.")));
        as_original(tensors);
    });
    Array::save_safetensors(&head, None, folder.path().join(mtp::FILE)).unwrap();
    let beside = after_one_pass(&load(folder.path()));
    assert_close(&beside, &converted, "a converted head beside the original");
}

#[test]
fn a_partial_or_misshapen_mtp_head_is_left_out() {
    let vector = || Some(Array::from_slice(&[1.0f32], &[1]));
    for (name, tensor) in [
        ("mtp.pre_fc_norm_embedding.weight", None),
        ("mtp.layers.0.self_attn.k_proj.weight", None),
        ("mtp.fc.weight", vector()),
        ("mtp.layers.0.mlp.experts.gate_up_proj", vector()),
    ] {
        let folder = with_head("qwen3_5_moe_hf", |tensors| {
            assert!(tensors.remove(name).is_some(), "{name}");
            tensors.extend(tensor.map(|tensor| (name.to_owned(), tensor)));
        });
        let decoder = load(folder.path());
        assert!(!decoder.has_mtp_head() && !decoder.config.has_mtp_head, "{name}");
    }
}
