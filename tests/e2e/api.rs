//! What the OpenAI surface promises.

use std::io::Write;
use std::net::TcpStream;

use pomona_tests::{Cluster, MODEL, SOON, agent, eventually, greedy, hold_stream, post_to};
use serde_json::{Value, json};

#[test]
fn api_behaves_as_documented() {
    let cluster = Cluster::with_real_weights("mlx", "");
    answers_with_accounting(&cluster);
    streams_end_with_usage_and_done(&cluster);
    tools_are_called_and_their_results_read(&cluster);
    choices_and_logprobs(&cluster);
    stop_strings_end_answers_with_their_accounting(&cluster);
    shared_prefixes_are_prefilled_once(&cluster);
    a_conversation_goes_on_from_where_it_was(&cluster);
    what_was_given_up_is_not_computed_again(&cluster);
    a_client_that_leaves_frees_its_slot(&cluster);
    classes_follow_what_requests_say(&cluster);
    the_nodes_own_endpoint_answers_the_same(&cluster);
    statistics_have_the_known_keys(&cluster);
    // `golden` holds a GPU's 16 bits to their own bounds.
    let is_f32 = cluster.engine_build("precision") == "f32";
    let exact = if is_f32 { cluster } else { Cluster::in_f32() };
    the_batch_does_not_change_an_answer(&exact);
    seeds_repeat_and_differ(&exact);
    prompts_are_scored_as_evaluations_ask(&exact);
}

fn text(body: &Value) -> String {
    body["choices"][0]["message"]["content"].as_str().unwrap_or_else(|| panic!("{body}")).to_owned()
}

fn answers_with_accounting(cluster: &Cluster) {
    let (status, body) = cluster.post("/v1/chat/completions", &greedy("What is the capital of France?", 20));
    assert_eq!(status, 200, "{body}");
    assert_eq!(text(&body), "The capital of France is Paris.");
    assert_eq!(body["choices"][0]["finish_reason"], "stop");
    let usage = &body["usage"];
    assert_eq!(
        usage["total_tokens"].as_u64(),
        Some(usage["prompt_tokens"].as_u64().unwrap() + usage["completion_tokens"].as_u64().unwrap())
    );
    let accounting = &body["pomona"][0];
    for field in ["queue_ms", "prefill_ms", "decode_ms", "step_share_ms"] {
        assert!(accounting[field].as_f64().is_some_and(|ms| ms >= 0.0), "{field}");
    }
    assert!(accounting["node"].as_str().is_some_and(|node| node.len() == 32));
}

fn tools_are_called_and_their_results_read(cluster: &Cluster) {
    let function = json!({
        "name": "get_weather", "description": "Weather of a city",
        "parameters": { "type": "object", "properties": { "city": { "type": "string" } } },
    });
    let mut body = greedy("What is the weather in Paris?", 60);
    body["tools"] = json!([{ "type": "function", "function": function }]);
    body["tool_choice"] = json!({ "type": "function", "function": { "name": "get_weather" } });
    let (status, answer) = cluster.post("/v1/chat/completions", &body);
    assert_eq!(status, 200, "{answer}");
    let choice = &answer["choices"][0];
    assert_eq!(choice["finish_reason"], "tool_calls", "{answer}");
    let call = &choice["message"]["tool_calls"][0];
    assert_eq!(call["function"]["name"], "get_weather");
    let arguments: Value = serde_json::from_str(call["function"]["arguments"].as_str().unwrap()).unwrap();
    assert!(arguments.is_object(), "{answer}");
    // The next turn of the conversation, as agents send it.
    let question = body["messages"][0].clone();
    body["messages"] = json!([
        question,
        { "role": "assistant", "content": null, "tool_calls": [call] },
        { "role": "tool", "tool_call_id": call["id"], "content": "It is sunny." },
    ]);
    body["tool_choice"] = "auto".into();
    let (status, answer) = cluster.post("/v1/chat/completions", &body);
    assert_eq!(status, 200, "{answer}");
}

