//! What clients assemble from the answers of a reciting model.

use futures_util::StreamExt;
use pomona_common::hex;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::CHATS;
use super::reciter::{PAUSE, RESUMED, Reciter, events, text_of};
use crate::request::completion::Protocol;

const ROWS: &str = "row 0 is ripe; row 1 is ripe; row 2 is ripe; row 3 is ripe; row 4 is ripe; row 5 is ripe";

/// The strings at a JSON pointer, in the events that have one.
fn strings<'a>(events: &'a [Value], pointer: &str) -> Vec<&'a str> {
    let found = events.iter().filter_map(|event| event.pointer(pointer)?.as_str());
    found.collect()
}

fn argument_deltas(protocol: Protocol, events: &[Value]) -> Vec<&str> {
    match protocol {
        Protocol::Chat => strings(events, "/choices/0/delta/tool_calls/0/function/arguments"),
        Protocol::Messages => strings(events, "/delta/partial_json"),
        _ => {
            let is_delta = |event: &&Value| event["type"] == "response.function_call_arguments.delta";
            let deltas = events.iter().filter(is_delta);
            deltas.filter_map(|event| event["delta"].as_str()).collect()
        }
    }
}

/// Whether a stream tells its client to run a call.
fn completes_a_call(events: &[Value]) -> bool {
    events.iter().any(|event| {
        event["choices"][0]["finish_reason"] == "tool_calls"
            || event["type"] == "content_block_stop"
            || event["type"] == "response.output_item.done"
    })
}

/// Fields of a stream with the tool `write`.
fn with_tool(protocol: Protocol) -> Value {
    let schema = json!({ "type": "object", "properties": { "text": { "type": "string" } } });
    let tool = match protocol {
        Protocol::Chat => {
            json!({ "type": "function", "function": { "name": "write", "parameters": schema } })
        }
        Protocol::Messages => json!({ "name": "write", "input_schema": schema }),
        _ => json!({ "type": "function", "name": "write", "parameters": schema }),
    };
    json!({ "tools": [tool], "stream": true })
}

fn call(arguments: &str) -> String {
    format!("<tool_call>\n{{\"name\": \"write\", \"arguments\": {arguments}}}\n</tool_call>")
}

/// Applies the events before the last one as OpenAI's SDKs do, and returns the output.
fn accumulate(events: &[Value]) -> Value {
    let mut output = Value::Null;
    for (number, event) in events[..events.len() - 1].iter().enumerate() {
        assert_eq!(event["sequence_number"], number);
        let index = event["output_index"].as_u64().unwrap_or_default() as usize;
        let mut append = |pointer: &str| match output[index].pointer_mut(pointer) {
            Some(Value::String(text)) => text.push_str(event["delta"].as_str().unwrap()),
            _ => panic!("a delta for a part that was never added: {event}"),
        };
        match event["type"].as_str().unwrap().trim_start_matches("response.") {
            "reasoning_text.delta" | "output_text.delta" => append("/content/0/text"),
            "function_call_arguments.delta" => append("/arguments"),
            "created" | "in_progress" => output = event["response"]["output"].clone(),
            "output_item.added" => output.as_array_mut().unwrap().push(event["item"].clone()),
            "content_part.added" => output[index]["content"] = json!([event["part"]]),
            "output_item.done" => output[index]["status"] = event["item"]["status"].clone(),
            _ => {}
        }
    }
    output
}

#[tokio::test(start_paused = true)]
async fn stream_events_match_final_output_across_heartbeats() {
    let call = call(&format!("{{\"text\": \"{ROWS}{PAUSE}!\"}}"));
    let model = Reciter::new(&format!("<think>Co{PAUSE}unt.</think>Twe{PAUSE}lve.{call}"));
    let events = model.ask(Protocol::Responses, &with_tool(Protocol::Responses)).await;
    let heartbeats = events.iter().filter(|event| event["type"] == "response.in_progress");
    assert_eq!(heartbeats.count(), 1 + 3);
    let output = &events.last().unwrap()["response"]["output"];
    assert_eq!(&accumulate(&events), output);
    let items = output.as_array().unwrap();
    assert_eq!(strings(items, "/type"), ["reasoning", "message", "function_call"]);
    assert_eq!(strings(items, "/content/0/text"), ["Count.", "Twelve."]);
}

