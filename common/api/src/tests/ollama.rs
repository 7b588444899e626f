//! Ollama's API through the router, against a reciting model.

use std::path::Path;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use pomona_common::policy::key::{KeyRecord, KeyTerms};
use pomona_common::{Failure, GenerationEvent, KeyId, Request, limits};
use pomona_keys::KeySecret;
use pomona_text::Fill;
use serde_json::{Value, json};
use tower_service::Service;

use super::reciter::{PAUSE, Reciter, text_of};
use super::{Script, scripted};
use crate::Backend;
use crate::protocols::ollama::{parse_chat, parse_generate};
use crate::request::completion::Prompt;

struct Reply {
    status: u16,
    content_type: String,
    text: String,
}

impl Reply {
    /// Parses every line, as Ollama's clients do.
    fn lines(&self) -> Vec<Value> {
        let parse = |line| serde_json::from_str(line).unwrap_or_else(|_| panic!("no JSON: {}", self.text));
        self.text.lines().map(parse).collect()
    }

    fn last(&self) -> Value {
        self.lines().pop().unwrap()
    }

    fn joined(&self, pointer: &str) -> String {
        let lines = self.lines();
        lines.iter().filter_map(|line| line.pointer(pointer)?.as_str()).collect()
    }

    fn assert_error(&self, status: u16, part: &str) {
        let has_part = self.last()["error"].as_str().is_some_and(|error| error.contains(part));
        assert!(self.status == status && has_part, "{part}: {} {}", self.status, self.text);
    }
}

/// Sends a request such as `GET /api/tags`, without a content type.
async fn send<B: Backend>(backend: &Arc<B>, line: &str, headers: &[(&str, &str)], body: &str) -> Reply {
    let (method, path) = line.split_once(' ').unwrap();
    let mut request = axum::http::Request::builder().method(method).uri(path);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let request = request.body(Body::from(body.to_owned())).unwrap();
    let mut router = crate::router(backend.clone(), Path::new("unused"), Router::new());
    let (head, body) = router.call(request).await.unwrap().into_parts();
    let bytes = axum::body::to_bytes(body, usize::MAX).await.unwrap();
    Reply {
        status: head.status.as_u16(),
        content_type: head.headers["content-type"].to_str().unwrap().to_owned(),
        text: String::from_utf8_lossy(&bytes).into_owned(),
    }
}

async fn post<B: Backend>(backend: &Arc<B>, route: &str, mut fields: Value) -> Reply {
    if fields.get("model").is_none() {
        fields["model"] = "m:latest".into();
    }
    send(backend, &format!("POST /api/{route}"), &[], &fields.to_string()).await
}

fn greeting(mut fields: Value) -> Value {
    fields["messages"] = json!([{ "role": "user", "content": "Hi" }]);
    fields
}

fn last_request(model: &Reciter) -> Request {
    model.requests.lock().unwrap().last().unwrap().clone()
}

#[tokio::test(start_paused = true)]
async fn chats_stream_json_lines_by_default_also_while_silent() {
    let model = Reciter::new(&format!("<think>Count.</think>Twe{PAUSE}lve."));
    let streamed = post(&model, "chat", greeting(json!({}))).await;
    assert_eq!(streamed.content_type, "application/x-ndjson");
    let lines = streamed.lines();
    let (_, before) = lines.split_last().unwrap();
    assert!(before.iter().all(|line| line["done"] == false));
    let empty = json!({ "role": "assistant", "content": "" });
    assert_eq!(before.iter().filter(|line| line["message"] == empty).count(), 1);

    let whole = post(&model, "chat", greeting(json!({ "stream": false }))).await;
    assert_eq!(whole.lines().len(), 1);
    for reply in [streamed, whole] {
        assert_eq!(reply.joined("/message/thinking"), "Count.");
        assert_eq!(reply.joined("/message/content"), "Twelve.");
        let last = reply.last();
        assert!(last["done"] == true && last["done_reason"] == "stop" && last["model"] == "m:latest");
        assert_eq!(last["prompt_eval_count"], "(user)Hi(assistant)".len());
        assert_eq!(last["eval_count"], "<think>Count.</think>Twelve.".len());
    }
}