fn streams_end_with_usage_and_done(cluster: &Cluster) {
    let mut body = greedy("What is the capital of France?", 20);
    body["stream"] = true.into();
    body["stream_options"] = json!({ "include_usage": true });
    let streamed = cluster.stream(&body);
    assert_eq!(streamed.text, "The capital of France is Paris.");
    assert_eq!(streamed.finish.as_deref(), Some("stop"));
    assert!(streamed.usage["completion_tokens"].as_u64().is_some());
    assert!(streamed.done);
}

const PROMPTS: [&str; 6] = [
    "Count from one to ten.",
    "Write a sentence about pears.",
    "def add(a, b):",
    "What is an orchard?",
    "Say hello in five languages.",
    "Why do apples fall?",
];

fn the_batch_does_not_change_an_answer(cluster: &Cluster) {
    let bodies: Vec<Value> = PROMPTS
        .iter()
        .enumerate()
        .map(|(i, prompt)| {
            let mut body = greedy(prompt, 24);
            if i % 2 == 1 {
                body["temperature"] = 0.8.into();
                body["seed"] = (i as i64).into();
            }
            if i % 3 == 2 {
                body["service_tier"] = "flex".into();
            }
            body
        })
        .collect();
    let ask = |body: &Value| text(&cluster.post("/v1/chat/completions", body).1);
    let alone: Vec<String> = bodies.iter().map(ask).collect();
    let together: Vec<String> = std::thread::scope(|scope| {
        let clients: Vec<_> = bodies.iter().map(|body| scope.spawn(|| ask(body))).collect();
        clients.into_iter().map(|client| client.join().unwrap()).collect()
    });
    assert_eq!(alone, together);
}

fn seeds_repeat_and_differ(cluster: &Cluster) {
    let ask = |seed: i64| {
        let mut body = greedy("Invent a name for a cat.", 16);
        body["temperature"] = 1.0.into();
        body["seed"] = seed.into();
        text(&cluster.post("/v1/chat/completions", &body).1)
    };
    let first = ask(1);
    assert_eq!(ask(1), first);
    assert!((2..6).any(|seed| ask(seed) != first));
}

fn choices_and_logprobs(cluster: &Cluster) {
    let mut body = greedy("What is the capital of France?", 20);
    body["n"] = 2.into();
    body["logprobs"] = true.into();
    body["top_logprobs"] = 3.into();
    let (_, answer) = cluster.post("/v1/chat/completions", &body);
    assert_eq!(answer["choices"].as_array().unwrap().len(), 2);
    let first = &answer["choices"][0]["logprobs"]["content"][0];
    assert_eq!(first["top_logprobs"].as_array().unwrap().len(), 3);
    assert_eq!(first["token"], first["top_logprobs"][0]["token"], "greedy takes the likeliest");
    assert!(first["logprob"].as_f64().is_some_and(|logprob| logprob <= 0.0));

    let completion = json!({ "model": MODEL, "prompt": "The capital of France is", "temperature": 0, "max_tokens": 5, "echo": true });
    let (status, answer) = cluster.post("/v1/completions", &completion);
    assert_eq!(status, 200);
    let text = answer["choices"][0]["text"].as_str().unwrap();
    assert!(text.starts_with("The capital of France is") && text.contains("Paris"), "{text}");
    assert_eq!(answer["choices"][0]["finish_reason"], "length");
}

