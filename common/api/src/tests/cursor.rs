//! Cursor's request shapes on the chat route.

use pomona_common::Failure;
use serde_json::{Value, json};

use super::reciter::Reciter;
use crate::protocols::chat::parse_chat;
use crate::request::completion::{CompletionRequest, Protocol};

const PATCH: &str = "*** Begin Patch\n*** Add File: pear.py\n+print(\"ripe\\n\")\n+# a line that makes this call long enough to be streamed\n*** End Patch";

fn parse(mut body: Value) -> Result<CompletionRequest, Failure> {
    body["model"] = "m".into();
    parse_chat(body.to_string().as_bytes())
}

fn greeting() -> Value {
    json!([{ "role": "user", "content": "Hi" }])
}

fn nested_read() -> Value {
    json!({ "type": "function", "function": { "name": "read", "parameters": { "type": "object" } } })
}

fn apply_patch() -> Value {
    let format = json!({ "type": "grammar", "syntax": "lark", "definition": "start: begin hunk end" });
    json!({ "type": "custom", "name": "ApplyPatch", "description": "Edits files.", "format": format })
}

fn call(name: &str, arguments: &Value) -> String {
    let call = json!({ "name": name, "arguments": arguments });
    format!("<tool_call>\n{call}\n</tool_call>")
}

#[test]
fn input_and_flat_tools_equal_the_plain_chat() {
    let plain = parse(json!({
        "messages": [{ "role": "system", "content": "Be brief." }, { "role": "user", "content": "Hi" }],
        "tools": [nested_read()], "tool_choice": { "type": "function", "function": { "name": "read" } },
        "max_tokens": 7, "reasoning_effort": "low", "stream": true, "stream_options": { "include_usage": true },
    }));
    for choice in [
        json!({ "type": "function", "name": "read" }),
        json!({ "type": "function", "function": { "name": "read" } }),
    ] {
        let mixed = parse(json!({
            "instructions": "Be brief.", "messages": [],
            "input": [{ "role": "user", "content": [{ "type": "input_text", "text": "Hi" }] }],
            "tools": [{ "type": "function", "name": "read", "parameters": { "type": "object" } }],
            "tool_choice": choice, "max_output_tokens": 7, "reasoning": { "effort": "low" },
            "stream": true, "stream_options": { "include_usage": true },
            "store": false, "include": ["reasoning.encrypted_content"],
        }));
        assert_eq!(&mixed.unwrap(), plain.as_ref().unwrap());
    }
    let typed = parse(json!({ "input": "Hi", "text": { "format": { "type": "json_object" } } }));
    assert!(typed.unwrap().output.is_some());
}

#[test]
fn input_beside_messages_is_ignored() {
    let both = parse(json!({ "messages": greeting(), "input": "Bye" }));
    assert_eq!(both.unwrap(), parse(json!({ "messages": greeting() })).unwrap());
}

#[test]
fn custom_tool_shows_its_grammar_to_the_model() {
    let request = parse(json!({ "messages": greeting(), "tools": [nested_read(), apply_patch()] })).unwrap();
    assert_eq!(request.tools.definitions[0], nested_read());
    let function = &request.tools.definitions[1]["function"];
    assert_eq!(function["parameters"]["required"], json!(["input"]));
    let description = function["description"].as_str().unwrap();
    assert!(description.starts_with("Edits files.") && description.ends_with("start: begin hunk end"));
}

#[test]
fn raw_calls_in_the_history_become_the_models_arguments() {
    let history = |arguments: String| {
        let call = json!({ "id": "c1", "type": "function", "function": { "name": "ApplyPatch", "arguments": arguments } });
        json!([
            greeting()[0],
            { "role": "assistant", "tool_calls": [call] },
            { "role": "tool", "tool_call_id": "c1", "content": "Done" },
        ])
    };
    let written = history(json!({ "input": PATCH }).to_string());
    let expected = parse(json!({ "messages": written })).unwrap().prompts;
    let input = json!([
        greeting()[0],
        { "type": "function_call", "call_id": "c1", "name": "ApplyPatch", "arguments": PATCH },
        { "type": "function_call_output", "call_id": "c1", "output": "Done" },
    ]);
    for (field, conversation) in [("messages", history(PATCH.to_owned())), ("input", input)] {
        let request = parse(json!({ field: conversation, "tools": [apply_patch()] }));
        assert_eq!(request.unwrap().prompts, expected, "{field}");
    }
}

#[tokio::test]
async fn custom_tools_are_answered_as_functions_with_raw_text() {
    let said = [
        call("ApplyPatch", &json!({ "input": PATCH })),
        call("read", &json!({ "input": PATCH })),
        call("ApplyPatch", &json!({ "input": "a" })),
    ];
    for stream in [false, true] {
        let tools = [nested_read(), apply_patch()];
        let fields = json!({ "messages": null, "input": "Hi", "tools": tools, "stream": stream });
        let events = Reciter::new(&said.join("\n")).ask(Protocol::Chat, &fields).await;
        let mut calls = vec![(String::new(), String::new()); said.len()];
        for event in &events {
            let message = &event["choices"][0][if stream { "delta" } else { "message" }];
            for (nth, call) in message["tool_calls"].as_array().into_iter().flatten().enumerate() {
                let (name, text) = &mut calls[call["index"].as_u64().map_or(nth, |index| index as usize)];
                name.push_str(call["function"]["name"].as_str().unwrap_or_default());
                text.push_str(call["function"]["arguments"].as_str().unwrap());
            }
        }
        assert_eq!(calls[0], ("ApplyPatch".to_owned(), PATCH.to_owned()), "{events:?}");
        let arguments: Value = serde_json::from_str(&calls[1].1).unwrap();
        assert_eq!(arguments, json!({ "input": PATCH }));
        assert_eq!(calls[2], ("ApplyPatch".to_owned(), "a".to_owned()));
        assert_eq!(events.last().unwrap()["choices"][0]["finish_reason"], "tool_calls");
    }
}

#[tokio::test]
async fn bad_shapes_are_refused_with_their_field() {
    for (mut fields, param) in [
        (json!({ "input": 5 }), "input"),
        (json!({ "input": [{ "type": "function_call_output", "call_id": "c" }] }), "input[0]"),
        (json!({ "input": "Hi", "conversation": "c" }), "conversation"),
        (json!({ "input": "Hi", "previous_response_id": "r" }), "previous_response_id"),
        (json!({ "input": "Hi", "tools": [7, { "type": "custom", "name": "a" }] }), "tools[0].type"),
        (json!({ "input": "Hi", "tools": [apply_patch()], "tool_choice": 7 }), "tool_choice"),
    ] {
        fields["messages"] = Value::Null;
        let answer = Reciter::new("").ask(Protocol::Chat, &fields).await;
        assert_eq!(answer[0]["error"]["param"], param, "{answer:?}");
    }
}
