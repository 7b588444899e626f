//! Judges a model before its weights are downloaded.

use crate::config::{DecoderConfig, check_keys};
use crate::config_error::ConfigError;
use crate::gguf::Gguf;
use crate::{StoreError, encoder, import, python_json};

/// Shape and size of a model that can run.
#[derive(Debug, Clone, PartialEq)]
pub struct Preflight {
    /// `None` for a split GGUF file whose first part does not have the embedding.
    pub config: Option<DecoderConfig>,
    /// As in a model's record; 0 without `config`.
    pub kv_bytes_per_token: u64,
    /// Bytes of the weights after the import of a GGUF file that is not split.
    pub stored_bytes: Option<u64>,
}

/// Judges a model by its `config.json`.
///
/// # Errors
/// Why it cannot run.
pub fn of_config(json: &[u8]) -> Result<Preflight, String> {
    let json = &python_json::to_standard(json.to_vec());
    judge(json).map_err(|problem| match serde_json::from_slice::<serde_json::Value>(json) {
        Ok(config) => encoder::refusal(&config, &problem),
        Err(_) => problem.to_string(),
    })
}

fn judge(json: &[u8]) -> Result<Preflight, ConfigError> {
    if let Some(shape) = encoder::bert_shape(json) {
        return Ok(Preflight { config: Some(shape?), kv_bytes_per_token: 0, stored_bytes: None });
    }
    let config = DecoderConfig::from_json(json)?;
    check_keys(json)?;
    Ok(Preflight {
        kv_bytes_per_token: 2 * config.kv_numbers_per_token(),
        config: Some(config),
        stored_bytes: None,
    })
}

/// Judges a model by the first bytes of its GGUF file, or of the first part; `None` if the header is longer.
///
/// # Errors
/// Why it cannot be imported.
pub fn of_gguf_head(head: &[u8], file_bytes: u64) -> Result<Option<Preflight>, String> {
    Gguf::of_head(head, file_bytes)?.map(of_gguf).transpose()
}

fn of_gguf(mut gguf: Gguf) -> Result<Preflight, String> {
    let problem = |error: StoreError| match error {
        StoreError::Invalid { problem, .. } => problem,
        other => other.to_string(),
    };
    let is_split = gguf.number("split.count").is_some_and(|count| count > 1.0);
    if is_split && !gguf.tensors.contains_key("token_embd.weight") {
        import::architecture(&gguf).map_err(problem)?;
        return Ok(Preflight { config: None, kv_bytes_per_token: 0, stored_bytes: None });
    }
    import::keep_text(&mut gguf);
    let plan = import::plan(&gguf).map_err(problem)?;
    Ok(Preflight {
        stored_bytes: (!is_split).then(|| plan.weight_bytes()),
        ..of_config(plan.config.to_string().as_bytes())?
    })
}