#[tokio::test]
async fn calls_arrive_whole_with_objects_as_arguments() {
    let long = "ripe ".repeat(100);
    let call = |text: &str| {
        let call = json!({ "name": "write", "arguments": { "text": text } });
        format!("<tool_call>\n{call}\n</tool_call>")
    };
    let model = Reciter::new(&[call("short"), call(&long)].concat());
    let tools =
        json!([{ "function": { "name": "write", "parameters": { "type": "", "properties": null } } }]);
    for stream in [true, false] {
        let reply = post(&model, "chat", greeting(json!({ "tools": tools, "stream": stream }))).await;
        let lines = reply.lines();
        let calls = lines.iter().filter_map(|line| line["message"]["tool_calls"].as_array());
        let calls: Value = calls.flatten().map(|call| call["function"].clone()).collect();
        let expected = json!([
            { "index": 0, "name": "write", "arguments": { "text": "short" } },
            { "index": 1, "name": "write", "arguments": { "text": long } },
        ]);
        assert_eq!(calls, expected, "{}", reply.text);
        assert_eq!(reply.last()["done_reason"], "stop");
    }
}

#[test]
fn results_without_ids_find_their_calls_by_name_and_order() {
    let call = |name: &str| json!({ "function": { "name": name, "arguments": {} } });
    let body = json!({ "model": "m", "messages": [
        { "role": "User", "content": "Look.", "images": ["/9j/AA=="] },
        { "role": "assistant", "thinking": "Three.", "tool_calls": [call("read"), call("list"), call("read")] },
        { "role": "tool", "tool_name": "list", "content": "second" },
        { "role": "tool", "tool_name": "read", "content": "first" },
        { "role": "tool", "content": "third" },
    ] });
    let (request, _) = parse_chat(body.to_string().as_bytes()).unwrap();
    let [Prompt::Chat(messages)] = request.prompts.as_slice() else {
        panic!("no chat");
    };
    assert_eq!(messages[0].images[0].url, "data:image/jpeg;base64,/9j/AA==");
    assert_eq!(messages[1].reasoning_content, "Three.");
    let results = messages[2..].iter().map(|result| result.content.as_str());
    assert!(results.eq(["first", "second", "third"]));
    assert_ne!(messages[2].tool_call_id, messages[4].tool_call_id);
}

