//! Untidy histories, as each protocol has them.

use std::sync::Arc;

use pomona_text::Message;
use serde_json::{Value, json};

use crate::access::response_store::CallerStore;
use crate::request::completion::{CompletionRequest, Prompt};
use crate::request::images;

fn messages_of(mut request: CompletionRequest) -> Vec<Message> {
    match request.prompts.remove(0) {
        Prompt::Chat(messages) => messages,
        _ => panic!("not a chat"),
    }
}

fn body(field: &str, items: &Value) -> Vec<u8> {
    json!({ "model": "m", field: items }).to_string().into_bytes()
}

fn chat(messages: &Value) -> Vec<Message> {
    messages_of(crate::protocols::chat::parse_chat(&body("messages", messages)).unwrap())
}

fn anthropic(messages: &Value) -> Vec<Message> {
    messages_of(crate::protocols::messages::parse(&body("messages", messages)).unwrap())
}

fn responses(input: &Value) -> Vec<Message> {
    let store = CallerStore { store: Arc::default(), key: None };
    messages_of(crate::protocols::responses::parse(&body("input", input), &store).unwrap().0)
}

fn texts(messages: &[Message]) -> Vec<&str> {
    messages.iter().map(|message| message.content.as_str()).collect()
}

fn chat_call(id: &str, name: &str, arguments: &str) -> Value {
    json!({ "id": id, "type": "function", "function": { "name": name, "arguments": arguments } })
}

