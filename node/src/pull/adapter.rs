//! LoRA adapters, as mlx-lm and PEFT save them. The engine applies none.

pub(super) const REFUSAL: &str = "it is a LoRA adapter, not a whole model: merge it into its base model with \
                                  `mlx_lm.fuse` or PEFT's `merge_and_unload`, and pull the result";

pub(super) fn is_adapter_file(name: &str) -> bool {
    // mlx-lm numbers its checkpoints: `0000100_adapters.safetensors`.
    let is_of_mlx_lm = name.ends_with("adapters.safetensors") && !name.contains('/');
    is_of_mlx_lm || matches!(name, "adapter_config.json" | "adapter_model.safetensors" | "adapter_model.bin")
}

pub(super) fn warn_left_out() {
    tracing::warn!(
        "the LoRA adapter beside the model is left out: unless the weights include it, merge it with `mlx_lm.fuse`, \
         and pull the result"
    );
}
