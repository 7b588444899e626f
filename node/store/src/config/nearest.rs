//! The model to suggest in place of one that is refused.

use std::cmp::Reverse;

use serde_json::Value;

use super::families::{FAMILIES, Family};
use crate::config_error::ConfigError;

/// Keys that tell a kind of model, each with the family that stands for that kind. The first match counts.
const KINDS: [(&[&str], &str); 3] = [
    (&["ssm_state_size", "mamba_d_state", "state_size"], "nemotron_h"),
    (&["kv_lora_rank"], "glm4_moe_lite"),
    (EXPERT_KEYS, "qwen3_5_moe"),
];
const EXPERT_KEYS: &[&str] = &["num_experts", "num_local_experts", "n_routed_experts", "moe_num_experts"];
/// For a model that resembles no family.
const GENERAL: &str = "qwen3_5";

/// Adds the nearest model that works to the refusal of a `config.json`. A damaged file needs no other model.
pub(crate) fn with_nearest_model(config: &Value, problem: &ConfigError) -> String {
    match nearest(config).filter(|_| matches!(problem, ConfigError::Unsupported(_))) {
        Some(family) => format!("{problem}; the nearest model that works is {}", family.example),
        None => problem.to_string(),
    }
}

/// A family of the same name if there is one, or else one of the same kind.
fn nearest(config: &Value) -> Option<&'static Family> {
    let sections = [config, &config["text_config"]];
    let has = |keys: &[&str]| {
        let mut values = keys.iter().flat_map(|key| sections.map(|section| &section[*key]));
        values.any(|value| value.as_u64().is_some_and(|number| number > 1))
    };
    let mut types = sections.iter().filter_map(|section| section["model_type"].as_str());
    let relative = types.find_map(|named| relative_of(named, has(EXPERT_KEYS) || named.contains("moe")));
    relative.or_else(|| {
        let kind = KINDS.iter().find(|(keys, _)| has(keys));
        Family::named(&kind.map_or(GENERAL, |(_, model_type)| *model_type).into()).ok()
    })
}

/// Among the families whose name it contains, as `qwen4_exp` does `qwen`: the closest, and of equals the newest.
fn relative_of(named: &str, has_experts: bool) -> Option<&'static Family> {
    let is_related = |family: &&Family| {
        let mut words = family.model_type().split(|letter: char| !letter.is_ascii_alphabetic());
        words.next().is_some_and(|name| named.contains(name))
    };
    FAMILIES.iter().filter(is_related).min_by_key(|family| {
        let model_type = family.model_type();
        let common = named.bytes().zip(model_type.bytes()).take_while(|(a, b)| a == b);
        (
            !family.model_types.contains(&named),
            model_type.contains("moe") != has_experts,
            Reverse(common.count()),
        )
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_nearest_family_has_the_same_name_or_else_the_same_kind() {
        let experts = json!({ "num_experts": 512 });
        for (model_type, text_config, expected) in [
            ("qwen4", json!({}), "qwen3_5_text"),
            ("qwen4_exp", experts.clone(), "qwen4_moe_text"),
            ("qwen2_vl", json!({}), "qwen2"),
            ("qwen3_next", experts.clone(), "qwen3_next"),
            ("gemma2", json!({}), "gemma4_text"),
            ("gemma3n", json!({}), "gemma3_text"),
            ("granitemoe", json!({ "num_local_experts": 32 }), "granite"),
            ("glm_moe_dsa", json!({}), "glm4_moe_lite"),
            ("llava", json!({ "model_type": "llama4_text" }), "llama"),
            ("deepseek_v3", json!({ "kv_lora_rank": 512, "n_routed_experts": 256 }), "glm4_moe_lite"),
            ("falcon_h1", json!({ "mamba_d_state": 128 }), "nemotron_h"),
            ("olmoe", experts, "qwen3_5_moe_text"),
            ("phi3", json!({ "num_experts": 0 }), "qwen3_5_text"),
            ("", Value::Null, "qwen3_5_text"),
        ] {
            let config = json!({ "model_type": model_type, "text_config": text_config });
            assert_eq!(nearest(&config).map(Family::model_type), Some(expected), "{model_type}");
        }
    }

    #[test]
    fn an_unknown_architecture_gets_a_suggestion_and_a_damaged_file_none() {
        let refusal = |json: &str| crate::preflight::of_config(json.as_bytes()).unwrap_err();
        let unknown = refusal(r#"{"model_type":"gemma2"}"#);
        assert!(unknown.starts_with("model_type `gemma2` is not supported"), "{unknown}");
        assert!(unknown.ends_with("works is mlx-community/gemma-4-e4b-it-4bit"), "{unknown}");
        assert_eq!(refusal(r#"{"model_type":"llama"}"#), "missing field `hidden_size`");
    }

    #[test]
    fn the_kind_of_a_refusal_decides_on_a_suggestion_and_not_its_words() {
        let config = json!({ "model_type": "gemma2" });
        let reworded = ConfigError::Unsupported("no block computes this".to_owned());
        assert_eq!(
            with_nearest_model(&config, &reworded),
            "no block computes this; the nearest model that works is mlx-community/gemma-4-e4b-it-4bit"
        );

        let damaged = ConfigError::Invalid("a value is not supported".to_owned());
        assert_eq!(with_nearest_model(&config, &damaged), "a value is not supported");
    }

    #[test]
    fn every_family_has_an_example_and_types_of_its_own() {
        for family in FAMILIES {
            assert!(family.example.contains('/'), "{}", family.model_type());
            for model_type in family.model_types {
                let found = Family::named(&json!(model_type)).map(Family::model_type);
                assert_eq!(found, Ok(family.model_type()), "{model_type}");
            }
        }
    }
}