/// `echo` with `logprobs`, by text and by token ids, in one chunk of the engine and in several.
fn prompts_are_scored_as_evaluations_ask(cluster: &Cluster) {
    let score = |prompt: Value, max_tokens: u32| {
        let body = json!({
            "model": MODEL, "prompt": prompt, "temperature": 0, "max_tokens": max_tokens, "logprobs": 5, "echo": true,
        });
        let (status, answer) = cluster.post("/v1/completions", &body);
        assert_eq!(status, 200, "{answer}");
        answer["choices"][0].clone()
    };
    let text = "The capital of France is Paris, and that of Italy is Rome.";
    let scored = score(text.into(), 1);
    let logprobs = &scored["logprobs"];
    let tokens: Vec<&str> = logprobs["tokens"].as_array().unwrap().iter().filter_map(Value::as_str).collect();
    assert_eq!(tokens.concat(), scored["text"], "prompt and answer");
    assert!(logprobs["token_logprobs"][0].is_null() && logprobs["top_logprobs"][0].is_null());
    for at in [1, 5, tokens.len() - 2] {
        // What the model says after this beginning alone.
        let body = json!({
            "model": MODEL, "prompt": tokens[..at].concat(), "temperature": 0, "max_tokens": 1, "logprobs": 20,
        });
        let (_, next) = cluster.post("/v1/completions", &body);
        let own = logprobs["token_logprobs"][at].as_f64().unwrap();
        let top = &next["choices"][0]["logprobs"]["top_logprobs"][0];
        match top[tokens[at]].as_f64() {
            Some(expected) => assert!((own - expected).abs() < 0.01, "{at}: {own}, not {expected}"),
            None => assert!(top.as_object().unwrap().values().all(|other| other.as_f64() > Some(own))),
        }
    }
    let long = score(text.repeat(80).into(), 0);
    assert_eq!(long["text"], text.repeat(80));
    let logprobs = long["logprobs"]["token_logprobs"].as_array().unwrap();
    assert!(logprobs.len() > 1000 && logprobs[1..].iter().all(|logprob| logprob.as_f64() <= Some(0.0)));
    let alone = json!({ "model": MODEL, "prompt": text, "max_tokens": 1, "logprobs": 0, "echo": true });
    let (status, answer) = cluster.post("/v1/completions", &alone);
    assert_eq!(status, 200, "{answer}");
    assert!(answer["choices"][0]["logprobs"]["token_logprobs"][1].is_f64(), "{answer}");
    let of_ids = score(json!([504, 3575, 282, 4649, 314]), 0);
    assert_eq!(of_ids["logprobs"]["tokens"].as_array().unwrap().len(), 5, "{of_ids}");
    let of_one = score(json!([504]), 1);
    assert_eq!(of_one["logprobs"]["tokens"].as_array().unwrap().len(), 2, "{of_one}");
}

/// A stop string ends an answer outside the engine, which says all the same what it took. The endpoint waits for that
/// only briefly, so on a busy machine an answer may lack it.
fn stop_strings_end_answers_with_their_accounting(cluster: &Cluster) {
    let mut body = greedy("What is the capital of France?", 20);
    // Crosses a token border: " France" and " is" are two tokens.
    body["stop"] = json!(["ance is"]);
    eventually("a stopped answer has its accounting", SOON, || {
        let (_, answer) = cluster.post("/v1/chat/completions", &body);
        assert_eq!(text(&answer), "The capital of Fr");
        assert_eq!(answer["choices"][0]["finish_reason"], "stop");
        is_accounted_for(&answer["pomona"][0], &answer["usage"])
    });

    body["stream"] = true.into();
    body["stream_options"] = json!({ "include_usage": true });
    eventually("a stopped stream has its accounting", SOON, || {
        let streamed = cluster.stream(&body);
        assert_eq!(streamed.text, "The capital of Fr");
        assert_eq!(streamed.finish.as_deref(), Some("stop"));
        is_accounted_for(&streamed.accounting[0], &streamed.usage)
    });
}

fn is_accounted_for(accounting: &Value, usage: &Value) -> bool {
    // "The", " capital", " of", " France", " is".
    assert_eq!(usage["completion_tokens"], 5, "{usage}");

    let has_times = ["prefill_ms", "step_share_ms"].iter().all(|time| accounting[time].as_f64() > Some(0.0));
    has_times && accounting["build"].as_str().is_some_and(|build| !build.is_empty())
}

fn shared_prefixes_are_prefilled_once(cluster: &Cluster) {
    let cached = |prompt: &str| {
        let mut body = greedy(prompt, 4);
        body["messages"] = json!([
            { "role": "system", "content": "You are the gardener of an old orchard and answer with three words at most." },
            { "role": "user", "content": prompt },
        ]);
        let (_, answer) = cluster.post("/v1/chat/completions", &body);
        answer["usage"]["prompt_tokens_details"]["cached_tokens"].as_u64().unwrap()
    };
    cached("one");
    cached("two");
    assert!(cached("three") >= 16);
}

