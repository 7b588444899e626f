//! Logits of tiny random models of every variant against mlx-lm's, whatever the chunking.
//! The goldens are made by `make_tiny.py`.

mod gguf;
mod layouts;
mod quantized_kv;
mod qwen4;

use std::path::PathBuf;

use mlx_rs::Dtype;
use mlx_rs::transforms::eval;
use pomona_engine::kv::KvSlabs;
use pomona_engine::models::decoder::Decoder;
use pomona_engine::models::loader;
use pomona_engine::pass::Feed;
use pomona_engine::runtime::backend::Backend;
use pomona_sched::{KvOp, KvSlot, SlabId};
use pomona_store::{LayerKind, ModelFolder};

use crate::fixtures::tiny_path;
use crate::precision::{Precision, backend_in, dtypes, golden, largest_difference, logits_by_chunk};

const CAPACITY: u32 = 256;

fn slot(row: u32) -> KvSlot {
    KvSlot::shared(CAPACITY, row)
}

fn resize(kv: &mut KvSlabs, rows: u32) {
    let (slab, capacity) = (SlabId::Shared(CAPACITY), CAPACITY);
    kv.apply(KvOp::Resize { slab, rows, capacity }).unwrap();
}

struct Tiny {
    name: String,
    model: Decoder,
    /// As the model adapts it.
    backend: Backend,
    precision: Precision,
    prompt: Vec<u32>,
    logits: Vec<f32>,
}

/// The operations of the CUDA back end, computed here in f32.
fn like_cuda() -> Backend {
    Backend {
        name: "cuda",
        keep_quantized: true,
        fused_attention: true,
        length_step: 64,
        prompt_padding: 48,
        // Long chunks exceed it, short ones do not.
        small_attention: 7000,
        // Metal could not compile them.
        has_kernels: Backend::detect().name == "cuda",
        ..backend_in(Dtype::Float32)
    }
}

/// The model that was saved in f16 would compute in f16, too coarse for the goldens.
fn tiny_models_like_cuda() -> impl Iterator<Item = Tiny> {
    let folders = tiny_folders().filter(|_| Backend::detect().emulation.is_none());
    let models = folders.map(|folder| Tiny::load(&folder, &like_cuda()));
    models.filter(|tiny| tiny.name != "f16")
}

fn tiny_models() -> Vec<Tiny> {
    tiny_folders().flat_map(|folder| Tiny::in_each_type(&folder)).collect()
}

fn name_of(folder: &ModelFolder) -> String {
    folder.path.file_name().unwrap().to_string_lossy().into_owned()
}

fn tiny_folders() -> impl Iterator<Item = ModelFolder> {
    let mut paths: Vec<PathBuf> = std::fs::read_dir(tiny_path(""))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        // The Finder leaves files.
        .filter(|path| path.is_dir())
        .collect();
    paths.sort();
    assert!(paths.len() >= 16, "all variants are there");
    paths.into_iter().map(|path| ModelFolder::open(&path).unwrap())
}

impl Tiny {
    fn load(folder: &ModelFolder, backend: &Backend) -> Self {
        let name = name_of(folder);
        let (golden, adapted) = (golden(&name), backend.of_model(folder));
        Self {
            model: loader::load(folder, backend).unwrap(),
            precision: Precision::of(&name, adapted.dtype),
            backend: adapted,
            name,
            prompt: serde_json::from_value(golden["prompt"].clone()).unwrap(),
            logits: serde_json::from_value(golden["logits"].clone()).unwrap(),
        }
    }

    fn in_each_type(folder: &ModelFolder) -> Vec<Self> {
        let load = |dtype| Self::load(folder, &backend_in(dtype));
        dtypes().into_iter().map(load).collect()
    }

    /// Holds a model in 16 bits to the same model in f32, at many positions.
    fn assert_typical_error_is_mlx_lms(&self) {
        let folder = ModelFolder::open(&tiny_path(&self.name)).unwrap();
        let exact = Self::load(&folder, &backend_in(Dtype::Float32));
        // GPUs have one attention kernel for up to 8 tokens, and one for more.
        for chunk in [1, 9] {
            let [got, want] = [self, &exact].map(|tiny| logits_by_chunk(&tiny.model, &tiny.prompt, chunk));
            let mut errors: Vec<f32> = got.iter().zip(&want).map(|(a, b)| largest_difference(a, b)).collect();
            errors.sort_by(f32::total_cmp);
            let (median, bound) = (errors[errors.len() / 2], self.precision.median_tolerance());
            assert!(median < bound, "{}, chunks of {chunk}: a median of {median}", self.precision);
        }
    }

