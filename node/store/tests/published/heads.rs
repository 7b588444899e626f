//! A head beside `tie_word_embeddings: true` is used, unless it is a copy of the embedding.

use safetensors::tensor::TensorView;
use safetensors::{Dtype, SafeTensors};

use super::*;

/// A tensor's name, type, shape and bytes.
type Part = (String, Dtype, Vec<usize>, Vec<u8>);

fn write(path: &Path, parts: &[Part]) {
    let views = parts
        .iter()
        .map(|(name, dtype, shape, bytes)| (name, TensorView::new(*dtype, shape.clone(), bytes).unwrap()));
    safetensors::serialize_to_file(views, None, path).unwrap();
}

/// The tensors of a folder's embedding, named as its head.
fn copy_of_embedding(folder: &Path) -> Vec<Part> {
    let file = fs::read(folder.join("model.safetensors")).unwrap();
    let tensors = SafeTensors::deserialize(&file).unwrap().tensors();
    let head = tensors.iter().filter_map(|(name, tensor)| {
        let name = format!("lm_head.{}", name.strip_prefix("model.embed_tokens.")?);
        Some((name, tensor.dtype(), tensor.shape().to_vec(), tensor.data().to_vec()))
    });
    head.collect()
}

fn flip_last_bit(head: &mut [Part], name: &str) {
    let part = head.iter_mut().find(|part| part.0 == name).unwrap();
    *part.3.last_mut().unwrap() ^= 1;
}

fn is_tied_after_pull(folder: &Path) -> bool {
    let config = || fs::read(folder.join("config.json")).unwrap();
    let published = config();
    assert!(ModelFolder::open(folder).unwrap().is_tied(), "a stored model keeps its answers");
    normalize(folder).unwrap();
    let is_tied = ModelFolder::open(folder).unwrap().is_tied();
    assert_eq!(config() == published, is_tied, "an equal copy keeps its digest");
    is_tied
}

#[test]
fn a_quantised_head_in_another_shard_is_used_if_any_part_differs() {
    for changed in [None, Some("lm_head.weight"), Some("lm_head.scales"), Some("lm_head.biases")] {
        let folder = folder_with(&[]);
        let mut head = copy_of_embedding(folder.path());
        if let Some(name) = changed {
            flip_last_bit(&mut head, name);
        }
        write(&folder.path().join("model-head.safetensors"), &head);
        assert_eq!(is_tied_after_pull(folder.path()), changed.is_none(), "{changed:?}");
    }
}

#[test]
fn a_float_head_beside_a_quantised_embedding_is_used() {
    let folder = folder_with(&[]);
    let head = ("lm_head.weight".to_owned(), Dtype::F32, vec![2, 2], vec![1; 16]);
    write(&folder.path().join("model-head.safetensors"), &[head]);
    assert!(!is_tied_after_pull(folder.path()));
}

#[test]
fn large_tensors_are_compared_to_their_end_in_a_multimodal_layout() {
    for is_trained in [false, true] {
        let folder = folder_with(&[]);
        let path = folder.path().join("config.json");
        let text: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        let config = json!({ "model_type": "mistral3", "tie_word_embeddings": true, "text_config": text });
        fs::write(path, config.to_string()).unwrap();
        let names = ["language_model.model.embed_tokens.weight", "language_model.lm_head.weight"];
        let bytes: Vec<u8> = (0..2_500_000_u32).map(|at| (at % 251) as u8).collect();
        let mut parts = names.map(|name| (name.to_owned(), Dtype::F32, vec![625, 1000], bytes.clone()));
        if is_trained {
            flip_last_bit(&mut parts, names[1]);
        }
        write(&folder.path().join("model.safetensors"), &parts);
        assert_eq!(is_tied_after_pull(folder.path()), !is_trained);
    }
}
