//! Tiny models rewritten into layouts that other tools save.

use mlx_rs::Array;
use mlx_rs::ops::concatenate;

use super::*;

/// As mlx-vlm converts Laguna.
#[test]
fn experts_with_joined_gate_and_up_give_the_same_logits() {
    let (source, folder) = (tiny_path("laguna_q4"), tempfile::tempdir().unwrap());
    std::fs::copy(source.join("config.json"), folder.path().join("config.json")).unwrap();
    let mut tensors = Array::load_safetensors(source.join("model.safetensors")).unwrap();
    for layer in [1, 2] {
        for part in ["weight", "scales", "biases"] {
            let name = |matrix: &str| format!("model.layers.{layer}.mlp.switch_mlp.{matrix}.{part}");
            let both = ["gate_proj", "up_proj"].map(|matrix| tensors.remove(&name(matrix)).unwrap());
            tensors.insert(name("gate_up_proj"), concatenate(&both, 1).unwrap());
        }
    }
    Array::save_safetensors(&tensors, None, folder.path().join("model.safetensors")).unwrap();
    let tiny = Tiny::load(&ModelFolder::open(&source).unwrap(), &backend_in(Dtype::Float32));
    let model = loader::load(&ModelFolder::open(folder.path()).unwrap(), &tiny.backend).unwrap();
    // Only the first chunk has enough tokens to be sorted by expert.
    let logits = logits_by_chunk(&model, &tiny.prompt, 128).pop().unwrap();
    tiny.assert_close(&logits, &tiny.logits, "joined");
}
