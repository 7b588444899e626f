//! The catalogue of models that Codex reads. Without an entry for its model, Codex offers no tool that edits files.

use serde_json::{Value, json};

use crate::Effort;

/// The instructions explain the form of a patch, because no model is shown the grammar of a custom tool.
const INSTRUCTIONS: &str = include_str!("codex_instructions.md");
const EFFORTS: [Effort; 4] = [Effort::None, Effort::Low, Effort::Medium, Effort::High];
/// Longest output of a command that the model gets, as for a model without an entry.
const OUTPUT_BYTES: u32 = 10_000;

/// An entry of the catalogue's list `models`. `context` counts the tokens of prompt and answer.
pub fn catalogue_entry(model: &str, context: u32, has_vision: bool) -> Value {
    let modalities: &[&str] = if has_vision { &["text", "image"] } else { &["text"] };
    json!({
        "slug": model,
        "display_name": model,
        "base_instructions": INSTRUCTIONS,
        "apply_patch_tool_type": "freeform",
        "shell_type": "unified_exec",
        "context_window": context,
        "input_modalities": modalities,
        "supported_reasoning_levels": EFFORTS.map(|effort| json!({ "effort": effort, "description": effort })),
        "truncation_policy": { "mode": "bytes", "limit": OUTPUT_BYTES },
        "experimental_supported_tools": [],
        "support_verbosity": false,
        "supported_in_api": true,
        "visibility": "list",
        "priority": 0,
    })
}