#[test]
fn arguments_become_objects_in_every_protocol() {
    for (sent, expected) in [
        ("", json!({})),
        (" \n", json!({})),
        (r#"{"a": 1}"#, json!({ "a": 1 })),
        (r#""{\"a\": 1}""#, json!({ "a": 1 })),
        (r#"{"a": "\ud83c"}"#, json!({ "a": "\u{fffd}" })),
        (r#"{"a": "pe"#, json!({ "invalid_arguments": r#"{"a": "pe"# })),
    ] {
        let block = json!({ "type": "tool_use", "id": "c", "name": "f", "input": sent });
        let item = json!({ "type": "function_call", "call_id": "c", "name": "f", "arguments": sent });
        let mut histories = vec![
            chat(&json!([{ "role": "assistant", "tool_calls": [chat_call("c", "f", sent)] }])),
            responses(&json!([item])),
        ];
        // An `input` that is text has been encoded once too often already.
        if !sent.starts_with('"') {
            histories.push(anthropic(&json!([{ "role": "assistant", "content": [block] }])));
        }
        for history in histories {
            assert_eq!(history[0].tool_calls[0].function.arguments, expected, "{sent}");
        }
    }
}

#[test]
fn assistant_turns_without_text_are_accepted() {
    let null = json!([{ "role": "assistant", "content": null }, { "role": "user", "content": "Go on" }]);
    for history in [chat(&null), anthropic(&null), responses(&null)] {
        assert_eq!(texts(&history), ["", "Go on"]);
    }
    let thought = json!({ "type": "thinking", "thinking": [{ "type": "text", "text": "Hm." }] });
    for message in [
        json!({ "role": "assistant", "content": null, "reasoning_content": "Hm." }),
        json!({ "role": "assistant", "reasoning_content": null, "reasoning": "Hm." }),
        json!({ "role": "assistant", "content": [thought] }),
    ] {
        assert_eq!(chat(&json!([message]))[0].reasoning_content, "Hm.");
    }
    let refusal = json!([{ "role": "assistant", "content": null, "refusal": "No." }]);
    assert_eq!(texts(&chat(&refusal)), ["No."]);
}

#[test]
fn lone_surrogates_are_replaced_and_pairs_kept() {
    let text = br#"["\ud83c", "\uDF50\ud83c\ud83c\udf50", "\\ud83c", "\ud83c\n"]"#;
    let expected = json!(["\u{fffd}", "\u{fffd}\u{fffd}🍐", "\\ud83c", "\u{fffd}\n"]);
    assert_eq!(crate::request::fields::json(text).unwrap(), expected);
    for broken in [&br#""\ud83c"#[..], br#""\ud83c\"#, br#""\ud8"#] {
        assert!(crate::request::fields::json(broken).is_err());
    }
}

#[test]
fn a_search_result_is_text() {
    let user = |part: Value| json!([{ "role": "user", "content": [part] }]);
    let found = json!({ "type": "search_result", "title": "T", "source": "S", "content": [{ "type": "text", "text": "pears" }] });
    assert_eq!(texts(&anthropic(&user(found))), ["T\nS\npears"]);
}

#[test]
fn server_side_tool_calls_are_dropped() {
    let blocks = json!([
        { "type": "server_tool_use", "id": "s", "name": "web_search", "input": {} },
        { "type": "web_search_tool_result", "tool_use_id": "s", "content": [] },
        { "type": "text", "text": "Found." },
    ]);
    let items = json!([{ "type": "mcp_call" }, { "role": "assistant", "content": "Found." }]);
    for history in [anthropic(&json!([{ "role": "assistant", "content": blocks }])), responses(&items)] {
        assert_eq!(texts(&history), ["Found."]);
    }
}

#[test]
fn response_items_merge_into_one_turn_before_tool_results() {
    let call = |id: &str| json!({ "type": "function_call", "call_id": id, "name": id, "arguments": "{}" });
    let output = |id: &str| json!({ "type": "function_call_output", "call_id": id, "output": id });
    let history = responses(&json!([
        call("a"),
        { "role": "assistant", "content": "And" },
        { "type": "reasoning", "summary": [{ "text": "Hm." }] },
        call("b"),
        output("b"),
        { "role": "user", "content": "Stop" },
        output("a"),
    ]));
    assert_eq!(texts(&history), ["And", "a", "b", "Stop"]);
    assert_eq!((history[0].tool_calls.len(), &*history[0].reasoning_content), (2, "Hm."));
}

#[test]
fn tool_results_with_duplicate_or_missing_ids_pair_in_order() {
    for id in [json!("same"), Value::Null] {
        let result = json!({ "role": "tool", "tool_call_id": id, "content": null });
        let calls = [chat_call("same", "first", "{}"), chat_call("same", "second", "{}")];
        let history = chat(&json!([{ "role": "assistant", "tool_calls": calls }, result, result]));
        let names: Vec<_> = history[1..].iter().map(|result| result.name.as_deref()).collect();
        assert_eq!(names, [Some("first"), Some("second")]);
        assert_eq!(history[2].tool_call_id.as_ref(), Some(&history[0].tool_calls[1].id));
    }
}

#[test]
fn tool_image_in_next_user_message_becomes_a_placeholder() {
    let image = json!({ "type": "image_url", "image_url": { "url": "data:image/png;base64,AA==" } });
    let mut history = chat(&json!([
        { "role": "assistant", "tool_calls": [chat_call("c", "screenshot", "{}")] },
        { "role": "tool", "tool_call_id": "c", "content": "" },
        { "role": "user", "content": [image] },
    ]));
    images::check_for_text_model(&history).unwrap();
    images::replace_all(&mut history);
    assert_eq!(history[2].content, images::NOTE);
}

#[test]
fn unknown_parts_give_their_text_or_a_note_in_every_protocol() {
    for (part, expected) in [
        (json!({ "type": "quote", "text": "Pears." }), "Pears."),
        (json!({ "type": "digest", "content": [{ "type": "line", "text": "A" }, "B"] }), "A\n\nB"),
        (json!({ "type": "hologram", "depth": 3 }), "[An item (hologram), which this model cannot read]"),
    ] {
        for role in ["user", "assistant"] {
            let turn = json!([{ "role": role, "content": [part] }]);
            for history in [chat(&turn), anthropic(&turn), responses(&turn)] {
                assert_eq!(texts(&history), [expected], "{role}");
            }
        }
        assert_eq!(texts(&responses(&json!([part]))), [expected]);
    }

    let untyped = json!([{ "role": "user", "content": [{ "text": "Pears." }] }]);
    assert!(crate::protocols::chat::parse_chat(&body("messages", &untyped)).is_err());
}

#[test]
fn a_subagent_of_codex_sees_its_task_but_no_encrypted_text() {
    let message = |text: &str| {
        let parts = json!([{ "type": "input_text", "text": "Task:" }, { "type": "encrypted_content", "encrypted_content": text }]);
        responses(&json!([{ "type": "agent_message", "author": "/root", "content": parts }]))
            .remove(0)
            .content
    };
    assert_eq!(message("Count the pears."), "Task:\n\nCount the pears.");
    assert_eq!(message("gAAAAABxyz"), "Task:\n\n[An item (encrypted_content), which this model cannot read]");
}

#[test]
fn unknown_calls_keep_their_results_and_a_result_still_needs_its_call() {
    let call = json!({ "type": "local_shell_call", "call_id": "c", "action": { "command": ["ls"] } });
    for result in [
        json!({ "type": "function_call_output", "call_id": "c", "output": "pears.txt" }),
        json!({ "type": "shell_call_output", "call_id": "c", "output": [{ "stdout": "pears.txt", "stderr": "" }] }),
    ] {
        let history =
            responses(&json!([call, { "type": "compaction", "encrypted_content": "gAAAAAB" }, result]));
        let made = &history[0].tool_calls[0].function;
        assert_eq!((&*made.name, &made.arguments), ("local_shell", &call["action"]));
        assert_eq!(
            texts(&history)[1..],
            ["pears.txt", "[An item (compaction), which this model cannot read]"]
        );

        let store = CallerStore { store: Arc::default(), key: None };
        assert!(crate::protocols::responses::parse(&body("input", &json!([result])), &store).is_err());
    }
}