#[tokio::test]
async fn generate_applies_the_template_unless_the_prompt_is_raw() {
    let model = Reciter::new("Twelve.");
    let of_go = json!({ "prompt": "Hi", "system": "Be", "suffix": "", "template": "", "options": null });
    for (fields, prompt) in [
        (of_go, "(system)Be(user)Hi(assistant)"),
        (json!({ "prompt": "Hi", "raw": true }), "Hi"),
        (json!({ "prompt": "Hi", "template": "{{ .Prompt }}" }), "Hi"),
    ] {
        assert_eq!(post(&model, "generate", fields).await.joined("/response"), "Twelve.");
        assert_eq!(model.last_prompt(), prompt);
    }
    assert_eq!(last_request(&model).max_tokens, limits::SHORT_MAX_TOKENS);
    let (request, _) = parse_generate(br#"{"model":"m","prompt":"","suffix":"b","system":"Be"}"#).unwrap();
    assert_eq!(request.prompts, [Prompt::Fill(Fill::new(String::new(), "b".into()))]);
}

fn context_text(reply: &Reply) -> String {
    let ids: Vec<u32> = serde_json::from_value(reply.last()["context"].take()).unwrap();
    text_of(&ids)
}

#[tokio::test]
async fn generate_continues_from_the_context_that_it_returns() {
    let answer = "<think>Hm.</think>Twelve.";
    let model = Reciter::new(answer);
    for stream in [true, false] {
        let mut context = Value::Null;
        let mut expected = String::new();
        for prompt in ["Hi", "And?", "Why?"] {
            let fields = json!({ "prompt": prompt, "context": context, "stream": stream });
            let reply = post(&model, "generate", fields).await;
            expected.extend(["(user)", prompt, "(assistant)"]);
            assert_eq!(model.last_prompt(), expected);
            expected.push_str(answer);
            assert_eq!(context_text(&reply), expected);
            assert_eq!(reply.joined("/response"), "Twelve.");
            context = reply.last()["context"].take();
        }
    }
    let stopped = json!({ "prompt": "Hi", "options": { "stop": ["lve"] } });
    assert!(context_text(&post(&model, "generate", stopped).await).ends_with("</think>Twe"));
    let raw = post(&model, "generate", json!({ "prompt": "Hi", "raw": true })).await;
    let chat = post(&model, "chat", greeting(json!({}))).await;
    assert!(raw.last()["context"].is_null() && chat.last()["context"].is_null());
    let full = json!({ "prompt": "Hi", "context": vec![97; 2048] });
    post(&model, "generate", full).await.assert_error(400, "maximum context length");
}

#[tokio::test]
async fn a_pull_of_a_served_model_succeeds() {
    let model = Reciter::new("");
    for (body, content_type) in [
        (r#"{"model":"m:latest"}"#, "application/x-ndjson"),
        (r#"{"model":"","name":"m","stream":false}"#, "application/json"),
    ] {
        let reply = send(&model, "POST /api/pull", &[], body).await;
        assert_eq!((reply.status, reply.content_type.as_str()), (200, content_type));
        assert_eq!(reply.lines(), [json!({ "status": "success" })]);
    }
}

#[tokio::test]
async fn options_and_format_reach_the_engine() {
    let model = Reciter::new("Twelve. Yes.");
    let options = json!({
        "temperature": 0.5, "top_k": 7, "repeat_penalty": 1.5, "repeat_last_n": 64, "seed": 3, "num_predict": 4,
        "num_ctx": 8, "num_gpu": 0, "mirostat": 0, "mirostat_tau": 5, "typical_p": 1,
    });
    let fields = json!({ "options": options, "keep_alive": "5m", "format": "json" });
    let reply = post(&model, "chat", greeting(fields)).await;
    assert_eq!(reply.last()["done_reason"], "length", "{}", reply.text);
    let Request { sampling, max_tokens, grammar, .. } = last_request(&model);
    assert_eq!((sampling.temperature, sampling.top_k, sampling.seed), (0.5, 7, 3));
    assert_eq!((sampling.repetition_penalty, max_tokens), (1.5, 4));
    assert!(grammar.is_some());

    let options = json!({ "stop": ["."], "num_predict": -1, "repeat_penalty": 1.5, "repeat_last_n": 0 });
    let reply = post(&model, "chat", greeting(json!({ "options": options }))).await;
    assert_eq!(reply.joined("/message/content"), "Twelve");
    assert_eq!(last_request(&model).sampling.repetition_penalty, 1.0);
}

#[test]
fn think_is_a_switch_or_a_level() {
    let with = |think: Value| {
        let body = greeting(json!({ "model": "m", "think": think })).to_string();
        parse_chat(body.as_bytes()).unwrap().0
    };
    assert_eq!(with(json!(true)).variables["enable_thinking"], true);
    assert_eq!(with(json!(false)).effort.as_deref(), Some("none"));
    assert_eq!(with(json!("low")).effort.as_deref(), Some("low"));
}

#[tokio::test]
async fn only_a_load_request_without_input_runs_the_model() {
    let model = Reciter::new("Twelve.");
    for (route, pointer) in [("chat", "/message/content"), ("generate", "/response")] {
        for (keep_alive, reason) in [(json!("10m"), "load"), (json!(0), "unload"), (json!("0s"), "unload")] {
            let reply = post(&model, route, json!({ "keep_alive": keep_alive })).await;
            assert_eq!(reply.last()["done_reason"], reason, "{}", reply.text);
            assert_eq!(reply.last().pointer(pointer), Some(&json!("")));
        }
    }
    let reply = post(&model, "embed", json!({ "input": [] })).await;
    assert_eq!(reply.last()["embeddings"], json!([]));
    assert_eq!(model.requests.lock().unwrap().len(), 2);
    assert_eq!(last_request(&model).max_tokens, 1);
}

#[tokio::test]
async fn the_catalogue_has_what_the_cli_and_editors_read() {
    let model = Reciter::new("");
    assert_eq!(send(&model, "HEAD /", &[], "").await.status, 200);
    assert_eq!(send(&model, "GET /api/version", &[], "").await.last()["version"], "0.24.0");
    let tags = send(&model, "GET /api/tags", &[], "").await.last();
    assert_eq!(tags["models"][0]["model"], "m:latest");
    assert_eq!(send(&model, "GET /api/ps", &[], "").await.last()["models"], json!([]));
    let shown = post(&model, "show", json!({ "model": "", "name": "m:latest" })).await.last();
    assert_eq!(shown["capabilities"], json!(["completion", "tools", "thinking"]));
    let info = &shown["model_info"];
    let architecture = info["general.architecture"].as_str().unwrap();
    assert_eq!(info[format!("{architecture}.context_length")], 2048);
}

#[tokio::test]
async fn fields_that_cannot_be_honoured_are_refused_by_name() {
    let model = Reciter::new("");
    for (name, value, part) in [
        ("options", json!({ "mirostat": 2 }), "`mirostat`"),
        ("options", json!({ "typical_p": 0.5 }), "`typical_p`"),
        ("options", json!({ "repeat_penalty": 1.2, "repeat_last_n": 8 }), "`repeat_last_n`"),
        ("options", json!({ "num_predict": "many" }), "`num_predict`"),
        ("options", json!([]), "`options`"),
        ("context", json!([1, 128]), "another model's"),
        ("context", json!([1, -1]), "`context`"),
        ("context", json!([1.5]), "`context`"),
        ("context", json!([1, 1 << 24]), "`context`"),
        ("context", json!("1"), "`context`"),
        ("template", json!("Q: {{ .Prompt }}"), "`template`"),
        ("format", json!("xml"), "`format`"),
        ("think", json!(1), "`think`"),
        ("images", json!([5]), "`images`"),
        ("images", json!(["iVBORw=="]), "reads text only"),
        ("suffix", json!("b"), "cannot fill in the middle"),
        ("model", json!(""), "`model` is missing"),
    ] {
        let reply = post(&model, "generate", json!({ "prompt": "Hi", name: value })).await;
        reply.assert_error(400, part);
    }
    let raw = json!({ "prompt": "Hi", "raw": true, "system": "Be" });
    post(&model, "generate", raw).await.assert_error(400, "`system`");
    let raw = json!({ "prompt": "Hi", "raw": true, "context": [1] });
    post(&model, "generate", raw).await.assert_error(400, "`context`");
    assert!(model.requests.lock().unwrap().is_empty());
}

#[tokio::test]
async fn every_error_below_api_has_ollamas_shape() {
    let model = Reciter::new("");
    let unknown = r#"{"model":"no such"}"#;
    for (line, body, status, part) in [
        ("POST /api/chat", "{", 400, "not valid JSON"),
        ("POST /api/embed", "{", 400, "not valid JSON"),
        ("POST /api/show", unknown, 404, "does not exist"),
        ("POST /api/chat", unknown, 404, "does not exist"),
        ("POST /api/embeddings", unknown, 404, "does not exist"),
        ("GET /api/chat", "", 405, "method not allowed"),
        ("GET /api/status", "", 404, "no such path"),
        ("POST /api/pull", unknown, 400, "pomona model pull"),
        ("POST /api/push", unknown, 400, "--node"),
        ("POST /api/create", unknown, 400, "--name"),
        ("POST /api/blobs/sha256:0", "GGUF", 400, "--name"),
        ("POST /api/copy", unknown, 400, "pomona model alias"),
        ("DELETE /api/delete", unknown, 400, "pomona model remove"),
    ] {
        send(&model, line, &[], body).await.assert_error(status, part);
    }
    for (header, status, part) in [
        (("sec-fetch-site", "cross-site"), 403, "http.origins"),
        (("host", "example.invalid"), 403, "only localhost"),
        (("content-encoding", "br"), 400, "content encoding"),
    ] {
        let reply = send(&model, "POST /api/chat", &[header], r#"{"model":"m"}"#).await;
        reply.assert_error(status, part);
    }
    assert!(model.requests.lock().unwrap().is_empty());
}

#[tokio::test]
async fn a_failure_in_a_stream_is_its_last_line() {
    let failed = GenerationEvent::Failed(Failure::EngineLost);
    let script: Script = vec![(0, GenerationEvent::Granted), (0, failed)];
    let reply = post(&scripted(Ok(script)), "generate", json!({ "prompt": "a" })).await;
    reply.assert_error(200, &Failure::EngineLost.to_string());
}

#[tokio::test]
async fn keys_apply_to_every_route() {
    let model = Reciter::new("");
    let key = KeySecret::new(KeyId::from_bits(5), 7);
    let terms = KeyTerms { models: ["other".parse().unwrap()].into(), ..KeyTerms::default() };
    model.access().set_required(true);
    model.access().learn(|ring| {
        let record = KeyRecord::new("ci", key.hash(), 0);
        ring.keys.insert(key.id(), KeyRecord { terms, ..record });
    });
    for row in crate::ROUTES.iter().filter(|row| row.path.starts_with("/api/")) {
        let line = format!("{} {}", row.method, row.path.replace("{*id}", "a"));
        send(&model, &line, &[], "").await.assert_error(401, "key");
    }
    let bearer = format!("Bearer {key}");
    let headers = [("authorization", bearer.as_str())];
    assert_eq!(send(&model, "GET /api/tags", &headers, "").await.last()["models"], json!([]));
    for route in ["show", "pull", "chat", "generate", "embed", "embeddings"] {
        let reply = send(&model, &format!("POST /api/{route}"), &headers, r#"{"model":"m"}"#).await;
        reply.assert_error(403, "`m`");
    }
}
