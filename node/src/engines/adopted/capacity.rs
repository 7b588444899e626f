//! Reads the context and slots with which a server runs a model. A model's trained context is not used: servers load
//! it with less.

use std::time::Duration;

use pomona_upstream::Client;
use serde_json::Value;

/// A server that has just answered a prompt answers these queries at once.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Limits that a server reports for a model.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Capacity {
    /// Tokens of prompt and answer in one slot.
    pub context: Option<u32>,
    pub slots: Option<u32>,
    /// Whether the server is Ollama, which drops old messages instead of refusing a long prompt.
    pub is_ollama: bool,
    /// Whether the slots share that context by default, as with llama.cpp, also in LM Studio. When it is full, all running
    /// answers abort (llama.cpp#16736).
    pub is_shared: bool,
}

/// Path below the server's root, and the reader of its document, which returns `None` for another server's.
type Source = (&'static str, fn(&Value, &str) -> Option<Capacity>);

const SOURCES: [Source; 5] = [
    ("/props", of_llama_server),
    ("/api/ps", of_ollama),
    ("/api/v1/models", of_lm_studio),
    ("/api/v0/models", of_older_lm_studio),
    ("/v1/models", of_model_list),
];

/// Queries a server whose model is loaded: Ollama and LM Studio know the context only then.
pub async fn read(client: &Client, model: &str) -> Capacity {
    for (path, read) in SOURCES {
        let path = below_root(client, path);
        if let Ok(Ok(document)) = tokio::time::timeout(QUERY_TIMEOUT, client.get_at(&path)).await
            && let Some(capacity) = read(&document, model)
        {
            return capacity;
        }
    }
    Capacity::default()
}

/// Whether a server is llama-server.
pub async fn is_llama_server(client: &Client) -> bool {
    let path = below_root(client, "/props");
    let props = tokio::time::timeout(QUERY_TIMEOUT, client.get_at(&path)).await;
    matches!(props, Ok(Ok(props)) if props["default_generation_settings"].is_object())
}

/// Whether a server is macMLX.
pub(super) async fn is_macmlx(client: &Client) -> bool {
    let path = below_root(client, "/x/status");
    let status = tokio::time::timeout(QUERY_TIMEOUT, client.get_at(&path)).await;
    matches!(status, Ok(Ok(status)) if status.get("loaded_model").is_some())
}

/// A path beside the server's `/v1`.
pub(super) fn below_root(client: &Client, path: &str) -> String {
    let base = &client.address().base;
    format!("{}{path}", base.trim_suffix("/v1"))
}

fn count(value: &Value) -> Option<u32> {
    u32::try_from(value.as_u64()?).ok().filter(|count| *count > 0)
}

fn find<'a>(list: &'a Value, field: &str, model: &str) -> Option<&'a Value> {
    list.as_array()?.iter().find(|one| one[field] == model)
}

fn with_context(context: &Value, slots: &Value) -> Option<Capacity> {
    Some(Capacity { context: Some(count(context)?), slots: count(slots), ..Capacity::default() })
}

fn with_shared_context(context: &Value, slots: &Value) -> Option<Capacity> {
    Some(Capacity { is_shared: true, ..with_context(context, slots)? })
}

fn of_llama_server(props: &Value, _model: &str) -> Option<Capacity> {
    with_shared_context(&props["default_generation_settings"]["n_ctx"], &props["total_slots"])
}

/// Ollama does not report its slots.
fn of_ollama(running: &Value, model: &str) -> Option<Capacity> {
    Some(Capacity {
        context: count(&find(&running["models"], "name", model)?["context_length"]),
        slots: None,
        is_ollama: true,
        is_shared: false,
    })
}

fn of_lm_studio(listed: &Value, model: &str) -> Option<Capacity> {
    let mut models = listed["models"].as_array()?.iter();
    let (entry, instance) =
        models.find_map(|one| Some((one, find(&one["loaded_instances"], "id", model)?)))?;
    in_lm_studio(&entry["format"], &instance["config"]["context_length"], &instance["config"]["parallel"])
}

