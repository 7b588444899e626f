//! Logits of tiny models with a LoRA adapter against mlx-lm's. The goldens are made by `make_adapters.py`.

use std::assert_matches;
use std::fs;
use std::path::{Path, PathBuf};

use mlx_rs::{Array, Dtype};
use pomona_engine::models::loader::{self, LoadError};
use pomona_engine::runtime::backend::Backend;
use pomona_store::ModelFolder;
use pomona_store::adapter::Adapter;

use crate::fixtures::tiny_path;
use crate::precision::{
    ERROR_FACTOR, F32_TOLERANCE, MEDIAN_FACTOR, backend_in, dtypes, golden, largest_difference,
    logits_by_chunk,
};

fn adapters() -> PathBuf {
    tiny_path("../adapters")
}

fn fine_tune(tiny: &str, adapter: &Path) -> (tempfile::TempDir, ModelFolder) {
    let folder = tempfile::tempdir().unwrap();
    for file in ["config.json", "model.safetensors"] {
        fs::copy(tiny_path(tiny).join(file), folder.path().join(file)).unwrap();
    }
    Adapter::read(adapter).unwrap().add_to(&ModelFolder::open(folder.path()).unwrap()).unwrap();
    let tuned = ModelFolder::open(folder.path()).unwrap();
    (folder, tuned)
}

#[test]
fn a_model_with_an_adapter_has_mlx_lms_logits() {
    let paths = fs::read_dir(adapters()).unwrap().map(|entry| entry.unwrap().path());
    let paths: Vec<PathBuf> = paths.filter(|path| path.is_dir()).collect();
    assert!(paths.len() >= 17, "all families are there");
    for path in paths {
        let name = path.file_name().unwrap().to_str().unwrap();
        let (own, base) = (golden(&format!("../adapters/{name}")), golden(name));
        let prompt: Vec<u32> = serde_json::from_value(own["prompt"].clone()).unwrap();
        let [want, untuned] =
            [&own, &base].map(|of| serde_json::from_value::<Vec<f32>>(of["logits"].clone()).unwrap());
        assert!(
            largest_difference(&want, &untuned) > 100.0 * F32_TOLERANCE,
            "{name}: the adapter has no effect"
        );
        let error = |key: &str| own["bf16_error"][key].as_f64().unwrap() as f32;

        let (_files, folder) = fine_tune(name, &path);
        let exact = loader::load(&folder, &backend_in(Dtype::Float32)).unwrap();
        for dtype in dtypes() {
            let model = loader::load(&folder, &backend_in(dtype)).unwrap();
            // GPUs have other kernels for one token, for a few and for many.
            for chunk in [1, 4, prompt.len()] {
                let got = logits_by_chunk(&model, &prompt, chunk);
                let tolerance =
                    if dtype == Dtype::Float32 { F32_TOLERANCE } else { ERROR_FACTOR * error("largest") };
                let last = largest_difference(got.last().unwrap(), &want);
                assert!(last < tolerance, "{name} in {dtype:?}, chunks of {chunk}: {last}");

                if dtype != Dtype::Float32 && chunk == 4 {
                    let pairs = got.iter().zip(logits_by_chunk(&exact, &prompt, chunk));
                    let mut errors: Vec<f32> = pairs.map(|(a, b)| largest_difference(a, &b)).collect();
                    errors.sort_by(f32::total_cmp);
                    let median = errors[errors.len() / 2];
                    assert!(median < MEDIAN_FACTOR * error("median"), "{name}: a median of {median}");
                }
            }
        }
    }
}

/// The makers' matrix for keys and values becomes two others at the load.
#[test]
fn a_factor_that_no_layer_takes_fails_the_load() {
    let (tiny, layer) = ("glm4_moe_lite", "model.layers.0.self_attn.kv_b_proj");
    let weights = Array::load_safetensors(tiny_path(tiny).join("model.safetensors")).unwrap();
    let weight = &weights[&format!("{layer}.weight")];
    let factor =
        |end: &str, shape: [i32; 2]| (format!("{layer}.lora_{end}"), Array::ones::<f32>(&shape).unwrap());
    let factors = [factor("a", [weight.dim(1), 2]), factor("b", [2, weight.dim(0)])];

    let adapter = tempfile::tempdir().unwrap();
    let factors = factors.iter().map(|(name, factor)| (name, factor));
    Array::save_safetensors(factors, None, adapter.path().join("adapters.safetensors")).unwrap();
    fs::copy(adapters().join("q4/adapter_config.json"), adapter.path().join("adapter_config.json")).unwrap();

    let (_files, folder) = fine_tune(tiny, adapter.path());
    let checked = loader::check(&folder, &Backend::detect());
    assert_matches!(&checked, Err(LoadError::Unapplied(name)) if name.starts_with(layer));
}