    #[track_caller]
    fn assert_close(&self, got: &[f32], want: &[f32], what: &str) {
        let largest = largest_difference(got, want);
        assert!(
            largest < self.precision.tolerance,
            "{} on {}, {what}: {largest}",
            self.precision,
            self.backend.name
        );
    }
}

/// Narrower heads never reach the fused attention kernels of GPUs.
#[test]
fn every_head_width_of_fused_attention_has_a_model() {
    let widths: Vec<u32> = tiny_folders().map(|folder| folder.config.head_dim).collect();
    assert!([64, 128, 256].iter().all(|width| widths.contains(width)));
}

#[test]
fn logits_match_mlx_lm_for_any_chunking() {
    for tiny in tiny_models().into_iter().chain(tiny_models_like_cuda()) {
        for chunk in [1, 7, 64, tiny.prompt.len()] {
            let mut kv = tiny.model.new_slabs();
            resize(&mut kv, 1);
            let mut last = Vec::new();
            for (i, tokens) in tiny.prompt.chunks(chunk).enumerate() {
                let start = (i * chunk) as u32;
                let wants_logits = start as usize + tokens.len() == tiny.prompt.len();
                let feed = Feed { slot: slot(0), start, tokens: tokens.to_vec(), wants_logits };
                if let Some(logits) = tiny.model.step(vec![feed], &mut kv).unwrap() {
                    logits.eval().unwrap();
                    last = logits.as_slice::<f32>().to_vec();
                }
            }
            tiny.assert_close(&last, &tiny.logits, &format!("chunks of {chunk}"));
        }
        if !tiny.precision.is_f32() {
            tiny.assert_typical_error_is_mlx_lms();
        }
    }
}

/// Layers with windows have room for 64 tokens here, of which a token sees 16: later ones take the places of the first.
#[test]
fn sliding_windows_store_only_their_last_tokens() {
    for mut folder in tiny_folders().filter(|folder| folder.config.window().is_some()) {
        for kind in &mut folder.config.layer_kinds {
            if let LayerKind::WindowAttention(window) = kind {
                window.room = 64;
            }
        }
        for tiny in Tiny::in_each_type(&folder).into_iter().chain([Tiny::load(&folder, &like_cuda())]) {
            for chunk in [1, 7, 48] {
                let mut kv = tiny.model.new_slabs();
                // Two rows at different positions, so that they are written and seen together as well.
                resize(&mut kv, 2);
                let mut last = Vec::new();
                for start in (0..tiny.prompt.len()).step_by(chunk) {
                    let feed = |row: u32, behind: usize| {
                        let end = (start + chunk).min(tiny.prompt.len());
                        let (start, end) = (start.checked_sub(behind)?, end - behind);
                        Some(Feed {
                            slot: slot(row),
                            start: start as u32,
                            tokens: tiny.prompt[start..end].to_vec(),
                            wants_logits: end == tiny.prompt.len(),
                        })
                    };
                    let feeds = [feed(0, 0), feed(1, chunk * 3)].into_iter().flatten().collect();
                    if let Some(logits) = tiny.model.step(feeds, &mut kv).unwrap() {
                        logits.eval().unwrap();
                        last = logits.as_slice::<f32>().to_vec();
                    }
                }
                tiny.assert_close(&last, &tiny.logits, &format!("chunks of {chunk}"));
            }
        }
    }
}