fn of_older_lm_studio(listed: &Value, model: &str) -> Option<Capacity> {
    let entry = find(&listed["data"], "id", model)?;
    in_lm_studio(&entry["compatibility_type"], &entry["loaded_context_length"], &Value::Null)
}

/// LM Studio's MLX engine gives each sequence the whole context.
fn in_lm_studio(format: &Value, context: &Value, slots: &Value) -> Option<Capacity> {
    if format == "mlx" { with_context(context, slots) } else { with_shared_context(context, slots) }
}

/// vLLM's field, or llama-server's.
fn of_model_list(listed: &Value, model: &str) -> Option<Capacity> {
    let entry = find(&listed["data"], "id", model)?;
    let mut contexts = [&entry["max_model_len"], &entry["meta"]["n_ctx"]].into_iter();
    contexts.find_map(|context| with_context(context, &Value::Null))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Those of llama-server 9222 and Ollama 0.24.0 are shortened from real answers.
    #[test]
    fn each_server_reports_the_context_that_it_runs_with() {
        let instance = json!({"id": "m", "config": {"context_length": 4096, "parallel": 4}});
        for (path, document, expected) in [
            (
                "/props",
                json!({"default_generation_settings": {"n_ctx": 1024}, "total_slots": 2}),
                (Some(1024), Some(2), false),
            ),
            (
                "/api/ps",
                json!({"models": [{"name": "other", "context_length": 512}, {"name": "m", "context_length": 4096}]}),
                (Some(4096), None, true),
            ),
            ("/api/ps", json!({"models": [{"name": "m"}]}), (None, None, true)),
            (
                "/api/v1/models",
                json!({"models": [{"key": "m", "max_context_length": 262_144, "loaded_instances": [instance]}]}),
                (Some(4096), Some(4), false),
            ),
            (
                "/api/v0/models",
                json!({"data": [{"id": "m", "max_context_length": 131_072, "loaded_context_length": 8192}]}),
                (Some(8192), None, false),
            ),
            (
                "/v1/models",
                json!({"data": [{"id": "m", "max_model_len": 40_960}]}),
                (Some(40_960), None, false),
            ),
            (
                "/v1/models",
                json!({"data": [{"id": "m", "meta": {"n_ctx": 1024, "n_ctx_train": 8192}}]}),
                (Some(1024), None, false),
            ),
        ] {
            let (_, read) = SOURCES.into_iter().find(|(of, _)| *of == path).unwrap();
            let read = read(&document, "m").unwrap();
            assert_eq!((read.context, read.slots, read.is_ollama), expected, "{path}");
            assert_eq!(read.is_shared, !["/api/ps", "/v1/models"].contains(&path), "{path}");
        }
    }

    #[test]
    fn only_lm_studios_mlx_models_share_no_context() {
        let instance = json!({"id": "m", "config": {"context_length": 4096, "parallel": 4}});
        for (format, is_shared) in [("mlx", false), ("gguf", true)] {
            let listed = json!({"models": [{"format": format, "loaded_instances": [instance]}]});
            assert_eq!(of_lm_studio(&listed, "m").unwrap().is_shared, is_shared);
            let older =
                json!({"data": [{"id": "m", "compatibility_type": format, "loaded_context_length": 8192}]});
            assert_eq!(of_older_lm_studio(&older, "m").unwrap().is_shared, is_shared);
        }
    }

    #[test]
    fn trained_context_and_unknown_json_give_no_capacity() {
        for document in [
            json!({"error": "Unexpected endpoint or method"}),
            json!({"default_generation_settings": {"n_ctx": 0}, "total_slots": 1}),
            json!({"models": [{"key": "m", "max_context_length": 131_072, "loaded_instances": []}]}),
            json!({"data": [{"id": "m", "max_context_length": 131_072, "meta": {"n_ctx_train": 8192}}]}),
            json!({"data": [{"id": "other", "max_model_len": 512}, {"id": "m", "max_model_len": -1}]}),
            json!([]),
        ] {
            for (path, read) in SOURCES {
                assert_eq!(read(&document, "m"), None, "{path}: {document}");
            }
        }
    }
}
