//! Encoders in their published layouts, against the results that `tests/make_embedders.py` has saved.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};

use mlx_rs::{Array, Dtype};
use pomona_common::Class;
use pomona_store::import::import_gguf;
use pomona_store::{ENCODER_SUBFILES, ModelFolder};
use tempfile::TempDir;

use super::{Engine, in_f32, metal_in_f32};
use crate::runtime::backend::Backend;
use crate::runtime::emulation::Emulation;
use crate::worker::harness::model_name;

const MODELS: [&str; 8] = [
    "nomic_bert",
    "nomic_bert_q4",
    "embedding_gemma",
    "embedding_gemma_q4",
    "modernbert_reranker",
    "modernbert_q4",
    "mpnet",
    "mpnet_reranker_q4",
];
/// The first inputs have up to 40 tokens.
const SHORT_INPUTS: usize = 7;
const TOLERANCE: f32 = 2e-4;

fn fixture(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests").join(path)
}

/// The folder that a pull stores.
fn pulled(source: &Path) -> TempDir {
    let stored = tempfile::tempdir().unwrap();
    for entry in fs::read_dir(source).unwrap().flatten() {
        if entry.path().is_file() {
            fs::copy(entry.path(), stored.path().join(entry.file_name())).unwrap();
        }
    }
    for (published, name) in ENCODER_SUBFILES {
        if source.join(published).exists() {
            fs::copy(source.join(published), stored.path().join(name)).unwrap();
        }
    }
    pomona_store::normalize(stored.path()).unwrap();
    stored
}

fn loaded(name: &'static str, stored: &TempDir, original: &Path, backend: Backend) -> Engine {
    ModelFolder::open(stored.path()).unwrap().vet().unwrap();
    let mut engine = Engine::of_folder(name, stored.path(), original, backend);
    engine.tolerance = engine.tolerance.max(TOLERANCE);
    engine
}

#[track_caller]
fn assert_batch(engine: &mut Engine, id: u64, inputs: std::ops::Range<usize>) {
    engine.start(id, Class::Batch, inputs.clone());
    let results = engine.results();
    engine.assert_golden(&results[&id], inputs);
}

#[test]
fn published_layouts_match_sentence_transformers_alone_and_in_ragged_batches() {
    for name in MODELS {
        let source = fixture("embedders").join(name);
        let stored = pulled(&source);
        for backend in [in_f32(), metal_in_f32()] {
            let mut engine = loaded(name, &stored, &source, backend);
            let count = engine.goldens.len();
            for (id, inputs) in [(1, 1..2), (2, 3..4), (3, 0..count)] {
                assert_batch(&mut engine, id, inputs);
            }
        }
    }
}

#[test]
fn gguf_files_of_embedders_give_the_vectors_of_their_originals() {
    for (name, originals) in
        [("bert", "encoders"), ("nomic_bert", "embedders"), ("embedding_gemma", "embedders")]
    {
        let stored = tempfile::tempdir().unwrap();
        import_gguf(&fixture(&format!("embedders/gguf/{name}.gguf")), stored.path()).unwrap();
        let mut engine = loaded(name, &stored, &fixture(originals).join(name), in_f32());
        assert_batch(&mut engine, 1, 0..SHORT_INPUTS);
    }
}

#[test]
fn files_in_f16_compute_in_it_on_metal_but_for_gemma() {
    let metal = Backend::emulated(Emulation::default());
    for (name, dtype, tolerance) in [
        ("nomic_bert", Dtype::Float16, 0.02),
        ("modernbert_q4", Dtype::Float16, 0.02),
        ("mpnet", Dtype::Float16, 0.02),
        ("embedding_gemma_q4", Dtype::Bfloat16, 0.1),
    ] {
        let source = fixture("embedders").join(name);
        let stored = pulled(&source);
        let tensors = Array::load_safetensors(source.join("model.safetensors")).unwrap();
        let in_f16 = |(name, tensor): (String, Array)| match tensor.dtype() {
            Dtype::Float32 => (name, tensor.as_dtype(Dtype::Float16).unwrap()),
            _ => (name, tensor),
        };
        let tensors: HashMap<_, _> = tensors.into_iter().map(in_f16).collect();
        Array::save_safetensors(&tensors, None, stored.path().join("model.safetensors")).unwrap();
        let mut engine = loaded(name, &stored, &source, metal.clone());
        let encoder = engine.worker.models.encoder(&model_name()).unwrap();
        assert_eq!(encoder.backend.dtype, dtype, "{name}");
        engine.tolerance = tolerance;
        assert_batch(&mut engine, 1, 0..SHORT_INPUTS);
    }
}
