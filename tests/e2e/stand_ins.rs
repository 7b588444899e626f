//! Stand-ins for servers that do not run here, adopted: mlx-batch-server by its documentation, and macMLX 0.8 by its
//! source. docs/reference/platforms.md says that neither was the real one. The stand-in for Ollama follows 0.24.0's answers.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pomona_tests::batches::{CHAT, Client, has_ended, input};
use pomona_tests::{Cluster, MODEL, SOON, eventually, greedy, post_to};
use serde_json::{Value, json};

/// What the servers call their model.
const UPSTREAM_MODEL: &str = "mlx-community/Qwen3-4B-4bit";
/// What the cluster calls it.
const SERVED: &str = "served";
/// Stands for an input that a server cannot take: llama-server answers 500 to an image for a text model.
const BAD_WORD: &str = "quince";

const SHARED_TOKENS: usize = 4096;

/// A server of one model.
#[derive(Default)]
struct StandIn {
    port: u16,
    /// Whether it reports its load, as mlx-batch-server does.
    tells: bool,
    /// macMLX lists only the model in its memory, loads the one that a chat names, and streams no usage.
    is_macmlx: bool,
    /// The model in macMLX's memory.
    loaded: Mutex<Option<&'static str>>,
    /// Requests that it works on.
    active: AtomicU64,
    /// Requests of other clients that wait.
    pending: AtomicU64,
    /// The API key that it asks for, if it does.
    key: Option<&'static str>,
    is_ollama: bool,
    /// Whether its model only embeds and ranks.
    is_encoder: bool,
    /// Whether the server answers 501 to embeddings, as llama-server does without `--embeddings`.
    only_chats: bool,
    /// Whether the server answers 500 to every request for its model, and not only to those with [`BAD_WORD`].
    is_broken: AtomicBool,
    /// Requests that got 500.
    failed: AtomicU64,
    /// Whether the server has llama-server's four slots in one context, in which a letter is a token.
    shares_context: bool,
    /// The letters of the requests in that context, and the number of its overflows, at which they all fail.
    context: Mutex<(usize, u64)>,
}

