//! The `Dense` modules of sentence-transformers, which project the pooled vector.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::class_name;

/// One module. The tensors of the first are `dense.0.weight` and `dense.0.bias`, as in conversions to MLX.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DenseLayer {
    /// Numbers in its output.
    pub width: u32,
    pub has_tanh: bool,
}

impl DenseLayer {
    /// Reads the module's `config.json`.
    pub(super) fn of_config(config: &Value) -> Result<Self, String> {
        let has_tanh = match config["activation_function"].as_str().map(class_name) {
            None | Some("Tanh") => true,
            Some("Identity") => false,
            Some(other) => return Err(format!("activation_function `{other}` is not supported")),
        };
        for key in ["module_input_name", "module_output_name"] {
            if let Some(name) = config[key].as_str().filter(|name| *name != "sentence_embedding") {
                return Err(format!("{key} `{name}` is not supported"));
            }
        }
        if config["use_residual"] == true {
            return Err("use_residual is not supported".into());
        }
        let width = config["out_features"].as_u64();
        let width = width.and_then(|width| u32::try_from(width).ok());
        let width = width.ok_or("out_features is missing")?;
        Ok(Self { width, has_tanh })
    }

    /// EmbeddingGemma's two modules, for conversions that keep their weights but not their settings.
    pub(super) fn of_embedding_gemma(config: &Value) -> Vec<Self> {
        let hidden = config["hidden_size"].as_u64().unwrap_or(0).min(1 << 16) as u32;
        let linear = |width: u32| Self { width, has_tanh: false };
        vec![linear(4 * hidden), linear(hidden)]
    }
}
