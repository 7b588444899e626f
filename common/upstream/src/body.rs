//! Builds request bodies of the OpenAI API.

use pomona_common::unit::exact;
use pomona_common::{TextPrompt, TextRequest};
use serde_json::{Map, Value, json};

const CHATS: &str = "/chat/completions";
const COMPLETIONS: &str = "/completions";
const EMBEDDINGS: &str = "/embeddings";
const RERANK: &str = "/rerank";
/// llama-server's own route, beside its `/v1`.
pub(crate) const INFILL: &str = "/infill";
/// The fields of its last event that are read. By default that also repeats the whole prompt.
const INFILL_FIELDS: [&str; 6] =
    ["content", "stop", "stop_type", "tokens_evaluated", "tokens_predicted", "timings"];
/// Name in clients' requests; some servers have another.
const MAX_TOKENS: &str = "max_tokens";

/// Whether a path is answered by a document, not by events.
pub(crate) fn is_document(path: &str) -> bool {
    matches!(path, EMBEDDINGS | RERANK)
}

/// The path below the server's base, and the body.
pub(crate) fn body(ask: &TextRequest, model: &str, max_tokens_field: &str) -> (&'static str, Value) {
    let client_body = ask.body.as_deref().map(serde_json::from_str::<Map<String, Value>>);
    let mut client_body = client_body.and_then(Result::ok);
    for (field, path) in [("input", EMBEDDINGS), ("documents", RERANK)] {
        if let Some(mut client_body) = client_body.take_if(|body| body.contains_key(field)) {
            client_body.insert("model".to_owned(), model.into());
            return (path, client_body.into());
        }
    }
    let mut body = json!({
        "model": model,
        "stream": true,
        "stream_options": { "include_usage": true },
    });
    if !ask.digests.is_adopted() {
        // Clouds are paid for each token.
        body[max_tokens_field] = ask.max_tokens.into();
    }
    if let Some(client_body) = client_body {
        let (path, max_tokens_field) = match client_body.contains_key("messages") {
            true => (CHATS, max_tokens_field),
            false if client_body.contains_key("input_prefix") => (INFILL, "n_predict"),
            false => (COMPLETIONS, max_tokens_field),
        };
        for (name, value) in client_body {
            let name = if name == MAX_TOKENS { max_tokens_field } else { &name };
            body[name] = value;
        }
        if path == INFILL {
            body["response_fields"] = INFILL_FIELDS.as_slice().into();
        }
        return (path, body);
    }
    body[max_tokens_field] = ask.max_tokens.into();
    let path = match &ask.prompt {
        TextPrompt::Chat(messages) => {
            let messages = messages.iter();
            let messages = messages.map(|(role, content)| json!({ "role": role, "content": content }));
            body["messages"] = messages.collect();
            CHATS
        }
        TextPrompt::Text(prompt) => {
            body["prompt"] = prompt.as_str().into();
            COMPLETIONS
        }
    };
    // Said also where it is OpenAI's default: other servers have others.
    for (name, value) in [("temperature", ask.temperature), ("top_p", ask.top_p)] {
        body[name] = exact(value).into();
    }
    for (name, value) in
        [("presence_penalty", ask.presence_penalty), ("frequency_penalty", ask.frequency_penalty)]
    {
        // Zero is the default everywhere, and some servers lack penalties.
        if value != 0.0 {
            body[name] = exact(value).into();
        }
    }
    if !ask.stops.is_empty() {
        body["stop"] = ask.stops.as_slice().into();
    }
    if let Some(seed) = ask.seed {
        // Signed, as the client wrote it.
        body["seed"] = (seed as i64).into();
    }
    (path, body)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_fields_are_forwarded_with_explicit_defaults() -> Result<(), Box<dyn std::error::Error>> {
        let mut ask =
            TextRequest::new("org/a".parse()?, TextPrompt::Chat(vec![("user".into(), "Hello".into())]), 9);
        let usual = json!({
            "model": "m", "stream": true, "stream_options": { "include_usage": true }, "max_tokens": 9,
            "messages": [{ "role": "user", "content": "Hello" }], "temperature": 1.0, "top_p": 1.0,
        });
        assert_eq!(body(&ask, "m", "max_tokens"), ("/chat/completions", usual));
        ask.prompt = TextPrompt::Text("Once".into());
        ask.temperature = 0.7;
        ask.stops = vec!["END".into()];
        ask.seed = Some(-3i64 as u64);
        let all = json!({
            "model": "m", "stream": true, "stream_options": { "include_usage": true },
            "max_completion_tokens": 9, "prompt": "Once", "temperature": 0.7, "top_p": 1.0, "stop": ["END"], "seed": -3,
        });
        assert_eq!(body(&ask, "m", "max_completion_tokens"), ("/completions", all));
        ask.body = Some("{\"messages\":[],\"tools\":[],\"max_tokens\":5}".into());
        let client_body = json!({
            "model": "m", "stream": true, "stream_options": { "include_usage": true }, "messages": [], "tools": [],
            "max_completion_tokens": 5,
        });
        assert_eq!(body(&ask, "m", "max_completion_tokens"), ("/chat/completions", client_body));
        ask.body = Some("{\"input\":[\"a\"]}".into());
        assert_eq!(body(&ask, "m", "max_tokens"), (EMBEDDINGS, json!({ "input": ["a"], "model": "m" })));
        ask.body = Some("{\"query\":\"q\",\"documents\":[\"a\"]}".into());
        let ranked = json!({ "query": "q", "documents": ["a"], "model": "m" });
        assert_eq!(body(&ask, "m", "max_tokens"), (RERANK, ranked));
        ask.body = Some("{\"input_prefix\":\"a\",\"max_tokens\":5}".into());
        let (path, infill) = body(&ask, "m", "max_tokens");
        assert_eq!((path, &infill["n_predict"]), (INFILL, &json!(5)));
        Ok(())
    }
}
