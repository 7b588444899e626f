//! `adapter_config.json`: whose format an adapter has, and the scale of each layer.

use std::path::Path;

use regex::Regex;
use serde_json::Value;

use super::{MERGE, WEIGHT_FILES};
use crate::StoreError;
use crate::limited::{SMALL_LIMIT, read_config};

/// Keys of PEFT that change nothing once the tensors are trained, or that are read. Any other key has to be off: each
/// release of PEFT brings variants that compute something else with the same tensors.
const PLAIN_PEFT_KEYS: &str = "alpha_pattern auto_mapping base_model_name_or_path bias ensure_weight_tying eva_config \
    exclude_modules inference_mode init_lora_weights layers_pattern layers_to_transform loftq_config lora_alpha \
    lora_dropout megatron_core modules_to_save peft_type peft_version qalora_group_size r rank_pattern revision \
    runtime_config target_modules task_type use_rslora";
/// The other initialisations, such as PiSSA, change the base's weights too.
const PLAIN_INITIALISATIONS: [&str; 5] = ["gaussian", "eva", "orthogonal", "mica", "nora"];

pub(super) enum AdapterConfig {
    MlxLm { scale: f64 },
    Peft { alpha: f64, alpha_patterns: Vec<(Regex, f64)>, is_rank_stabilised: bool },
}

impl AdapterConfig {
    pub(super) fn read(path: &Path) -> Result<Self, StoreError> {
        if !path.exists() {
            let problem =
                "it is missing, and has the adapter's scale: name the folder that the trainer wrote";
            return Err(StoreError::invalid(path, problem));
        }
        let json: Value = serde_json::from_slice(&read_config(path, SMALL_LIMIT)?)
            .map_err(|error| StoreError::invalid(path, format!("not JSON: {error}")))?;
        let parsed =
            if json.get("peft_type").is_some() { Self::of_peft(&json) } else { Self::of_mlx_lm(&json) };
        parsed.map_err(|problem| StoreError::invalid(path, problem))
    }

    fn of_mlx_lm(json: &Value) -> Result<Self, String> {
        match json["fine_tune_type"].as_str() {
            Some("dora") => return Err(not_applied("DoRA")),
            Some("lora") | None if json["use_dora"] == true => return Err(not_applied("DoRA")),
            Some("lora") | None => {}
            Some(other) => return Err(not_applied(&format!("the fine_tune_type `{other}`"))),
        }
        let scale = json["lora_parameters"]["scale"].as_f64();
        let scale = scale.ok_or("it has neither mlx-lm's `lora_parameters.scale` nor PEFT's `peft_type`")?;
        Ok(Self::MlxLm { scale })
    }

    fn of_peft(json: &Value) -> Result<Self, String> {
        if json["peft_type"] != "LORA" {
            return Err(not_applied(&format!("the peft_type {}", json["peft_type"])));
        }
        if json["task_type"].as_str().is_some_and(|task| task != "CAUSAL_LM") {
            return Err(format!("its task_type is {}, and only CAUSAL_LM is applied", json["task_type"]));
        }
        if json["use_dora"] == true {
            return Err(not_applied("DoRA"));
        }
        let is_plain = |key: &str| PLAIN_PEFT_KEYS.split_whitespace().any(|plain| plain == key);
        let mut keys = json.as_object().into_iter().flatten();
        if let Some((key, _)) = keys.find(|(key, value)| !is_plain(key) && !is_off(value)) {
            return Err(not_applied(&format!("`{key}`")));
        }
        let initialisation = json["init_lora_weights"].as_str();
        if let Some(other) =
            initialisation.filter(|name| !PLAIN_INITIALISATIONS.contains(&&*name.to_lowercase()))
        {
            return Err(format!("init_lora_weights `{other}` has changed the base's weights too: {MERGE}"));
        }

        let mut alpha_patterns = Vec::new();
        for (pattern, alpha) in json["alpha_pattern"].as_object().into_iter().flatten() {
            let regex = Regex::new(&format!(r"^(.*\.)?({pattern})$")).ok();
            let entry = regex.zip(alpha.as_f64());
            alpha_patterns.push(entry.ok_or_else(|| not_applied(&format!("the alpha_pattern `{pattern}`")))?);
        }
        Ok(Self::Peft {
            alpha: json["lora_alpha"].as_f64().ok_or("lora_alpha is missing")?,
            alpha_patterns,
            is_rank_stabilised: json["use_rslora"] == true,
        })
    }

    pub(super) fn weight_file(&self) -> &'static str {
        WEIGHT_FILES[usize::from(self.is_peft())]
    }

    pub(super) fn is_peft(&self) -> bool {
        matches!(self, Self::Peft { .. })
    }

    /// The factor of a layer's low-rank product.
    pub(super) fn scale(&self, layer: &str, rank: usize) -> f64 {
        match self {
            Self::MlxLm { scale } => *scale,
            Self::Peft { alpha, alpha_patterns, is_rank_stabilised } => {
                let own = alpha_patterns.iter().find(|(pattern, _)| pattern.is_match(layer));
                let divisor = if *is_rank_stabilised { (rank as f64).sqrt() } else { rank as f64 };
                own.map_or(*alpha, |(_, alpha)| *alpha) / divisor
            }
        }
    }
}

fn is_off(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
        Value::Bool(true) | Value::Number(_) | Value::String(_) => false,
    }
}

fn not_applied(what: &str) -> String {
    format!("only a plain LoRA is applied, not {what}: {MERGE}")
}
