//! An adapter's files in a source that is pulled as a model.

pub(super) const REFUSAL: &str =
    "it is a LoRA adapter, not a whole model: run `pomona pull BASE --adapter ADAPTER --name NAME`";

pub(super) fn is_adapter_file(name: &str) -> bool {
    // mlx-lm numbers its checkpoints: `0000100_adapters.safetensors`.
    let is_of_mlx_lm = name.ends_with("adapters.safetensors") && !name.contains('/');
    is_of_mlx_lm || matches!(name, "adapter_config.json" | "adapter_model.safetensors" | "adapter_model.bin")
}

/// Only the operator knows whether the weights include it.
pub(super) fn warn_left_out() {
    tracing::warn!(
        "the LoRA adapter beside the model is left out: unless the weights include it, name it with --adapter"
    );
}