impl StandIn {
    /// It listens until the test's process ends.
    fn listen(server: Self) -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = Arc::new(Self { port: listener.local_addr().unwrap().port(), ..server });
        let listening = server.clone();
        std::thread::spawn(move || {
            for socket in listener.incoming().flatten() {
                let server = listening.clone();
                // Clients may leave early.
                std::thread::spawn(move || server.answer(socket).ok());
            }
        });
        server
    }

    fn url(&self) -> String {
        format!("http://127.0.0.1:{}/v1", self.port)
    }

    fn load(&self, model: &'static str) {
        *self.loaded.lock().unwrap() = Some(model);
    }

    fn answer(&self, socket: TcpStream) -> std::io::Result<()> {
        let (first, shown, body) = read_request(&socket)?;
        let is_failing = self.is_broken.load(Ordering::SeqCst)
            || String::from_utf8_lossy(&body).contains(BAD_WORD)
            || (self.shares_context && self.overflows_during_prefill(body.len()));

        match first.split(' ').nth(1) {
            Some("/v1/chat/completions" | "/v1/embeddings") if is_failing => {
                self.failed.fetch_add(1, Ordering::SeqCst);
                document(&socket, 500, &json!({"error": {"message": "it has failed"}}))
            }
            _ if self.key.is_some() && shown.as_deref() != self.key => {
                document(&socket, 401, &json!({"error": {"message": "no key", "code": "invalid_api_key"}}))
            }
            Some(path) if self.is_ollama && path != "/v1/chat/completions" => {
                let (status, answer) = ollama(path, &serde_json::from_slice(&body).unwrap_or_default());
                document(&socket, status, &answer)
            }
            Some("/v1/models") => {
                let listed = if self.is_macmlx { *self.loaded.lock().unwrap() } else { Some(UPSTREAM_MODEL) };
                let data = Vec::from_iter(listed.map(|id| json!({ "id": id })));
                document(&socket, 200, &json!({"object": "list", "data": data}))
            }
            Some("/props") if self.shares_context => {
                let settings = json!({ "n_ctx": SHARED_TOKENS });
                document(&socket, 200, &json!({ "total_slots": 4, "default_generation_settings": settings }))
            }
            Some("/x/status") if self.is_macmlx => {
                let loaded = *self.loaded.lock().unwrap();
                document(&socket, 200, &json!({ "loaded_model": loaded }))
            }
            Some("/v1/batch/stats") if self.tells => document(&socket, 200, &self.stats()),
            Some("/v1/chat/completions") if self.is_encoder => {
                document(&socket, 400, &json!({"error": {"message": "no chat"}}))
            }
            Some("/v1/rerank") => {
                let results =
                    json!([{"index": 0, "relevance_score": 0.25}, {"index": 1, "relevance_score": 0.5}]);
                document(&socket, 200, &json!({ "results": results }))
            }
            Some("/v1/chat/completions" | "/v1/completions") => {
                self.load(UPSTREAM_MODEL);
                self.active.fetch_add(1, Ordering::SeqCst);
                let done =
                    stream(&socket, &serde_json::from_slice(&body).unwrap_or_default(), !self.is_macmlx);
                self.active.fetch_sub(1, Ordering::SeqCst);
                done
            }
            Some("/v1/embeddings") if self.only_chats => {
                document(&socket, 501, &json!({"error": {"message": "not supported"}}))
            }
            Some("/v1/embeddings") => {
                document(&socket, 200, &embeddings(&serde_json::from_slice(&body).unwrap_or_default()))
            }
            _ => document(&socket, 404, &json!({"error": {"message": "no such path"}})),
        }
    }

    fn overflows_during_prefill(&self, letters: usize) -> bool {
        let before = {
            let (used, overflows) = &mut *self.context.lock().unwrap();
            let before = *overflows;
            *used += letters;
            *overflows += u64::from(*used > SHARED_TOKENS);
            before
        };
        std::thread::sleep(Duration::from_micros(100 * letters as u64));

        let (used, overflows) = &mut *self.context.lock().unwrap();
        *used -= letters;
        *overflows > before
    }

    /// The keys that mlx-batch-server documents.
    fn stats(&self) -> Value {
        let counts = json!({
            "total_requests": 9, "total_batches": 3, "total_tokens": 99,
            "pending_requests": self.pending.load(Ordering::SeqCst),
            "active_requests": self.active.load(Ordering::SeqCst),
            "batch_window_ms": 50, "max_batch_size": 10,
        });
        json!({
            "enabled": true,
            "settings": {"batch_window_ms": 50, "max_batch_size": 10},
            "coordinators": {UPSTREAM_MODEL: {"coordinator": counts, "generator": {}}},
            "coverage": {},
        })
    }
}

/// The first line, the bearer token and the body.
fn read_request(socket: &TcpStream) -> std::io::Result<(String, Option<String>, Vec<u8>)> {
    let mut reader = BufReader::new(socket.try_clone()?);
    let mut first = String::new();
    reader.read_line(&mut first)?;
    let (mut length, mut shown) = (0, None);
    loop {
        let mut line = String::new();
        reader.read_line(&mut line)?;
        let line = line.trim().to_ascii_lowercase();
        if let Some(value) = line.strip_prefix("authorization: bearer ") {
            shown = Some(value.to_owned());
        }
        if line.is_empty() {
            break;
        }
        if let Some(value) = line.strip_prefix("content-length:") {
            length = value.trim().parse().unwrap_or(0);
        }
    }
    let mut body = vec![0; length];
    reader.read_exact(&mut body)?;
    Ok((first, shown, body))
}

