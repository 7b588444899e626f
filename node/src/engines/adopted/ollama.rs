//! Ollama's names, address and truncation.

use std::net::IpAddr;

use pomona_common::{TextPrompt, TextRequest};
use pomona_upstream::{Client, UpstreamError};
use serde_json::{Value, json};

use super::capacity::below_root;

const DEFAULT_TAG: &str = ":latest";
const DEFAULT_PORT: u16 = 11434;

/// Finds a model in a server's list, where Ollama's have a tag.
pub fn find<'a>(listed: &'a [String], wanted: &str) -> Option<&'a String> {
    let exact = listed.iter().find(|one| *one == wanted);
    exact.or_else(|| listed.iter().find(|one| one.strip_suffix(DEFAULT_TAG) == Some(wanted)))
}

/// Derives the cluster's name, which has no tag or registry: `smollm2:135m` becomes `smollm2-135m`.
pub fn cluster_name(there: &str) -> String {
    if !there.contains(':') {
        return there.to_owned();
    }
    let name = there.trim_suffix(DEFAULT_TAG);
    let parts: Vec<&str> = name.split('/').collect();
    parts[parts.len().saturating_sub(2)..].join("/").replace(':', "-")
}

/// The port of `OLLAMA_HOST`, if that names this machine.
pub fn local_port(host: &str) -> Option<u16> {
    let host = host.trim();
    let authority = host.trim_prefix("http://").split('/').next()?;
    let (name, port) = match authority.rsplit_once(':') {
        Some((name, port)) if !authority.ends_with(']') => (name, port.parse().ok()?),
        _ => (authority, DEFAULT_PORT),
    };
    let is_local = match name.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(ip) => ip.is_loopback() || ip.is_unspecified(),
        Err(_) => name.is_empty() || name == "localhost",
    };
    is_local.then_some(port)
}

/// Fails if a prompt exceeds the context. Ollama's `/v1` would drop messages silently, and only its own API can refuse
/// instead. So a prompt that may be too long goes there first, for one token; Ollama caches that prefill.
pub(super) async fn check_fit(
    client: &Client,
    ask: &TextRequest,
    model: &str,
    context: u32,
) -> Result<(), UpstreamError> {
    if ask.most_prompt_tokens() < u64::from(context) {
        return Ok(());
    }
    let Some((path, body)) = trial(ask, model) else {
        return Ok(());
    };
    match client.post_at(&below_root(client, path), &body, ask.prompt_tokens).await {
        Err(error) if error.is_context_exceeded() || matches!(error, UpstreamError::Silent(_)) => Err(error),
        // The request itself meets any other fault.
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Path and body of the prompt in Ollama's own API; `None` for embeddings. Images are left out.
fn trial(ask: &TextRequest, model: &str) -> Option<(&'static str, Value)> {
    let sent = ask.body.as_deref().and_then(|body| serde_json::from_str(body).ok());
    let sent: Value = sent.unwrap_or_else(|| match &ask.prompt {
        TextPrompt::Chat(messages) => {
            let messages = messages.iter().map(|(role, content)| json!({"role": role, "content": content}));
            json!({"messages": messages.collect::<Value>()})
        }
        TextPrompt::Text(prompt) => json!({"prompt": prompt}),
    });
    let mut body = json!({"model": model, "stream": false, "truncate": false, "options": {"num_predict": 1}});
    let Some(messages) = sent["messages"].as_array() else {
        body["prompt"] = sent["prompt"].as_str()?.into();
        body["suffix"] = sent["suffix"].clone();
        return Some(("/api/generate", body));
    };
    body["messages"] = messages.iter().map(native_message).collect();
    body["tools"] = sent["tools"].clone();
    Some(("/api/chat", body))
}

/// Ollama's own API has text as one string, and arguments as an object.
fn native_message(message: &Value) -> Value {
    let content: String = match &message["content"] {
        Value::Array(parts) => parts.iter().filter_map(|part| part["text"].as_str()).collect(),
        text => text.as_str().unwrap_or_default().to_owned(),
    };
    let calls = message["tool_calls"].as_array().into_iter().flatten().map(|call| {
        let text = call["function"]["arguments"].as_str().unwrap_or_default();
        let arguments = serde_json::from_str(text).ok().filter(Value::is_object);
        let arguments = arguments.unwrap_or_else(|| json!({"arguments": text}));
        json!({"id": call["id"], "function": {"name": call["function"]["name"], "arguments": arguments}})
    });
    json!({
        "role": message["role"], "content": content, "thinking": message["reasoning"],
        "tool_calls": calls.collect::<Value>(), "tool_call_id": message["tool_call_id"],
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ollama_tags_map_to_cluster_model_names() {
        let listed = ["coder:7b".to_owned(), "coder:latest".to_owned()];
        assert_eq!(find(&listed, "coder"), Some(&listed[1]));
        assert_eq!(find(&listed, "coder:7b"), Some(&listed[0]));
        assert_eq!(find(&listed[..1], "coder"), None);
        for (there, name) in [
            ("smollm2:135m", "smollm2-135m"),
            ("coder:latest", "coder"),
            ("hf.co/org/Model-GGUF:Q4_K_M", "org/Model-GGUF-Q4_K_M"),
            ("mlx-community/Qwen3-4B-4bit", "mlx-community/Qwen3-4B-4bit"),
        ] {
            assert_eq!(cluster_name(there), name);
        }
    }

    #[test]
    fn ollama_host_is_honoured_only_if_local() {
        for (host, port) in [
            ("127.0.0.1:4242", Some(4242)),
            ("http://localhost:4242/", Some(4242)),
            (":4242", Some(4242)),
            ("0.0.0.0", Some(11434)),
            ("[::1]", Some(11434)),
            ("[::]:4242", Some(4242)),
            ("192.0.2.7:4242", None),
            ("https://ollama.test", None),
        ] {
            assert_eq!(local_port(host), port, "{host}");
        }
    }

    #[test]
    fn trial_request_keeps_prompt_text_calls_and_tools() {
        let mut ask = TextRequest::new("m".parse().unwrap(), TextPrompt::Text("Once".into()), 9);
        let (path, body) = trial(&ask, "m:latest").unwrap();
        assert_eq!(
            (path, &body["prompt"], &body["truncate"]),
            ("/api/generate", &json!("Once"), &json!(false))
        );
        let call = json!({"id": "1", "function": {"name": "read", "arguments": "{\"path\":\"a\"}"}});
        let messages = json!([
            {"role": "user", "content": [{"type": "text", "text": "Read a"}, {"type": "image_url"}]},
            {"role": "assistant", "content": null, "tool_calls": [call]},
        ]);
        ask.body = Some(json!({"messages": messages, "tools": [{"type": "function"}]}).to_string().into());
        let (path, body) = trial(&ask, "m:latest").unwrap();
        assert_eq!((path, &body["tools"][0]["type"]), ("/api/chat", &json!("function")));
        assert_eq!(body["messages"][0]["content"], "Read a");
        assert_eq!(body["messages"][1]["tool_calls"][0]["function"]["arguments"]["path"], "a");
        ask.body = Some("{\"input\":[\"a\"]}".into());
        assert_eq!(trial(&ask, "m:latest"), None);
    }
}
