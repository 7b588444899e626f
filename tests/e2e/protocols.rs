//! OpenAI's responses, Anthropic's messages and structured output, with the bodies that real clients send.

use std::fs;
use std::io::Read;

use pomona_tests::{Cluster, MODEL, agent, greedy, root};
use serde_json::{Value, json};

#[test]
fn all_client_protocols_are_served() {
    let cluster = Cluster::with_real_weights("mlx", "[http]\norigins = [\"app://notes\"]\n");
    recorded_bodies_are_answered(&cluster);
    responses_have_their_events(&cluster);
    messages_have_their_events(&cluster);
    answers_keep_to_a_schema(&cluster);
    an_answer_goes_on_from_its_beginning(&cluster);
    errors_have_the_shape_of_the_protocol(&cluster);
    names_are_understood_as_clients_write_them(&cluster);
    pages_that_are_allowed_may_ask(&cluster);
}

/// What each client sent, in `tests/clients/requests`. Only what no model here can do is refused.
fn recorded_bodies_are_answered(cluster: &Cluster) {
    let refused = [
        ("codex-image.json", 400),
        ("langchain-embeddings.json", 400),
        // It names a file that was never uploaded.
        ("openai-python-batches.json", 404),
        ("openai-python-embeddings.json", 400),
    ];
    let mut count = 0;
    for entry in fs::read_dir(root().join("tests/clients/requests")).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        let recorded: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        let (_, target) = recorded["request"].as_str().unwrap().split_once(' ').unwrap();
        let mut body = recorded["body"].clone();
        body["model"] = MODEL.into();
        let field = if target.starts_with("/v1/responses") { "max_output_tokens" } else { "max_tokens" };
        body[field] = 4.into();
        let mut request = agent().post(format!("http://127.0.0.1:{}{target}", cluster.coordinator));
        for (header, value) in recorded["headers"].as_object().unwrap() {
            request = request.header(header, value.as_str().unwrap());
        }
        let mut response = request.send(body.to_string()).unwrap();
        let text = response.body_mut().read_to_string().unwrap();
        let expected = refused.iter().find(|(refused, _)| *refused == name);
        let expected = expected.map_or(200, |(_, status)| *status);
        assert_eq!(response.status().as_u16(), expected, "{name}: {text}");
        count += 1;
    }
    assert!(count >= 37, "{count}");
}

/// Names and data of the events of a stream.
fn events(cluster: &Cluster, path: &str, body: &Value) -> Vec<(String, Value)> {
    let response =
        agent().post(format!("http://127.0.0.1:{}{path}", cluster.coordinator)).send_json(body).unwrap();
    assert_eq!(response.status(), 200);
    let mut text = String::new();
    response.into_body().into_reader().read_to_string(&mut text).unwrap();
    let event = |event: &str| {
        let (name, data) = event.split_once('\n').unwrap();
        let data: Value = serde_json::from_str(data.strip_prefix("data: ").unwrap()).unwrap();
        let name = name.strip_prefix("event: ").unwrap().to_owned();
        assert_eq!(data["type"], name.as_str());
        (name, data)
    };
    // Keep-alives come only where the machine is slow.
    let lines: String = text.split_inclusive('\n').filter(|line| !line.starts_with(':')).collect();
    let events = lines.split_terminator("\n\n").filter(|event| !event.starts_with("event: ping"));
    events.map(event).collect()
}

fn names(events: &[(String, Value)]) -> Vec<&str> {
    // After the second event, `response.in_progress` is a heartbeat.
    let names = events.iter().map(|(name, _)| name.as_str()).enumerate();
    let names = names.filter(|(at, name)| *at < 2 || *name != "response.in_progress");
    let mut names: Vec<&str> = names.map(|(_, name)| name).collect();
    names.dedup();
    names
}