/// Ollama with a context of 4,096 tokens, of one word each.
fn ollama(path: &str, asked: &Value) -> (u16, Value) {
    let is_too_long = asked["messages"].to_string().matches(' ').count() > 4096;
    match path {
        "/v1/models" => {
            (200, json!({"object": "list", "data": [{"id": "coder:7b"}, {"id": "coder:latest"}]}))
        }
        "/api/ps" => (200, json!({"models": [{"name": "coder:latest", "context_length": 4096}]})),
        "/api/chat" if is_too_long && asked["truncate"] == false => {
            (400, json!({"error": "the input length exceeds the context length"}))
        }
        "/api/chat" => (200, json!({"done": true})),
        _ => (404, json!("404 page not found")),
    }
}

/// A conversation whose first message has so many words.
pub(crate) fn long_history(words: usize) -> Value {
    json!([
        {"role": "user", "content": "apple ".repeat(words)},
        {"role": "assistant", "content": "Yes."},
        {"role": "user", "content": "Hi"},
    ])
}

fn document(mut socket: &TcpStream, status: u16, body: &Value) -> std::io::Result<()> {
    let body = body.to_string();
    let head = "content-type: application/json\r\nconnection: close";
    let length = body.len();
    write!(socket, "HTTP/1.1 {status} x\r\n{head}\r\ncontent-length: {length}\r\n\r\n{body}")
}

/// Numbers for each text: more than one event of an answer may hold.
fn embeddings(asked: &Value) -> Value {
    let texts = asked["input"].as_array().map_or(1, Vec::len);
    let data = (0..texts).map(|index| {
        let numbers = vec![0.125 * index as f64; 8192];
        json!({"object": "embedding", "index": index, "embedding": numbers})
    });
    let usage = json!({"prompt_tokens": 5, "total_tokens": 5});
    json!({"object": "list", "model": asked["model"], "data": data.collect::<Vec<_>>(), "usage": usage})
}

/// An answer of as many words as are asked for, streamed.
fn stream(mut socket: &TcpStream, asked: &Value, has_usage: bool) -> std::io::Result<()> {
    let tokens = asked["max_tokens"].as_u64().unwrap_or(1);
    write!(socket, "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\nconnection: close\r\n\r\n")?;
    let mut send = |event: Value| write!(socket, "data: {event}\n\n");
    for _ in 0..tokens {
        send(json!({"choices": [{"index": 0, "delta": {"content": "apple "}}]}))?;
        std::thread::sleep(Duration::from_millis(10));
    }
    send(json!({"choices": [{"index": 0, "delta": {}, "finish_reason": "length"}]}))?;
    if has_usage {
        send(json!({"choices": [], "usage": {"prompt_tokens": 3, "completion_tokens": tokens}}))?;
    }
    write!(socket, "data: [DONE]\n\n")
}

fn ask(home: &Cluster, model: &str, tokens: u32) -> (u16, String) {
    let mut body = greedy("Hi", tokens);
    body["model"] = model.into();
    let (status, answer) = post_to(home.coordinator, "/v1/chat/completions", &body);
    (status, answer.to_string())
}

fn assert_refuses_suffix(home: &Cluster) {
    let fill = json!({ "model": SERVED, "prompt": "a", "suffix": "b", "max_tokens": 3 });
    let (status, answer) = post_to(home.node, "/v1/completions", &fill);
    assert!(status == 400 && answer.to_string().contains("its server ignores `suffix`"), "{answer}");
}

/// Interactive requests that the node reports as running.
fn interactive(home: &Cluster) -> u64 {
    let engine = &home.json(&["nodes"])[0]["report"]["engine"];
    engine["classes"]["interactive"]["running"].as_u64().unwrap_or(0)
}

