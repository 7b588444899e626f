//! SmolLM3: Llama, with every fourth layer without rope.

use serde::Deserialize;

use super::Family;
use crate::config::fields::Fields;
use crate::config::{AttentionConfig, DecoderConfig, RopeConfig};
use crate::config_error::ConfigError;
use crate::layers;

const DEFAULT_INTERVAL: usize = 4;

pub(super) const FAMILY: Family = Family {
    model_types: &["smollm3"],
    example: "mlx-community/SmolLM3-3B-4bit",
    resolve,
    keys: &["no_rope_layer_interval", "no_rope_layers"],
    fixed: &[("rope_traditional", "false")],
    ..Family::USUAL
};

#[derive(Deserialize)]
struct Own {
    /// Despite its name, 1 marks a layer with rope.
    no_rope_layers: Option<Vec<u8>>,
    no_rope_layer_interval: Option<usize>,
}

fn resolve(fields: &Fields<'_>) -> Result<DecoderConfig, ConfigError> {
    let (own, raw) = (fields.own::<Own>()?, fields.raw);
    let has_windows = raw.use_sliding_window == Some(true) && raw.sliding_window.is_some();
    if has_windows || layers::of_layers(raw, "sliding_attention", 1)?.contains(&true) {
        return Err(ConfigError::Unsupported("sliding windows are not supported in this family".into()));
    }

    let usual = fields.decoder_with_listed_windows()?;
    if own.no_rope_layers.as_ref().is_some_and(|listed| listed.len() != usual.num_hidden_layers as usize) {
        return Err("no_rope_layers must have one entry for each layer".into());
    }

    let rope = RopeConfig::of_whole_heads(fields.rope(), &usual)?;
    let has_rope = |layer: usize| match &own.no_rope_layers {
        Some(listed) => listed.get(layer) != Some(&0),
        None => !(layer + 1).is_multiple_of(own.no_rope_layer_interval.unwrap_or(DEFAULT_INTERVAL)),
    };
    Ok(DecoderConfig {
        attention: AttentionConfig::with_ropes(&usual, |layer| has_rope(layer).then_some(rope)),
        ..usual
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::config::fields::set_defaults;

    fn ropes(mut json: Value) -> Result<Vec<bool>, String> {
        let usual = json!({
            "model_type": "smollm3", "hidden_size": 64, "intermediate_size": 96, "num_hidden_layers": 4,
            "num_attention_heads": 4, "vocab_size": 96, "rms_norm_eps": 1e-6, "max_position_embeddings": 512,
        });
        set_defaults(&mut json, usual);
        let layers = DecoderConfig::parse(json.to_string().as_bytes())?.attention.layers;
        Ok(layers.iter().map(|layer| layer.rope.is_some()).collect())
    }

    #[test]
    fn the_list_of_layers_with_rope_outranks_the_interval() -> Result<(), String> {
        assert_eq!(ropes(json!({}))?, [true, true, true, false]);
        assert_eq!(ropes(json!({ "no_rope_layer_interval": 2 }))?, [true, false, true, false]);
        let listed = json!({ "no_rope_layer_interval": 2, "no_rope_layers": [0, 1, 1, 1] });
        assert_eq!(ropes(listed)?, [false, true, true, true]);
        Ok(())
    }

    #[test]
    fn a_short_list_and_windows_are_refused() {
        for json in
            [json!({ "no_rope_layers": [1] }), json!({ "use_sliding_window": true, "sliding_window": 64 })]
        {
            assert!(ropes(json.clone()).is_err(), "{json}");
        }
    }
}