/// The next turn begins with the last one's prompt and answer, which are not computed again.
fn a_conversation_goes_on_from_where_it_was(cluster: &Cluster) {
    let question =
        json!({ "role": "user", "content": "Name the capital of Italy, and say one thing about it." });
    let turn = |messages: &[Value]| {
        let mut body = greedy("", 24);
        body["messages"] = messages.into();
        cluster.post("/v1/chat/completions", &body).1
    };
    let first = turn(std::slice::from_ref(&question));
    let answer = json!({ "role": "assistant", "content": text(&first) });
    let next = json!({ "role": "user", "content": "And the one of Spain?" });
    let second = turn(&[question, answer, next]);
    let count = |answer: &Value, what: &str| answer["usage"].pointer(what).and_then(Value::as_u64);
    let prompt = count(&first, "/prompt_tokens");
    let cached = count(&second, "/prompt_tokens_details/cached_tokens");
    // Of the answer as well what is the same tokens when it is read again.
    assert!(prompt.is_some() && cached > prompt.map(|tokens| tokens + 4), "{first} {second}");
}

/// A prompt stays cached when its answer ends by a stop string, and when its client leaves.
fn what_was_given_up_is_not_computed_again(cluster: &Cluster) {
    let mut body = greedy("Count the pears in the third row of the orchard, and tell me why.", 400);
    body["stop"] = json!([" "]);
    cluster.post("/v1/chat/completions", &body);
    body["max_tokens"] = 1.into();
    let (_, again) = cluster.post("/v1/chat/completions", &body);
    let cached = |answer: &Value| answer["usage"]["prompt_tokens_details"]["cached_tokens"].as_u64();
    let prompt = |answer: &Value| answer["usage"]["prompt_tokens"].as_u64();
    assert_eq!(cached(&again).map(|tokens| tokens + 1), prompt(&again), "{again}");

    let prompt_text = "Count the quinces in the fourth row of the orchard, and tell me how.";
    leave_mid_answer(cluster, prompt_text);
    let (_, again) = cluster.post("/v1/chat/completions", &greedy(prompt_text, 2));
    assert_eq!(cached(&again).map(|tokens| tokens + 1), prompt(&again), "{again}");
}

fn leave_mid_answer(cluster: &Cluster, prompt: &str) {
    abandon(|| cluster.json(&["nodes"]), || hold_stream(cluster.coordinator, prompt));
}

