//! The catalogue as `/api/tags`, `/api/ps` and `/api/show` describe it.

use pomona_common::{Failure, ModelRecord, ModelTask, NodeId, SamplingDefaults, hex};
use pomona_text::ModelText;
use serde_json::{Map, Value, json};
use sha2::{Digest, Sha256};

use super::request::model;
use super::timestamp;
use crate::access::Caller;
use crate::backend::context_limit::usable_context;
use crate::backend::naming::{DEFAULT_TAG, listed};
use crate::backend::sees;
use crate::backend::{Backend, origin_of};
use crate::request::fields::{boolean, object, text};

/// The catalogue has no architectures, but clients need one to find `ARCHITECTURE.context_length`.
const ARCHITECTURE: &str = "pomona";
/// Loaded models do not expire. Ollama's CLI shows a time beyond 20 years as `Forever`.
const FOREVER_S: u64 = 100 * 365 * 24 * 3600;

/// The models that the caller may ask for, also under their aliases. Capabilities that only a tokenizer tells are left
/// to `/api/show`.
pub(crate) fn tags<B: Backend>(backend: &B, caller: &Caller) -> Value {
    let mut models = listed(backend.models(), &backend.aliases());
    models.retain(|(_, record)| caller.may_ask(&record.name).is_ok());
    let mut entries = Vec::new();
    for (name, record) in &models {
        let mut entry = entry(name, record);
        entry["capabilities"] = capabilities(record.task(), None, sees(backend, record)).into();
        entries.push(entry);
    }
    json!({ "models": entries })
}

/// Those that some node has loaded.
pub(crate) fn loaded<B: Backend>(backend: &B, caller: &Caller) -> Value {
    let origin = origin_of(backend, caller);
    let (mut models, loaded) = (backend.models(), backend.loaded(origin));
    models.retain(|record| loaded.contains(&record.name) && caller.may_ask(&record.name).is_ok());
    let describe = |record: &ModelRecord| {
        let mut entry = entry(record.name.as_str(), record);
        entry["expires_at"] = timestamp(pomona_clocks::wall_s() + FOREVER_S).into();
        entry["size_vram"] = record.weight_bytes.into();
        entry["context_length"] = usable_context(backend, record, origin).into();
        entry
    };
    json!({ "models": models.iter().map(describe).collect::<Value>() })
}

/// The name in a body of `/api/show`.
pub(crate) fn parse_show(body: &[u8]) -> Result<String, Failure> {
    model_or_name(&object(body)?)
}

/// The name in a body of `/api/pull`, and whether the answer is a stream.
pub(crate) fn parse_pull(body: &[u8]) -> Result<(String, bool), Failure> {
    let fields = object(body)?;
    Ok((model_or_name(&fields)?, boolean(&fields, "stream")?.unwrap_or(true)))
}

/// Older clients send `name`.
fn model_or_name(fields: &Map<String, Value>) -> Result<String, Failure> {
    let name = text(fields, "name")?.filter(|name| !name.is_empty());
    model(fields).or_else(|missing| name.ok_or(missing))
}

pub(crate) async fn show<B: Backend>(backend: &B, record: &ModelRecord, origin: Option<NodeId>) -> Value {
    // Editors ask about every model, and give up the whole list if one of them fails.
    let has_files = record.task().is_chat() && !record.digests.is_adopted();
    let text = if has_files { backend.text(record).await.ok() } else { None };
    let vision = sees(backend, record);
    let capabilities = capabilities(record.task(), text.as_deref(), vision);
    // Continue looks for `.Suffix` here before it sends one.
    let template =
        if capabilities.contains(&"insert") { "{{ .Prompt }}{{ .Suffix }}" } else { "{{ .Prompt }}" };
    let mut info = json!({ "general.architecture": ARCHITECTURE, "general.basename": record.name });
    info[format!("{ARCHITECTURE}.context_length")] = usable_context(backend, record, origin).into();
    let parameters = text
        .as_ref()
        .and(backend.settings(record))
        .map_or_default(|own| parameters(&backend.sampling_overrides(&record.name).or(own.sampling)));
    let mut modelfile = vec![format!("FROM {}\n", record.name)];
    modelfile.extend(parameters.iter().map(|line| format!("PARAMETER {line}\n")));
    let mut shown = json!({
        "modelfile": modelfile.concat(),
        "template": template,
        "details": details(record),
        "model_info": info,
        "capabilities": capabilities,
        "modified_at": timestamp(record.created_s),
    });

    // Without the model's files its defaults are unknown, and an empty list would say that it has none.
    if text.is_some() || !has_files {
        shown["parameters"] = parameters.join("\n").into();
    }
    shown
}