#[test]
fn directly_used_batch_server_sheds_batch_work() {
    let server = StandIn::listen(StandIn { tells: true, ..StandIn::default() });
    let home = Cluster::start("echo:1");
    let adopt = ["engine", "adopt", &server.url(), "--name", SERVED, "--slots", "2"];
    let (ok, _, errors) = home.pomona(&adopt);
    assert!(ok, "{errors}");
    eventually("it answers", SOON, || ask(&home, SERVED, 3).0 == 200);
    let (_, answer) = ask(&home, SERVED, 3);
    assert!(answer.contains("apple apple apple"), "{answer}");
    assert_refuses_suffix(&home);
    let batch = format!("{SERVED}:batch");
    assert_eq!(ask(&home, &batch, 3).0, 200);
    // The load that it reports while it works for Pomona is not counted twice.
    let most = std::thread::scope(|scope| {
        let long = scope.spawn(|| ask(&home, SERVED, 700).0);
        let mut most = 0;
        while !long.is_finished() {
            most = most.max(interactive(&home));
        }
        assert_eq!(long.join().unwrap(), 200);
        most
    });
    assert_eq!(most, 1);

    // A request without a slot is refused after a second.
    assert!(home.pomona(&["slo", "set", "batch.wait_s=1"]).0);
    assert!(home.pomona(&["fallback", "set", "batch=laptop,rack,rented,local"]).0);
    server.pending.store(2, Ordering::SeqCst);
    eventually("the load is known", SOON, || interactive(&home) == 2);
    let (status, answer) = ask(&home, &batch, 3);
    assert!(status == 429 && answer.contains("came free in time"), "{status}: {answer}");
    assert_eq!(ask(&home, SERVED, 3).0, 200, "who waits is answered");
    server.pending.store(0, Ordering::SeqCst);
    eventually("batch work begins again", SOON, || ask(&home, &batch, 3).0 == 200);
}