/// Five rows at different positions, decoding together while another is prefilled beside them:
/// each gets what it would get alone.
#[test]
fn ragged_batch_logits_match_single_row() {
    for tiny in tiny_models().into_iter().chain(tiny_models_like_cuda()) {
        let lengths = [3usize, 50, 17, 99, 64];
        let mut kv = tiny.model.new_slabs();
        resize(&mut kv, 6);
        for (row, len) in lengths.iter().enumerate() {
            let tokens = tiny.prompt[..*len].to_vec();
            let feed = Feed { slot: slot(row as u32), start: 0, tokens, wants_logits: false };
            assert!(tiny.model.step(vec![feed], &mut kv).unwrap().is_none());
        }
        let mut feeds: Vec<Feed> = lengths
            .iter()
            .enumerate()
            .map(|(row, len)| Feed {
                slot: slot(row as u32),
                start: *len as u32,
                tokens: vec![tiny.prompt[*len]],
                wants_logits: true,
            })
            .collect();
        feeds.push(Feed { slot: slot(5), start: 0, tokens: tiny.prompt.clone(), wants_logits: true });
        let together = tiny.model.step(feeds, &mut kv).unwrap().unwrap();
        together.eval().unwrap();
        let vocab = tiny.logits.len();
        let rows: Vec<&[f32]> = together.as_slice::<f32>().chunks(vocab).collect();
        tiny.assert_close(rows[5], &tiny.logits, "the prefilled row");
        for (row, len) in lengths.iter().enumerate() {
            let mut alone = tiny.model.new_slabs();
            resize(&mut alone, 1);
            let tokens = tiny.prompt[..=*len].to_vec();
            let feed = Feed { slot: slot(0), start: 0, tokens, wants_logits: true };
            let logits = tiny.model.step(vec![feed], &mut alone).unwrap().unwrap();
            logits.eval().unwrap();
            tiny.assert_close(rows[row], logits.as_slice(), &format!("row {row}"));
        }
    }
}

/// A pass is interrupted after its first layer; meanwhile one of its sequences ends, the others' rows move, the slab
/// grows, and another pass runs. The remaining sequences get the logits that they get alone.
#[test]
fn paused_forward_pass_matches_uninterrupted_logits() {
    for tiny in tiny_models() {
        let feed = |row: u32, start: usize, tokens: &[u32], wants_logits: bool| Feed {
            slot: slot(row),
            start: start as u32,
            tokens: tokens.to_vec(),
            wants_logits,
        };
        let (prompt, model) = (&tiny.prompt, &tiny.model);
        let mut kv = tiny.model.new_slabs();
        resize(&mut kv, 3);
        for (row, len) in [(0, 50), (2, 17)] {
            model.step(vec![feed(row, 0, &prompt[..len], false)], &mut kv).unwrap();
        }
        let feeds = vec![
            feed(0, 50, &prompt[50..51], true),
            feed(1, 0, prompt, true),
            feed(2, 17, &prompt[17..18], true),
        ];
        let mut pass = model.begin(feeds).unwrap();
        model.advance(&mut pass, &mut kv, 1).unwrap();
        assert!(model.layers_left(&pass) > 0, "{} has one layer", tiny.name);
        eval([pass.x()]).unwrap();

        // The first sequence ends; the last row fills its place, another sequence takes the last.
        kv.apply(KvOp::Copy { from: slot(2), to: slot(0), tokens: CAPACITY }).unwrap();
        resize(&mut kv, 2);
        resize(&mut kv, 5);
        model.step(vec![feed(2, 0, &prompt[..40], false)], &mut kv).unwrap();
        let places = [None, Some(slot(1)), Some(slot(0))];
        pass.relocate(&places, &tiny.backend).unwrap();

        let left = model.layers_left(&pass);
        model.advance(&mut pass, &mut kv, left).unwrap();
        let logits = model.logits(&pass).unwrap().unwrap();
        logits.eval().unwrap();
        let rows: Vec<&[f32]> = logits.as_slice::<f32>().chunks(tiny.logits.len()).collect();
        tiny.assert_close(rows[0], &tiny.logits, "first row");
        let mut alone = tiny.model.new_slabs();
        resize(&mut alone, 1);
        let logits = model.step(vec![feed(0, 0, &prompt[..18], true)], &mut alone).unwrap();
        let logits = logits.unwrap();
        logits.eval().unwrap();
        tiny.assert_close(rows[1], logits.as_slice(), "second row");
    }
}

/// A folder that does not say whether its head is the embedding: the tensors do.
#[test]
fn lm_head_is_used_when_present() {
    let source = tiny_path("untied_biased");
    let folder = tempfile::tempdir().unwrap();
    std::fs::copy(source.join("model.safetensors"), folder.path().join("model.safetensors")).unwrap();
    let mut config: serde_json::Value =
        serde_json::from_slice(&std::fs::read(source.join("config.json")).unwrap()).unwrap();
    let removed = config.as_object_mut().unwrap().remove("tie_word_embeddings");
    assert_eq!(removed, Some(false.into()));
    std::fs::write(folder.path().join("config.json"), config.to_string()).unwrap();
    let tiny = Tiny::load(&ModelFolder::open(&source).unwrap(), &backend_in(Dtype::Float32));
    let model = loader::load(&ModelFolder::open(folder.path()).unwrap(), &tiny.backend).unwrap();
    let mut kv = model.new_slabs();
    resize(&mut kv, 1);
    let feed = Feed { slot: slot(0), start: 0, tokens: tiny.prompt.clone(), wants_logits: true };
    let logits = model.step(vec![feed], &mut kv).unwrap().unwrap();
    logits.eval().unwrap();
    tiny.assert_close(logits.as_slice(), &tiny.logits, "without the setting");
}

