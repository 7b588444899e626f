//! Files of llama.cpp's converter, from the engine's `make_embedders.py`.

use std::path::{Path, PathBuf};

use pomona_text::ModelText;

use super::*;
use crate::ModelFolder;
use crate::gguf::MetaValue;
use crate::import::import_gguf;

fn fixture(name: &str) -> PathBuf {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../engine/tests/embedders/gguf");
    folder.join(name)
}

#[test]
fn imported_tokenizers_give_the_ids_of_the_originals() {
    let expected: Value = serde_json::from_slice(&std::fs::read(fixture("tokens.json")).unwrap()).unwrap();
    for (name, ids) in expected["ids"].as_object().unwrap() {
        let stored = tempfile::tempdir().unwrap();
        import_gguf(&fixture(&format!("{name}.gguf")), stored.path()).unwrap();
        let folder = ModelFolder::open(stored.path()).unwrap();
        folder.vet().unwrap();
        let text = ModelText::new(folder.text().unwrap()).unwrap();
        let encode = |input: &Value| text.encode_input(input.as_str().unwrap(), false).unwrap().ids;
        let got: Vec<_> = expected["texts"].as_array().unwrap().iter().map(encode).collect();
        assert_eq!(json!(got), *ids, "{name}");
    }
}

#[test]
fn embedding_gemma_of_ollamas_library_becomes_the_same_model() {
    let usual = Gguf::open(&fixture("embedding_gemma.gguf")).unwrap();
    let mut ollama = usual.clone();
    let keys = usual.meta.clone().into_iter().filter(|(key, _)| !key.contains("dense_"));
    ollama.meta = keys.map(|(key, value)| (key.replace("gemma-embedding.", "gemma3."), value)).collect();
    ollama.meta.insert("general.architecture".into(), MetaValue::Text("gemma3".into()));
    for (name, other) in [("dense_2", "dense.0"), ("dense_3", "dense.1"), ("output_norm", "norm")] {
        let tensor = ollama.tensors.remove(&format!("{name}.weight")).unwrap();
        ollama.tensors.insert(format!("{other}.weight"), tensor);
    }
    let model = |gguf: &Gguf| {
        let Converted { config, tensors, .. } = convert(gguf).unwrap();
        let mut places: Vec<_> =
            tensors.into_iter().map(|tensor| (tensor.name, tensor.source.offset)).collect();
        places.sort();
        (config, places)
    };
    assert!(is_encoder(&ollama));
    assert_eq!(model(&ollama), model(&usual));
}

#[test]
fn embedding_gemma_without_its_dense_layers_is_refused() {
    let mut gguf = Gguf::open(&fixture("embedding_gemma.gguf")).unwrap();
    gguf.tensors.retain(|name, _| !name.starts_with("dense_"));
    let refusal = convert(&gguf).err().unwrap_or_default();
    assert!(refusal.contains("--sentence-transformers-dense-modules"), "{refusal}");
}

#[test]
fn metadata_that_would_change_the_vectors_is_refused_by_name() {
    for (key, value) in [
        ("pooling_type", 4),
        ("attention.causal", 1),
        ("moe_every_n_layers", 2),
        ("rope.scaling.factor", 4),
        ("rope.dimension_count", 4),
    ] {
        let mut gguf = Gguf::open(&fixture("nomic_bert.gguf")).unwrap();
        gguf.meta.insert(format!("nomic-bert.{key}"), MetaValue::Int(value));
        let refusal = convert(&gguf).err().unwrap_or_default();
        assert!(refusal.contains(key), "{key}: {refusal}");
    }
}