#[tokio::test]
async fn response_has_the_required_open_responses_fields() {
    let mut fields = with_tool(Protocol::Responses);
    (fields["stream"], fields["top_p"]) = (false.into(), 0.7.into());
    fields["reasoning"] = json!({ "effort": "low" });
    let response = Reciter::new("Yes.").ask(Protocol::Responses, &fields).await.remove(0);
    for number in ["completed_at", "temperature", "presence_penalty", "frequency_penalty", "top_logprobs"] {
        assert!(response[number].is_number(), "{number}: {response}");
    }
    for null in ["/max_tool_calls", "/safety_identifier", "/prompt_cache_key", "/reasoning/summary"] {
        assert_eq!(response.pointer(null), Some(&Value::Null), "{null}");
    }
    assert_eq!(response["tools"][0]["strict"], false);
    assert_eq!(response["top_p"], 0.7);
    assert_eq!(response["text"]["format"]["type"], "text");
    assert_eq!(response["truncation"], "disabled");
    assert_eq!(response["service_tier"], "default");
}

#[tokio::test]
async fn functions_of_a_response_have_parameters_and_a_boolean_strict() {
    let bare = json!({ "type": "function", "name": "a", "strict": null });
    let parameters = json!({ "type": "object" });
    let full = json!({
        "type": "function", "name": "b", "description": "B", "parameters": parameters, "strict": true,
    });
    let namespace = json!({ "type": "namespace", "name": "n", "tools": [bare] });
    let search = json!({ "type": "web_search" });
    let fields = json!({ "tools": [bare, namespace, full, search] });
    let response = Reciter::new("Yes.").ask(Protocol::Responses, &fields).await.remove(0);

    let tools = &response["tools"];
    for tool in [&tools[0], &tools[1]["tools"][0]] {
        assert!(tool["strict"] == false && tool["parameters"].is_object(), "{response}");
    }
    assert_eq!((&tools[2], &tools[3]), (&full, &search));
}

#[tokio::test]
async fn streams_name_their_charset() {
    for protocol in CHATS {
        let fields = json!({ "stream": true });
        let response = Reciter::new("Yes.").send(protocol, &fields).await;
        assert_eq!(response.headers()["content-type"], "text/event-stream; charset=utf-8");
    }
}

#[tokio::test]
async fn unicode_line_breaks_in_a_stream_are_escaped() {
    let text = "Grüße\u{85}✅\\\u{2028}入力\u{2029}";
    let fields = json!({ "stream": true, "metadata": { "note": text } });
    let body = Reciter::new("Yes.").send(Protocol::Responses, &fields).await.into_body();
    let bytes = axum::body::to_bytes(body, usize::MAX).await.unwrap();
    let stream = std::str::from_utf8(&bytes).unwrap();

    assert!(!stream.contains(['\u{85}', '\u{2028}', '\u{2029}']) && stream.contains("入力"), "{stream}");
    assert_eq!(events(stream)[0]["response"]["metadata"]["note"], text);
}

#[tokio::test]
async fn long_arguments_stream_as_deltas_in_every_protocol() {
    let arguments = json!({ "text": format!("{ROWS}\n\"{ROWS}\"") });
    for protocol in CHATS {
        let model = Reciter::new(&call(&arguments.to_string()));
        let events = model.ask(protocol, &with_tool(protocol)).await;
        let deltas = argument_deltas(protocol, &events);
        assert!(deltas.len() > 3 && completes_a_call(&events), "{events:?}");
        assert_eq!(serde_json::from_str::<Value>(&deltas.concat()).unwrap(), arguments);
    }
}