/// The order is that of the SDKs' own types (openai 3.72, `responses.stream`).
fn responses_have_their_events(cluster: &Cluster) {
    let mut body = json!({
        "model": MODEL, "stream": true, "temperature": 0, "input": "What is the capital of France?",
    });
    let text = events(cluster, "/v1/responses", &body);
    assert_eq!(
        names(&text),
        [
            "response.created",
            "response.in_progress",
            "response.output_item.added",
            "response.content_part.added",
            "response.output_text.delta",
            "response.output_text.done",
            "response.content_part.done",
            "response.output_item.done",
            "response.completed",
        ]
    );
    let numbers = text.iter().map(|(_, data)| data["sequence_number"].as_u64().unwrap());
    assert!(numbers.eq(0..text.len() as u64));
    let response = &text.last().unwrap().1["response"];
    let answer = "The capital of France is Paris.";
    assert_eq!(response["output"][0]["content"][0]["text"], answer);
    let usage = &response["usage"];
    assert_eq!(usage["total_tokens"], json!(usage["input_tokens"].as_u64().unwrap() + 8));

    let city =
        json!({ "type": "object", "properties": { "city": { "type": "string" } }, "required": ["city"] });
    let tool = json!({ "type": "function", "name": "get_weather", "parameters": city });
    body["tools"] =
        json!([{ "type": "namespace", "name": "sky", "tools": [tool] }, { "type": "web_search" }]);
    body["tool_choice"] = "required".into();
    let call = events(cluster, "/v1/responses", &body);
    assert_eq!(
        names(&call)[2..],
        [
            "response.output_item.added",
            "response.function_call_arguments.delta",
            "response.function_call_arguments.done",
            "response.output_item.done",
            "response.completed",
        ]
    );
    let item = call.last().unwrap().1["response"]["output"][0].clone();
    assert_eq!((&item["name"], &item["namespace"]), (&json!("get_weather"), &json!("sky")));
    // The next turn, as a client sends it that stores the conversation itself.
    let result = json!({ "type": "function_call_output", "call_id": item["call_id"], "output": "Sunny." });
    body["input"] = json!([{ "role": "user", "content": "Is it warm in Paris?" }, item, result]);
    body["tool_choice"] = "auto".into();
    body["stream"] = false.into();
    let (status, answer) = cluster.post("/v1/responses", &body);
    assert_eq!((status, &answer["status"]), (200, &json!("completed")), "{answer}");
}

/// The order is that of the SDKs' own types (anthropic 2.23, `messages.stream`).
fn messages_have_their_events(cluster: &Cluster) {
    let question = json!({ "role": "user", "content": "What is the capital of France?" });
    let mut body = json!({
        "model": MODEL, "stream": true, "max_tokens": 60, "temperature": 0, "messages": [question],
    });
    let text = events(cluster, "/v1/messages?beta=true", &body);
    assert_eq!(
        names(&text),
        [
            "message_start",
            "content_block_start",
            "content_block_delta",
            "content_block_stop",
            "message_delta",
            "message_stop",
        ]
    );
    let delta = &text[text.len() - 2].1;
    assert_eq!(delta["delta"]["stop_reason"], "end_turn");
    assert_eq!(delta["usage"]["output_tokens"], 8);

    let city =
        json!({ "type": "object", "properties": { "city": { "type": "string" } }, "required": ["city"] });
    body["tools"] = json!([{ "name": "get_weather", "input_schema": city }]);
    body["tool_choice"] = json!({ "type": "any" });
    body["stream"] = false.into();
    let (status, answer) = cluster.post("/v1/messages", &body);
    assert_eq!((status, &answer["stop_reason"]), (200, &json!("tool_use")), "{answer}");
    let call = &answer["content"][0];
    assert!(call["input"]["city"].is_string(), "{answer}");
    let (status, counted) = cluster.post("/v1/messages/count_tokens", &body);
    let usage = &answer["usage"];
    let prompt = usage["input_tokens"].as_u64().unwrap() + usage["cache_read_input_tokens"].as_u64().unwrap();
    assert_eq!(status, 200);
    // A call that has to come begins in the prompt.
    assert_eq!(counted["input_tokens"].as_u64(), Some(prompt), "{counted}");
}

