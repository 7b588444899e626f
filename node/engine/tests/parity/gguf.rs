//! Files of llama.cpp's converter and of Ollama, imported, against transformers on the same weights (`make_gguf.py`).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use mlx_rs::{Array, Dtype};
use pomona_engine::models::loader::{self, Loading};
use pomona_engine::runtime::backend::Backend;
use pomona_store::import::import_gguf;
use pomona_store::{ModelFolder, mtp};
use serde_json::{Value, from_value};

use crate::precision::{F32_TOLERANCE, backend_in, largest_difference, logits_by_chunk};

const WITH_MTP_HEAD: [&str; 3] = ["qwen3_5_q4", "qwen3_5_moe_q4", "qwen3_5_moe_ollama"];
const WITHOUT_MTP_HEAD: [&str; 4] = ["gemma4_moe_q4", "gemma4_e2b_ollama", "gpt_oss_q4", "gpt_oss_ollama"];

struct Golden {
    prompt: Vec<u32>,
    logits: Vec<f32>,
    /// With the 1 that Qwen's files leave out.
    mtp_norm_sums: BTreeMap<String, f32>,
}

fn fixture(name: &str, extension: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/gguf/{name}.{extension}"))
}

fn imported(name: &str) -> (tempfile::TempDir, ModelFolder, Golden) {
    let place = tempfile::tempdir().unwrap();
    import_gguf(&fixture(name, "gguf"), place.path()).unwrap();
    let folder = ModelFolder::open(place.path()).unwrap();
    let json: Value = serde_json::from_slice(&std::fs::read(fixture(name, "json")).unwrap()).unwrap();
    let golden = Golden {
        prompt: from_value(json["prompt"].clone()).unwrap(),
        logits: from_value(json["logits"].clone()).unwrap(),
        mtp_norm_sums: from_value(json["mtp_norm_sums"].clone()).unwrap(),
    };
    (place, folder, golden)
}

#[test]
fn imported_files_give_the_originals_logits() {
    for name in WITH_MTP_HEAD.into_iter().chain(WITHOUT_MTP_HEAD) {
        let (_place, folder, golden) = imported(name);
        for keep_quantized in [false, true] {
            let backend = Backend { keep_quantized, ..backend_in(Dtype::Float32) };
            let model = loader::load(&folder, &backend).unwrap_or_else(|error| panic!("{name}: {error}"));
            let logits = logits_by_chunk(&model, &golden.prompt, 12).pop().unwrap();
            let largest = largest_difference(&logits, &golden.logits);
            assert!(largest < F32_TOLERANCE, "{name}, quantised {keep_quantized}: {largest}");
        }
    }
}

#[test]
fn a_files_mtp_head_loads_with_its_norms_shifted_once() {
    for name in WITH_MTP_HEAD {
        let (place, folder, golden) = imported(name);
        let head = Array::load_safetensors(place.path().join(mtp::FILE)).unwrap();
        assert_eq!(golden.mtp_norm_sums.len(), 7);
        for (norm, want) in &golden.mtp_norm_sums {
            let sum = head[norm].sum(None).unwrap();
            sum.eval().unwrap();
            let got = sum.item_exact::<f32>();
            assert!((got - want).abs() < 1e-3, "{name}, {norm}: {got}, not {want}");
        }
        let open = || Loading::open(&folder, &backend_in(Dtype::Float32)).unwrap();
        // A head that fails to load takes no memory.
        let [without, with] = [open(), open().with_mtp_head(&folder)].map(|mut loading| {
            while loading.advance().unwrap().is_none() {}
            loading.bytes()
        });
        assert!(with > without, "{name}: {with} bytes, and {without} without a head");
    }
}