/// Sampling defaults as lines of a name in Ollama's options and a value.
fn parameters(defaults: &SamplingDefaults) -> Vec<String> {
    let mut lines = Vec::new();
    for field in SamplingDefaults::FIELDS {
        if let Some(value) = defaults.get(field) {
            lines.push(format!("{} {}", field.replace("repetition", "repeat"), value as f32));
        }
    }
    lines
}

fn capabilities(task: ModelTask, text: Option<&ModelText>, vision: bool) -> Vec<&'static str> {
    let known = [
        ("completion", task.is_chat()),
        ("tools", task.is_chat() && text.is_none_or(ModelText::can_chat)),
        ("vision", vision),
        ("insert", text.is_some_and(ModelText::can_fill)),
        ("thinking", text.is_some_and(ModelText::can_reason)),
        ("embedding", task == ModelTask::Embedding),
    ];
    let offered = known.into_iter().filter(|(_, is_offered)| *is_offered);
    offered.map(|(name, _)| name).collect()
}

fn entry(name: &str, record: &ModelRecord) -> Value {
    let name = if name.contains(':') { name.to_owned() } else { format!("{name}{DEFAULT_TAG}") };
    let digests = &record.digests;
    // Clients expect 64 hexadecimal digits, and the digests here may have a prefix.
    let digest = Sha256::digest(
        [&digests.weights, &digests.tokenizer, &digests.template].map(String::as_str).concat(),
    );
    json!({
        "name": name,
        "model": name,
        "modified_at": timestamp(record.created_s),
        "size": record.disk_bytes(),
        "digest": hex::encode(digest),
        "details": details(record),
    })
}

fn details(record: &ModelRecord) -> Value {
    let parameters = (record.dequantized_bytes / 4) as f64;
    let (size, quantization) = if record.digests.is_adopted() || parameters == 0.0 {
        (String::new(), String::new())
    } else {
        let size = if parameters < 1e9 {
            format!("{:.0}M", parameters / 1e6)
        } else {
            format!("{:.1}B", parameters / 1e9)
        };
        (size, format!("{:.1} bits", record.weight_bytes as f64 * 8.0 / parameters))
    };
    json!({
        "parent_model": "",
        "format": if record.digests.is_adopted() { "" } else { "safetensors" },
        "family": ARCHITECTURE,
        "families": [ARCHITECTURE],
        "parameter_size": size,
        "quantization_level": quantization,
    })
}

#[cfg(test)]
mod tests {
    use pomona_common::ModelDigests;

    use super::*;

    #[test]
    fn entries_have_a_tag_a_full_digest_and_sizes() {
        let mut record = ModelRecord {
            name: "org/m".parse().unwrap(),
            digests: ModelDigests::default(),
            weight_bytes: 5_062_500_000,
            dequantized_bytes: 36_000_000_000,
            kv_bytes_per_token: 1,
            context: 1,
            created_s: 86_400,
        };
        let own = entry("org/m", &record);
        assert_eq!(own["name"], "org/m:latest");
        assert_eq!(own["modified_at"], "1970-01-02T00:00:00Z");
        assert_eq!(own["details"]["parameter_size"], "9.0B");
        assert_eq!(own["details"]["quantization_level"], "4.5 bits");
        record.digests = ModelDigests::adopted("ab");
        let adopted = entry("coder:7b", &record);
        assert_eq!(adopted["name"], "coder:7b");
        assert_eq!(adopted["details"]["parameter_size"], "");
        assert_eq!(adopted["digest"].as_str().map(str::len), Some(64));
        assert_ne!(adopted["digest"], own["digest"]);
    }

    #[test]
    fn parameters_have_ollamas_names() {
        let values = json!({ "temperature": 0.6, "top_k": 20, "repetition_penalty": 1.05 });
        let lines = parameters(&serde_json::from_value(values).unwrap());
        assert_eq!(lines, ["temperature 0.6", "top_k 20", "repeat_penalty 1.05"]);
    }

    #[test]
    fn encoders_offer_no_completion() {
        assert_eq!(capabilities(ModelTask::Chat, None, false), ["completion", "tools"]);
        assert_eq!(capabilities(ModelTask::Embedding, None, false), ["embedding"]);
        assert!(capabilities(ModelTask::Rerank, None, false).is_empty());
    }
}