#[test]
fn server_is_adopted_once_its_model_loads() {
    let server = StandIn::listen(StandIn { is_macmlx: true, ..StandIn::default() });
    let home = Cluster::start("echo:1");
    let url = server.url();
    let adopt = ["engine", "adopt", &url, "--name", SERVED];
    let (ok, _, errors) = home.pomona(&adopt);
    assert!(!ok && errors.contains("load one there first"), "{errors}");
    server.load(UPSTREAM_MODEL);
    let (ok, _, errors) = home.pomona(&adopt);
    assert!(ok, "{errors}");
    eventually("it answers", SOON, || ask(&home, SERVED, 3).0 == 200);
    let (_, answer) = ask(&home, SERVED, 3);
    assert!(answer.contains(r#""completion_tokens":3"#), "{answer}");
    assert_refuses_suffix(&home);

    for port in [home.coordinator, home.node] {
        let texts = json!({ "model": SERVED, "input": ["one", "two", "three"] });
        let (status, answer) = post_to(port, "/v1/embeddings", &texts);
        assert_eq!((status, &answer["model"]), (200, &json!(SERVED)), "{answer}");
        assert_eq!(answer["data"][2]["embedding"][8191], 0.25);
        assert_eq!(answer["usage"]["prompt_tokens"], 5);
        let own = json!({ "model": MODEL, "input": "one" });
        let (status, answer) = post_to(port, "/v1/embeddings", &own);
        assert!(status == 400 && answer.to_string().contains("does not support embeddings"), "{answer}");
    }
}

#[test]
fn macmlx_is_not_benchmarked_and_serves_only_while_it_has_the_model() {
    let server = StandIn::listen(StandIn { is_macmlx: true, ..StandIn::default() });
    server.load(UPSTREAM_MODEL);
    let (home, url) = (Cluster::start("echo:1"), server.url());
    let (ok, _, errors) =
        home.pomona(&["bench", MODEL, "--against", &url, "--against-model", UPSTREAM_MODEL]);
    assert!(!ok && errors.contains("no count of tokens"), "{errors}");

    home.json(&["engine", "adopt", &url, "--name", SERVED]);
    eventually("it answers", SOON, || ask(&home, SERVED, 3).0 == 200);
    server.load("another");
    // A request before the node's next check would load the model again.
    eventually("the swap is named", SOON, || home.log().contains("load it there again"));

    server.load(UPSTREAM_MODEL);
    eventually("it answers again", SOON, || ask(&home, SERVED, 3).0 == 200);
}

#[test]
fn server_without_chat_is_adopted_for_embeddings_and_rerank() {
    let server = StandIn::listen(StandIn { is_encoder: true, ..StandIn::default() });
    let home = Cluster::start("echo:1");
    // The answer comes in more pieces than this context has tokens.
    home.json(&["engine", "adopt", &server.url(), "--name", SERVED, "--context", "4"]);
    let texts = json!({ "model": SERVED, "input": vec!["a"; 16] });
    eventually("it embeds", SOON, || post_to(home.node, "/v1/embeddings", &texts).0 == 200);
    let (_, answer) = post_to(home.node, "/v1/embeddings", &texts);
    assert_eq!(answer["data"][15]["embedding"][8191], 1.875);
    let query = json!({ "model": SERVED, "query": "q", "documents": ["a", "b"] });
    let (status, answer) = post_to(home.node, "/v1/rerank", &query);
    assert_eq!((status, &answer["results"][0]["index"]), (200, &json!(1)), "{answer}");
}

#[test]
fn adopted_server_key_is_read_from_a_file() {
    let server = StandIn::listen(StandIn { key: Some("sk-there"), ..StandIn::default() });
    let home = Cluster::start("echo:1");
    let folder = tempfile::tempdir().unwrap();
    let key = folder.path().join("key");
    let url = server.url();
    let adopt = ["engine", "adopt", &url, "--name", SERVED];
    let (ok, _, errors) = home.pomona(&adopt);
    assert!(!ok && errors.contains("--key-file") && errors.contains("401"), "{errors}");
    let with_key = [&adopt[..], &["--key-file", key.to_str().unwrap()]].concat();
    let (ok, _, errors) = home.pomona(&with_key);
    assert!(!ok && errors.contains("No such file"), "{errors}");
    std::fs::write(&key, " \n").unwrap();
    let (ok, _, errors) = home.pomona(&with_key);
    assert!(!ok && errors.contains("contains no API key"), "{errors}");
    std::fs::write(&key, "sk-there\n").unwrap();
    let (ok, _, errors) = home.pomona(&with_key);
    assert!(ok, "{errors}");
    eventually("it answers", SOON, || ask(&home, SERVED, 3).0 == 200);
    let shown = home.json(&["engine", "show"]).to_string();
    assert!(!shown.contains("sk-there") && !home.log().contains("sk-there"), "{shown}");
}

#[test]
fn ollama_keeps_its_names_and_context_and_drops_no_history() {
    let server = StandIn::listen(StandIn { is_ollama: true, ..StandIn::default() });
    let home = Cluster::start("echo:1");
    let host = format!("127.0.0.1:{}", server.port);
    let adoption = home.json(&["engine", "adopt", &host, "--model", "coder"]);
    assert_eq!((&adoption["name"], &adoption["context_from"]), (&json!("coder"), &json!("server")));
    assert_eq!(adoption["adopted"]["context"], 4096);
    eventually("it answers", SOON, || ask(&home, "coder:latest", 3).0 == 200);
    // An estimate from bytes would refuse both.
    for (words, expected, code) in [(4000, 200, Value::Null), (4200, 400, json!("context_length_exceeded"))] {
        let body = json!({"model": "coder", "messages": long_history(words), "max_tokens": 3});
        let (status, answer) = post_to(home.coordinator, "/v1/chat/completions", &body);
        assert_eq!((status, &answer["error"]["code"]), (expected, &code), "{answer}");
    }
}

#[test]
fn embeddings_from_a_server_that_only_chats_are_not_worth_a_retry() {
    let server = StandIn::listen(StandIn { only_chats: true, ..StandIn::default() });
    let home = Cluster::start("echo:1");
    home.json(&["engine", "adopt", &server.url(), "--name", SERVED]);

    eventually("the request gets the reason", SOON, || {
        let (status, answer) =
            post_to(home.node, "/v1/embeddings", &json!({ "model": SERVED, "input": "Hi" }));
        status == 500 && answer.to_string().contains("HTTP 501")
    });
}

#[test]
fn a_line_fails_only_if_the_server_answers_other_requests() {
    let server = StandIn::listen(StandIn::default());
    let home = Cluster::start("echo:1");
    home.json(&["engine", "adopt", &server.url(), "--name", SERVED]);
    eventually("it answers", SOON, || ask(&home, SERVED, 3).0 == 200);
    let chat = |text: &str| json!({ "model": SERVED, "max_tokens": 1, "messages": [{ "role": "user", "content": text }] });

    for (port, path, body) in [
        (home.node, CHAT, chat(BAD_WORD)),
        (home.coordinator, CHAT, chat(BAD_WORD)),
        (home.coordinator, "/v1/embeddings", json!({ "model": SERVED, "input": BAD_WORD })),
    ] {
        eventually("a direct request gets the reason", SOON, || {
            let (status, answer) = post_to(port, path, &body);
            status == 500 && answer.to_string().contains("fails this request, and answers others")
        });
    }

    server.is_broken.store(true, Ordering::SeqCst);
    let (status, answer) = ask(&home, SERVED, 3);
    assert!(status == 503 && answer.contains("is unavailable") && answer.contains("HTTP 500"), "{answer}");
    let client = Client { port: home.coordinator, key: "none" };
    let before = server.failed.load(Ordering::SeqCst);
    let id = client.submit(&input(["apple", BAD_WORD].map(chat)));
    // More requests than all attempts of both lines make, with their probes.
    eventually("the lines are sent again and again", SOON, || {
        server.failed.load(Ordering::SeqCst) > before + 64
    });
    assert_eq!(client.batch(&id)["request_counts"], json!({ "total": 2, "completed": 0, "failed": 0 }));

    server.is_broken.store(false, Ordering::SeqCst);
    let batch = client.wait_for(&id, has_ended);
    assert_eq!(batch["request_counts"], json!({ "total": 2, "completed": 1, "failed": 1 }));
    let failed = client.lines(&batch["error_file_id"]).remove(0);
    assert!(failed["custom_id"] == "request-1" && failed.to_string().contains("HTTP 500"), "{failed}");
}

#[test]
fn good_requests_do_not_abort_each_other_in_a_shared_context() {
    let server = StandIn::listen(StandIn { shares_context: true, ..StandIn::default() });
    let home = Cluster::start("echo:1");
    let adoption = home.json(&["engine", "adopt", &server.url(), "--name", SERVED]);
    assert_eq!(adoption["adopted"]["shared_context"], SHARED_TOKENS);
    eventually("it answers", SOON, || ask(&home, SERVED, 3).0 == 200);

    // Each prompt is four times as long as its estimate, so only a retry alone can answer it.
    let chat = |text: String| json!({ "model": SERVED, "max_tokens": 1, "messages": [{ "role": "user", "content": text }] });
    let long = |number: usize| chat(format!("{number} {}", "y".repeat(2500)));
    std::thread::scope(|scope| {
        for number in 0..3 {
            let (port, body) = (home.node, long(number));
            scope.spawn(move || assert_eq!(post_to(port, CHAT, &body).0, 200));
        }
    });

    let client = Client { port: home.coordinator, key: "none" };
    let lines = (0..6).map(|number| if number == 2 { chat(BAD_WORD.to_owned()) } else { long(10 + number) });
    let batch = client.wait_for(&client.submit(&input(lines)), has_ended);
    assert_eq!(batch["request_counts"], json!({ "total": 6, "completed": 5, "failed": 1 }));
    assert_eq!(client.lines(&batch["error_file_id"])[0]["custom_id"], "request-2");
}

#[test]
fn a_list_of_32_prompts_is_answered_by_a_server_with_four_slots() {
    let server = StandIn::listen(StandIn { shares_context: true, ..StandIn::default() });
    let home = Cluster::start("echo:1");
    home.json(&["engine", "adopt", &server.url(), "--name", SERVED]);
    eventually("it answers", SOON, || ask(&home, SERVED, 3).0 == 200);

    let list = json!({ "model": SERVED, "max_tokens": 3, "prompt": vec!["apple"; 32] });
    let (status, answer) = post_to(home.node, "/v1/completions", &list);
    assert_eq!((status, answer["choices"].as_array().map(Vec::len)), (200, Some(32)), "{answer}");
}