fn answers_keep_to_a_schema(cluster: &Cluster) {
    let schema = json!({
        "type": "object", "additionalProperties": false, "required": ["city", "people", "is_large"],
        "properties": {
            "city": { "type": "string", "maxLength": 20 },
            "people": { "type": "integer", "minimum": 0, "maximum": 99_999_999 },
            "is_large": { "type": "boolean" },
        },
    });
    let mut body = greedy("Tell me about Paris.", 80);
    body["response_format"] =
        json!({ "type": "json_schema", "json_schema": { "name": "city", "schema": schema } });
    for temperature in [0.0, 1.0] {
        body["temperature"] = temperature.into();
        let (status, answer) = cluster.post("/v1/chat/completions", &body);
        let text = answer["choices"][0]["message"]["content"].as_str().unwrap_or_default();
        let value: Value = serde_json::from_str(text).unwrap_or_default();
        assert!(status == 200 && value["city"].is_string(), "{answer}");
        assert!(value["people"].is_u64() && value["is_large"].is_boolean(), "{text}");
    }
    body["response_format"]["json_schema"]["schema"] = json!({ "type": "strange" });
    let (status, refused) = cluster.post("/v1/chat/completions", &body);
    assert_eq!((status, &refused["error"]["param"]), (400, &json!("response_format")), "{refused}");
}

fn an_answer_goes_on_from_its_beginning(cluster: &Cluster) {
    let mut body = greedy("What is the capital of France?", 4);
    body["messages"]
        .as_array_mut()
        .unwrap()
        .push(json!({ "role": "assistant", "content": "The capital of France is" }));
    let (_, answer) = cluster.post("/v1/chat/completions", &body);
    assert_eq!(answer["choices"][0]["message"]["content"], " Paris.", "{answer}");
}

/// Claude Code and Codex shorten the conversation by these words.
fn errors_have_the_shape_of_the_protocol(cluster: &Cluster) {
    let long = "apple ".repeat(9000);
    let body = json!({ "model": MODEL, "messages": [{ "role": "user", "content": long }], "max_tokens": 1 });
    let (status, refused) = cluster.post("/v1/messages", &body);
    assert_eq!((status, &refused["type"]), (400, &json!("error")));
    assert_eq!(refused["error"]["type"], "invalid_request_error");
    let message = refused["error"]["message"].as_str().unwrap();
    assert!(message.starts_with("prompt is too long: 9"), "{message}");
    assert!(message.ends_with(" tokens > 8192 maximum"), "{message}");
    let (status, refused) = cluster.post("/v1/responses", &json!({ "model": MODEL, "input": long }));
    assert_eq!((status, &refused["error"]["code"]), (400, &json!("context_length_exceeded")));
    let (status, refused) = cluster.post("/v1/messages", &json!({ "model": "claude", "messages": [] }));
    assert_eq!(status, 400, "{refused}");
    let stored = json!({ "model": MODEL, "input": "Hi", "previous_response_id": "resp_1" });
    let (status, refused) = cluster.post("/v1/responses", &stored);
    assert_eq!(status, 400, "{refused}");
    let message = refused["error"]["message"].as_str().unwrap();
    assert!(message.contains("not stored"), "{message}");
    assert!(message.contains("`store: false`"), "{message}");
}

fn names_are_understood_as_clients_write_them(cluster: &Cluster) {
    let mut body = greedy("Hi", 1);
    for name in [
        format!("openai/{MODEL}"),
        format!("{MODEL}:latest"),
        MODEL.to_uppercase(),
        format!("openai/{MODEL}:batch"),
    ] {
        body["model"] = name.as_str().into();
        let (status, answer) = cluster.post("/v1/chat/completions", &body);
        assert_eq!((status, &answer["model"]), (200, &json!(MODEL)), "{name}: {answer}");
    }
}

fn pages_that_are_allowed_may_ask(cluster: &Cluster) {
    let url = format!("{}/chat/completions", cluster.base());
    for (origin, is_allowed) in [("app://notes", true), ("http://evil.example", false)] {
        let asked = agent()
            .options(&url)
            .header("origin", origin)
            .header("access-control-request-method", "POST")
            .call()
            .unwrap();
        let answer = asked.headers().get("access-control-allow-origin");
        assert_eq!(answer.map(|allowed| allowed.as_bytes()), is_allowed.then_some(origin.as_bytes()));
        let response = agent()
            .post(&url)
            .header("origin", origin)
            .header("sec-fetch-site", "cross-site")
            .send_json(greedy("Hi", 1))
            .unwrap();
        assert_eq!(response.status().as_u16(), if is_allowed { 200 } else { 403 }, "{origin}");
    }
}