/// Sends a request without reading its answer.
pub(crate) fn send_unread(port: u16, path: &str, body: &Value) -> TcpStream {
    let body = body.to_string();
    let mut socket = TcpStream::connect(("127.0.0.1", port)).unwrap();
    let head = format!("POST {path} HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json");
    write!(socket, "{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len()).unwrap();
    socket
}

/// Starts a long answer and drops its connection; the engine has to cancel it and free its slot.
pub(crate) fn abandon<T>(nodes: impl Fn() -> Value, start: impl FnOnce() -> T) {
    let interactive = || nodes()[0]["report"]["engine"]["classes"]["interactive"].take();
    eventually("earlier answers have ended", SOON, || interactive()["running"] == 0);
    let held = start();
    let mut before = Value::Null;
    eventually("the answer is reported", SOON, || {
        before = interactive();
        before["running"] == 1
    });
    drop(held);
    eventually("the answer is cancelled", SOON, || {
        let now = interactive();
        now["running"] == 0 && now["cancelled"].as_u64() > before["cancelled"].as_u64()
    });
}

fn a_client_that_leaves_frees_its_slot(cluster: &Cluster) {
    leave_mid_answer(cluster, "Tell me a very long story.");
    // Without a stream, no failing write shows that the client has left.
    let body = json!({
        "model": MODEL, "prompt": "def add(a, b):", "max_tokens": 8000, "ignore_eos": true, "temperature": 2,
    });
    abandon(|| cluster.json(&["nodes"]), || send_unread(cluster.node, "/v1/completions", &body));
    eventually("the statistics show no request", SOON, || {
        let stats: Value = serde_json::from_str(&cluster.get("/v1/batch/stats").1).unwrap();
        stats["coordinators"][MODEL]["coordinator"]["active_requests"] == 0
    });
}

fn classes_follow_what_requests_say(cluster: &Cluster) {
    let ask_at = |path: &str, model: &str, tier: Option<&str>, headers: &[(&str, &str)]| {
        let mut body = greedy("Hi", 1);
        body["model"] = model.into();
        if let Some(tier) = tier {
            body["service_tier"] = tier.into();
        }
        let mut request =
            agent().post(format!("http://127.0.0.1:{}{path}/chat/completions", cluster.coordinator));
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let response = request.send_json(&body).unwrap();
        let name = |name: &str| response.headers().get(name).unwrap().to_str().unwrap().to_owned();
        assert_eq!(name("x-pomona-request-id").len(), 32);
        assert_eq!(name("x-pomona-node").len(), 32);
        (name("x-pomona-class"), name("x-pomona-class-reason"))
    };
    let ask = |model: &str, tier: Option<&str>, headers: &[(&str, &str)]| ask_at("/v1", model, tier, headers);
    let pair = |class: &str, reason: &str| (class.to_owned(), reason.to_owned());
    let (header, batch) = (("x-pomona-class", "background"), format!("{MODEL}:batch"));
    let (bulk, helper) = (("x-smg-priority", "bulk"), ("x-app", "cli-bg"));
    assert_eq!(ask(MODEL, None, &[]), pair("interactive", "default"));
    assert_eq!(ask(MODEL, Some("flex"), &[]), pair("batch", "service_tier"));
    assert_eq!(ask(MODEL, Some("flex"), &[header, bulk]), pair("background", "header"));
    assert_eq!(ask(MODEL, Some("priority"), &[bulk]), pair("batch", "priority"));
    assert_eq!(ask(MODEL, None, &[helper]), pair("background", "client"));
    assert_eq!(ask(&batch, None, &[]), pair("batch", "alias"));
    let background = ask_at("/background/v1", &batch, None, &[helper]);
    assert_eq!(background, pair("background", "endpoint"));
    assert_eq!(cluster.get("/batch/v1/models").1, cluster.get("/v1/models").1);
    assert_eq!(cluster.get("/bulk/v1/models").0, 404);
    assert_eq!(ask(MODEL, Some("never-heard-of"), &[]), pair("interactive", "default"));
    let metrics = cluster.get("/metrics").1;
    let counted = "pomona_requests_total{class=\"batch\",reason=\"alias\"} 1";
    assert!(metrics.contains(counted), "{metrics}");
}

fn the_nodes_own_endpoint_answers_the_same(cluster: &Cluster) {
    let body = greedy("What is the capital of France?", 20);
    let (status, answer) = post_to(cluster.node, "/v1/chat/completions", &body);
    assert_eq!((status, text(&answer).as_str()), (200, "The capital of France is Paris."));
}

fn statistics_have_the_known_keys(cluster: &Cluster) {
    let stats: Value = serde_json::from_str(&cluster.get("/v1/batch/stats").1).unwrap();
    for key in [
        "batch_window_ms",
        "max_batch_size",
        "batch_completion_size",
        "batch_prefill_size",
        "batch_prefill_step_size",
    ] {
        assert!(stats["settings"][key].is_u64(), "{key}");
    }
    assert_eq!(stats["window_effective_ms"]["interactive"], 0);
    let coordinator = &stats["coordinators"][MODEL]["coordinator"];
    for key in ["total_requests", "total_batches", "total_tokens", "pending_requests", "active_requests"] {
        assert!(coordinator[key].is_u64(), "{key}");
    }
    for name in [
        "pomona_ttft_seconds_bucket",
        "pomona_first_byte_seconds_count",
        "pomona_tokens_total",
        "pomona_engine_info",
        &format!("backend=\"{}\"", cluster.engine_build("backend")),
        "pomona_node_memory_total_bytes",
    ] {
        eventually(name, SOON, || cluster.get("/metrics").1.contains(name));
    }
    assert_eq!(cluster.get("/healthz"), (200, "ok".to_owned()));
}
