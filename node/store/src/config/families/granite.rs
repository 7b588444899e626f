//! Granite without experts or Mamba layers: Llama with factors of embeddings, scores, residuals and logits.

use serde_json::{Value, json};

use super::Family;
use crate::config::DecoderConfig;
use crate::config::fields::{Fields, attention_scale, set_defaults};
use crate::config_error::ConfigError;

pub(super) const FAMILY: Family = Family {
    model_types: &["granite"],
    example: "mlx-community/granite-4.1-3b-4bit",
    prepare,
    resolve,
    keys: &["attention_multiplier", "embedding_multiplier", "logits_scaling", "residual_multiplier"],
    ..Family::USUAL
};

fn prepare(json: &mut Value) {
    set_defaults(json, json!({ "rms_norm_eps": 1e-6 }));
}

fn resolve(fields: &Fields<'_>) -> Result<DecoderConfig, ConfigError> {
    let usual = fields.decoder_of_attention()?;
    let factor = |name: &str| match &fields.json[name] {
        Value::Null => Ok(1.0),
        value => value
            .as_f64()
            .map(|factor| factor as f32)
            .filter(|factor| factor.is_normal() && *factor > 0.0)
            .ok_or_else(|| format!("{name} must be a positive number")),
    };
    Ok(DecoderConfig {
        embedding_scale: factor("embedding_multiplier")?,
        attention_scale: attention_scale(factor("attention_multiplier")?, usual.rope_scaling),
        residual_scale: factor("residual_multiplier")?,
        logit_scale: 1.0 / factor("logits_scaling")?,
        ..usual
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_factor_that_is_no_positive_number_is_named() {
        for (key, value) in [
            ("logits_scaling", json!(0)),
            ("residual_multiplier", json!("0.22")),
            ("embedding_multiplier", json!(1e300)),
        ] {
            let mut config = json!({
                "model_type": "granite", "hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 2,
                "num_attention_heads": 4, "vocab_size": 100,
            });
            config[key] = value;
            let refused = DecoderConfig::parse(config.to_string().as_bytes()).err();
            assert_eq!(refused, Some(format!("{key} must be a positive number")));
        }
    }
}
