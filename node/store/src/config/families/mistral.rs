//! Mistral up to Small 3: Llama whose context ends at its sliding window.

use super::Family;

pub(super) const FAMILY: Family = Family {
    model_types: &["mistral"],
    example: "mlx-community/Mistral-Small-3.1-24B-Instruct-2503-4bit",
    ..Family::USUAL
};
