//! Llama, and the decoder of SmolVLM. Version 0.1.0 stored it whatever `layer_types` said, so that is not read.

use super::Family;

pub(super) const FAMILY: Family = Family {
    model_types: &["llama", "idefics3", "smolvlm"],
    example: "mlx-community/Llama-3.2-3B-Instruct-4bit",
    // Of the connector of SmolVLM.
    keys: &["scale_factor"],
    ..Family::USUAL
};
