//! A conversation of a coding agent in the chat templates that models come with, which llama.cpp has for its own tests
//! (`models/templates`).
#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "a test")]

use std::fs;
use std::path::PathBuf;

use pomona_common::protocol::control::TextBundle;
use pomona_text::{Call, Conversation, Message, ModelText, ToolCall};
use serde_json::{Map, json};

const TOKENIZER: &str = r#"{"version":"1.0","truncation":null,"padding":null,"normalizer":null,"pre_tokenizer":null,"decoder":null,
    "added_tokens":[],"post_processor":null,"model":{"type":"BPE","vocab":{"a":0},"merges":[]}}"#;

/// Templates that omit earlier tool calls, or need Python.
const UNSUPPORTED_TEMPLATES: [&str; 9] = [
    "GigaChat3-10B-A1.8B",
    "GigaChat3.1-10B-A1.8B",
    "Kimi-K2-Instruct",
    "Kimi-K2-Thinking",
    "LFM2-8B-A1B",
    "LFM2.5-Instruct",
    "fireworks-ai-llama-3-firefunction-v2",
    "ibm-granite-granite-3.3-2B-Instruct",
    "meetkai-functionary-medium-v3.2",
];

/// A question, two tool calls and their results.
fn agent_messages() -> [Message; 5] {
    let call = |id: &str, path: &str| ToolCall {
        id: id.into(),
        kind: "function",
        function: Call {
            name: "read_file".into(),
            arguments: json!({ "path": path }),
        },
    };
    let result = |id: &str, text: &str| Message {
        tool_call_id: Some(id.into()),
        name: Some("read_file".into()),
        ..Message::new("tool", text)
    };
    [
        Message::new("system", "Rules of the orchard."),
        Message::new("user", "Which pears are ripe?"),
        Message {
            reasoning_content: "Two files may tell.".into(),
            tool_calls: vec![call("call00001", "pears.txt"), call("call00002", "apples.txt")],
            ..Message::new("assistant", "")
        },
        result("call00001", "Conference"),
        result("call00002", "Boskoop"),
    ]
}

#[test]
fn agents_are_understood_in_every_template() {
    let Some(folder) = std::env::var_os("POMONA_TEST_VOCABULARIES").map(PathBuf::from) else {
        println!("SKIPPED templates: POMONA_TEST_VOCABULARIES is not set, run `cargo xtask test`");
        return;
    };
    let tool = json!({ "type": "function", "function": { "name": "read_file", "description": "Reads a file.", "parameters": {
        "type": "object", "properties": { "path": { "type": "string", "description": "Which." } }, "required": ["path"],
    } } });
    let messages = agent_messages();
    let (mut failed, mut rendered_ones) = (Vec::new(), 0);
    for entry in fs::read_dir(folder.join("templates")).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        let Some(name) = name
            .strip_suffix(".jinja")
            .filter(|name| !UNSUPPORTED_TEMPLATES.contains(name))
        else {
            continue;
        };
        let text = ModelText::new(TextBundle {
            tokenizer_json: TOKENIZER.into(),
            chat_template: fs::read_to_string(&path).unwrap(),
            stop_tokens: Vec::new(),
            bos_token: "<s>".into(),
            eos_token: "</s>".into(),
            add_bos: false,
            vocab: 1,
        })
        .unwrap();
        let rendered = text.render_chat(&Conversation {
            messages: &messages,
            tools: std::slice::from_ref(&tool),
            required: None,
            variables: &Map::new(),
            grammar: None,
        });
        match rendered {
            Err(error) => failed.push(format!("{name}: {error}")),
            Ok(rendered) => {
                rendered_ones += 1;
                let parts = [
                    "orchard",
                    "ripe",
                    "read_file",
                    "Which.",
                    "pears.txt",
                    "apples.txt",
                    "Conference",
                    "Boskoop",
                ];
                let lost: Vec<&str> = parts
                    .into_iter()
                    .filter(|part| !rendered.text.contains(part))
                    .collect();
                if !lost.is_empty() {
                    failed.push(format!("{name} without {lost:?}"));
                }
            }
        }
    }
    failed.sort();
    assert!(failed.is_empty(), "{}", failed.join("\n"));
    assert!(rendered_ones > 40, "{rendered_ones}");
}