#[test]
fn shape_mismatch_names_the_tensor() {
    let source = tiny_path("untied_biased");
    let folder = tempfile::tempdir().unwrap();
    for name in ["model.safetensors", "config.json"] {
        std::fs::copy(source.join(name), folder.path().join(name)).unwrap();
    }
    let config = std::fs::read_to_string(source.join("config.json")).unwrap();
    let wider = config.replace("\"intermediate_size\": 96", "\"intermediate_size\": 128");
    assert_ne!(config, wider);
    std::fs::write(folder.path().join("config.json"), wider).unwrap();
    let folder = ModelFolder::open(folder.path()).unwrap();
    let refused = loader::load(&folder, &Backend::detect()).unwrap_err().to_string();
    assert!(refused.contains("gate_proj.weight") && refused.contains("[128, 64]"), "{refused}");
}

#[test]
fn a_missing_expert_is_named() {
    let source = tiny_path("qwen3_moe_apart");
    let folder = tempfile::tempdir().unwrap();
    std::fs::copy(source.join("config.json"), folder.path().join("config.json")).unwrap();
    let mut tensors = mlx_rs::Array::load_safetensors(source.join("model.safetensors")).unwrap();
    let missing = "model.layers.1.mlp.experts.2.up_proj";
    tensors.remove(&format!("{missing}.weight")).unwrap();
    mlx_rs::Array::save_safetensors(&tensors, None, folder.path().join("model.safetensors")).unwrap();
    let load = || anyhow::Ok(loader::load(&ModelFolder::open(folder.path())?, &Backend::detect())?);
    let refused = format!("{:#}", load().unwrap_err());
    assert!(refused.contains(missing), "{refused}");
}

/// Rows survive resizing and copies, and a checkpoint takes a row back to its position.
#[test]
fn kv_rows_survive_growth_moves_and_restoring() {
    for tiny in tiny_models() {
        let mut kv = tiny.model.new_slabs();
        resize(&mut kv, 1);
        let split = 100;
        let feed = |row: u32, start: usize, tokens: &[u32]| Feed {
            slot: slot(row),
            start: start as u32,
            tokens: tokens.to_vec(),
            wants_logits: start > 0,
        };
        let (head, tail) = tiny.prompt.split_at(split);
        tiny.model.step(vec![feed(0, 0, head)], &mut kv).unwrap();
        resize(&mut kv, 3);
        let (own, tokens) = (KvSlot { slab: SlabId::Own(1), capacity: 128, row: 0 }, split as u32);
        let resize_own = |capacity| KvOp::Resize { slab: own.slab, rows: 1, capacity };
        for op in [
            KvOp::Copy { from: slot(0), to: slot(2), tokens },
            resize_own(128),
            KvOp::Copy { from: slot(2), to: own, tokens },
            resize_own(512),
            resize_own(128),
            KvOp::Copy { from: own, to: slot(1), tokens },
            KvOp::SaveCheckpoint { id: 1, from: slot(0), position: tokens },
        ] {
            kv.apply(op).unwrap();
        }
        tiny.model.step(vec![feed(0, split, &head[..30])], &mut kv).unwrap();
        kv.apply(KvOp::RestoreCheckpoint { id: 1, to: slot(0) }).unwrap();
        for row in 0..3 {
            let logits = tiny.model.step(vec![feed(row, split, tail)], &mut kv).unwrap();
            let logits = logits.unwrap();
            logits.eval().unwrap();
            tiny.assert_close(logits.as_slice(), &tiny.logits, &format!("row {row}"));
        }
    }
}

#[cfg(any(target_os = "linux", clippy))]
#[test]
fn openblas_is_the_blas_in_use() {
    let blas = pomona_engine::runtime::backend::blas_library();
    assert!(blas.contains("openblas"), "{blas}");
}
