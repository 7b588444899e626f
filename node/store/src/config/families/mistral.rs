//! Mistral up to Small 3: Llama whose context ends at its sliding window.

use super::Family;

pub(super) const FAMILY: Family = Family {
    model_types: &["mistral"],
    example: "mlx-community/Mistral-7B-Instruct-v0.3-4bit",
    ..Family::USUAL
};