#[tokio::test]
async fn arguments_keep_their_digits_without_streaming() {
    let digits = "123456789012345678901234567890";
    for protocol in [Protocol::Chat, Protocol::Responses] {
        let mut fields = with_tool(protocol);
        fields["stream"] = false.into();
        let model = Reciter::new(&call(&format!(r#"{{"row": {digits}}}"#)));
        let body = model.ask(protocol, &fields).await.remove(0).to_string();
        assert!(body.contains(digits), "{body}");
    }
}

#[tokio::test]
async fn the_input_of_a_custom_tool_streams_as_plain_text() {
    let model = Reciter::new(&call(&format!(r#"{{"input": "{ROWS}\n\"\\ \ud83c\udf50."}}"#)));
    let fields = json!({ "tools": [{ "type": "custom", "name": "write" }], "stream": true });
    let events = model.ask(Protocol::Responses, &fields).await;
    let (deltas, input) = (strings(&events, "/delta"), format!("{ROWS}\n\"\\ 🍐."));
    assert!(deltas.len() > 3, "{deltas:?}");
    assert_eq!(deltas.concat(), input);
    assert_eq!(strings(&events, "/response/output/0/input"), [input]);
}

#[tokio::test]
async fn truncated_or_malformed_tool_call_is_never_completed() {
    let whole = call(&json!({ "text": ROWS.repeat(2) }).to_string());
    for (protocol, limit, at_limit) in [
        (Protocol::Chat, "max_tokens", r#""finish_reason":"length""#),
        (Protocol::Messages, "max_tokens", r#""stop_reason":"max_tokens""#),
        (Protocol::Responses, "max_output_tokens", "response.incomplete"),
    ] {
        for (say, max_tokens, ending) in
            [(&whole[..], 180, at_limit), (&whole[..180], 400, "malformed tool call")]
        {
            let mut fields = with_tool(protocol);
            fields[limit] = max_tokens.into();
            let events = Reciter::new(say).ask(protocol, &fields).await;
            let arguments = argument_deltas(protocol, &events).concat();
            assert!(arguments.contains("row 4") && serde_json::from_str::<Value>(&arguments).is_err());
            assert!(!completes_a_call(&events), "{events:?}");
            assert!(json!(events).to_string().contains(ending), "{events:?}");
        }
    }
}

#[tokio::test]
async fn stop_strings_ignore_reasoning_and_tool_calls() {
    let model = Reciter::new("<think>An END is near.</think>Pick.END Made up.");
    let chat = model.ask(Protocol::Chat, &json!({ "stop": "END" })).await;
    assert_eq!(strings(&chat, "/choices/0/message/reasoning_content"), ["An END is near."]);
    assert_eq!(strings(&chat, "/choices/0/message/content"), ["Pick."]);
    let fields = json!({ "stop_sequences": ["END"], "stream": true });
    let events = model.ask(Protocol::Messages, &fields).await;
    assert_eq!(strings(&events, "/delta/thinking").concat(), "An END is near.");
    assert_eq!(strings(&events, "/delta/text").concat(), "Pick.");
    assert_eq!(strings(&events, "/delta/stop_sequence"), ["END"]);

    let model = Reciter::new(&format!("EN{}", call(r#"{"text": "THE END"}"#)));
    let mut fields = with_tool(Protocol::Chat);
    fields["stop"] = "END".into();
    let events = model.ask(Protocol::Chat, &fields).await;
    assert_eq!(strings(&events, "/choices/0/delta/content").concat(), "EN");
    assert_eq!(argument_deltas(Protocol::Chat, &events), [r#"{"text":"THE END"}"#]);
}

#[tokio::test]
async fn reasoning_ends_at_its_budget_and_is_counted_once() {
    let say = format!("<think>{}</think>Four.", "a".repeat(50));
    for (budget, max_tokens, answer) in [(20, 100, Some(RESUMED)), (70, 100, Some("Four.")), (20, 30, None)] {
        let model = Reciter::new(&say);
        let thinking = json!({ "type": "enabled", "budget_tokens": budget });
        let fields = json!({ "thinking": thinking, "max_tokens": max_tokens });
        let message = model.ask(Protocol::Messages, &fields).await.remove(0);
        assert_eq!(message["content"][1]["text"].as_str(), answer, "{message}");
        let requests = model.requests.lock().unwrap();
        assert_eq!(requests.len(), 1 + usize::from(answer == Some(RESUMED)));
        if let Some(rest) = requests.get(1) {
            let reasoning = message["content"][0]["thinking"].as_str().unwrap();
            assert!((20..=21).contains(&reasoning.len()), "{reasoning}");
            assert_eq!(text_of(&rest.resume), format!("<think>{reasoning}</think>"));
            assert_eq!(message["usage"]["input_tokens"], rest.prompt.len());
            assert_eq!(message["usage"]["output_tokens"], rest.resume.len() + RESUMED.len());
        }
    }
}

#[tokio::test]
async fn references_and_previous_response_id_rebuild_the_prompt() {
    let user = |text: &str| json!({ "role": "user", "content": text });
    for stream in [false, true] {
        let model = Reciter::new("<think>Count.</think>Twelve.");
        let ask = async |mut fields: Value| {
            fields["stream"] = stream.into();
            let mut last = model.ask(Protocol::Responses, &fields).await.pop().unwrap();
            if stream { last["response"].take() } else { last }
        };
        let first = ask(json!({ "instructions": "Only now." })).await;
        assert_eq!(first["store"], true);
        let [reasoning, text] = [0, 1].map(|index| first["output"][index]["id"].clone());
        let items = [json!({ "type": "item_reference", "id": reasoning }), json!({ "id": text })];
        ask(json!({ "input": [user("Hi"), items[0], items[1], user("More")] })).await;
        let prompt = "(user)Hi(assistant)Twelve.(user)More(assistant)";
        assert_eq!(model.last_prompt(), prompt);
        let second = ask(json!({ "previous_response_id": first["id"], "input": "More" })).await;
        assert_eq!(second["previous_response_id"], first["id"]);
        assert_eq!(model.last_prompt(), prompt);
        ask(json!({ "previous_response_id": second["id"], "input": "Bye" })).await;
        assert_eq!(model.last_prompt(), format!("{prompt}Twelve.(user)Bye(assistant)"));
    }
}

#[tokio::test]
async fn missing_stored_response_is_rejected_with_a_hint() {
    let model = Reciter::new("Twelve.");
    let first = model.ask(Protocol::Responses, &json!({ "store": false })).await.remove(0);
    assert_eq!(first["store"], false);
    for fields in [
        json!({ "previous_response_id": first["id"] }),
        json!({ "input": [{ "type": "item_reference", "id": first["output"][0]["id"] }] }),
    ] {
        let refusal = model.ask(Protocol::Responses, &fields).await;
        assert!(strings(&refusal, "/error/message").concat().contains("`store: false`"), "{refusal:?}");
    }
}

#[tokio::test]
async fn interrupted_stream_stores_partial_output() {
    let model = Reciter::new(ROWS);
    let response = model.send(Protocol::Responses, &json!({ "stream": true })).await;
    let frames = response.into_body().into_data_stream().take(4);
    let frames: Vec<_> = frames.map(Result::unwrap).collect().await;
    let events = events(&String::from_utf8_lossy(&frames.concat()));
    let fields = json!({ "previous_response_id": events[0]["response"]["id"], "input": "Stop" });
    model.ask(Protocol::Responses, &fields).await;
    assert_eq!(model.last_prompt(), "(user)Hi(assistant)row(user)Stop(assistant)");
}

#[tokio::test]
async fn only_the_input_of_an_accepted_request_is_stored() {
    let model = Reciter::new("Twelve.");
    let status = async |fields: Value| model.send(Protocol::Responses, &fields).await.status().as_u16();
    let item = json!({ "role": "user", "content": "Count." });
    let hash = Sha256::digest(item.to_string());
    let name = hex::encode(&hash[..16]);
    let reference = json!({ "input": [{ "id": name }] });
    let too_long = json!({ "input": [item], "instructions": "a".repeat(9 << 20) });
    assert_eq!(status(too_long).await, 400);
    assert_eq!(status(reference.clone()).await, 400);
    assert_eq!(status(json!({ "input": [item] })).await, 200);
    assert_eq!(status(reference).await, 200);
}

#[tokio::test]
async fn only_ignore_eos_lifts_the_loop_guard_of_a_model_without_stop_tokens() {
    for ignore_eos in [false, true] {
        let model = Reciter::new("abc");
        model.ask(Protocol::Chat, &json!({ "ignore_eos": ignore_eos })).await;
        let request = model.requests.lock().unwrap().remove(0);
        assert!(request.stop_tokens.is_empty());
        assert_eq!(request.hints.loop_guard, !ignore_eos);
    }
}
