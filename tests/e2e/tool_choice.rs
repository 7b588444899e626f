//! What a turn may call changes no token of the prompt's start, and a forbidden tool is never called.

use pomona_tests::{Machine, post_to};
use serde_json::{Value, json};

use crate::families;

/// A call of `erase` in each family's format.
const CALLS: [(&str, &str); 6] = [
    ("qwen3", r#"<tool_call>{"name": "erase", "arguments": {}}</tool_call>"#),
    ("qwen3.5", "</think><tool_call>\n<function=erase>\n</function>\n</tool_call>"),
    ("llama3", r#"{"name": "erase", "parameters": {}}"#),
    ("gemma4", "<|tool_call>call:erase{}<tool_call|>"),
    ("ministral3", "[TOOL_CALLS]erase[ARGS]{}"),
    ("gpt-oss", "<|channel|>commentary to=functions.erase <|constrain|>json<|message|>{}"),
];

fn tool(name: &str) -> Value {
    json!({ "type": "function", "function": { "name": name, "description": "d", "parameters": { "type": "object" } } })
}

/// Tokens of the last prompt that are those of the one before, by the scripted engine's log.
fn shared_tokens(machine: &Machine) -> usize {
    let log = machine.log();
    let (_, last) = log.rsplit_once("prompt of ").unwrap();
    let mut numbers = last.split([' ', ',']).filter_map(|word| word.parse::<usize>().ok());
    numbers.next().unwrap() - numbers.next().unwrap()
}

#[test]
fn a_choice_of_tools_keeps_the_prefix_and_forbidden_calls_never_arrive() {
    let script = CALLS.map(|(family, call)| json!({ "after": format!("as {family}!"), "say": call }));
    let machine = families::start(&CALLS.map(|(family, _)| family), &script);
    let only_read =
        json!({ "type": "allowed_tools", "allowed_tools": { "mode": "auto", "tools": [tool("read")] } });

    for (family, _) in CALLS {
        let question = format!("{} Answer as {family}!", "Long ago. ".repeat(50));
        let ask = |choice: &Value| {
            let messages = json!([{ "role": "user", "content": question }]);
            let body = json!({ "model": family, "messages": messages, "tools": [tool("erase"), tool("read")], "tool_choice": choice });
            post_to(machine.node, "/v1/chat/completions", &body).1
        };
        let called =
            |answer: &Value| answer["choices"][0]["message"]["tool_calls"][0]["function"]["name"].clone();
        assert_eq!(called(&ask(&json!("auto"))), "erase", "{family}");

        // The scripted engine ignores grammars and biases, as a model must be expected to get around them.
        for choice in [json!("none"), only_read.clone()] {
            let answer = ask(&choice);
            assert_eq!(called(&answer), Value::Null, "{family} {choice}: {answer}");
            assert!(shared_tokens(&machine) > question.len(), "{family} {choice}");
        }
        assert!(ask(&only_read).to_string().contains("that `tool_choice` forbids"), "{family}");
    }
}

#[test]
fn a_deferred_tool_is_defined_where_it_is_loaded_and_can_be_called() {
    let call = "</think><tool_call>\n<function=fetch>\n<parameter=pages>\n2\n</parameter>\n</function>\n</tool_call>";
    let machine = families::start(&["qwen3.5"], &[json!({ "after": "Gets a page", "say": call })]);
    let search = json!({ "name": "search", "input_schema": { "type": "object" } });
    let schema = json!({ "type": "object", "properties": { "pages": { "type": "integer" } } });
    let fetch = json!({ "name": "fetch", "description": "Gets a page", "input_schema": schema, "defer_loading": true });
    let ask = |messages: &[Value], tools: Value| {
        let body = json!({ "model": "qwen3.5", "max_tokens": 200, "messages": messages, "tools": tools });
        let (status, answer) = post_to(machine.node, "/v1/messages", &body);
        assert_eq!(status, 200, "{answer}");
        answer
    };

    let question = "Long ago. ".repeat(50);
    let mut messages = vec![json!({ "role": "user", "content": question })];
    ask(&messages, json!([search]));
    let found = ["fetch", "gone"].map(|name| json!({ "type": "tool_reference", "tool_name": name }));
    messages.extend([
        json!({ "role": "assistant", "content": [{ "type": "tool_use", "id": "a", "name": "search", "input": {} }] }),
        json!({ "role": "user", "content": [{ "type": "tool_result", "tool_use_id": "a", "content": found }] }),
    ]);
    let answer = ask(&messages, json!([fetch, search]));
    assert!(shared_tokens(&machine) > question.len());
    assert_eq!(answer["content"][0]["input"], json!({ "pages": 2 }), "{answer}");
}
