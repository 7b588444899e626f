//! A conversation of a coding agent in the chat templates that models come with, which llama.cpp has for its own tests
//! (`models/templates`).

mod families;

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use pomona_common::protocol::control::TextBundle;
use pomona_text::{Call, ChatCheck, Conversation, EncodedChat, Message, ModelText, TemplateError, ToolCall};
use serde_json::{Map, Value, json};

const TOKENIZER: &str = r#"{"version":"1.0","truncation":null,"padding":null,"normalizer":null,"pre_tokenizer":null,"decoder":null,
    "added_tokens":[],"post_processor":null,"model":{"type":"BPE","vocab":{"a":0},"merges":[]}}"#;

/// Templates that omit earlier tool calls, or need Python.
const UNSUPPORTED_TEMPLATES: [&str; 6] = [
    "GigaChat3-10B-A1.8B",
    "GigaChat3.1-10B-A1.8B",
    "Kimi-K2-Instruct",
    "Kimi-K2-Thinking",
    "fireworks-ai-llama-3-firefunction-v2",
    "meetkai-functionary-medium-v3.2",
];

/// A question, two tool calls and their results.
fn agent_messages() -> [Message; 5] {
    let call = |id: &str, path: &str| ToolCall {
        id: id.into(),
        kind: "function",
        function: Call { name: "read_file".into(), arguments: json!({ "path": path }) },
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

fn read_file() -> Value {
    json!({ "type": "function", "function": { "name": "read_file", "description": "Reads a file.", "parameters": {
        "type": "object", "properties": { "path": { "type": "string", "description": "Which." } }, "required": ["path"],
    } } })
}

#[expect(clippy::expect_used, reason = "a test")]
fn templates() -> PathBuf {
    let folder =
        std::env::var_os("POMONA_TEST_VOCABULARIES").expect("the variable of `cargo xtask test slow`");
    PathBuf::from(folder).join("templates")
}

#[test]
#[ignore = "needs published templates: `cargo xtask test slow`"]
fn agent_requests_render_in_every_template() {
    let folder = templates();
    let tool = read_file();
    let messages = agent_messages();
    let (mut failed, mut rendered_ones) = (Vec::new(), 0);
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        let Some(name) = name.strip_suffix(".jinja").filter(|name| !UNSUPPORTED_TEMPLATES.contains(name))
        else {
            continue;
        };
        let bundle = TextBundle {
            tokenizer_json: TOKENIZER.into(),
            chat_template: fs::read_to_string(&path).unwrap(),
            stop_tokens: Vec::new(),
            bos_token: "<s>".into(),
            eos_token: "</s>".into(),
            add_bos: false,
            vocab: 1,
        };
        failed.extend(ChatCheck::of(&bundle).fault().map(|fault| format!("{name}, at a pull: {fault}")));

        let text = ModelText::new(bundle).unwrap();
        let rendered = text.render_chat(&Conversation {
            messages: &messages,
            tools: std::slice::from_ref(&tool),
            callable: None,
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
                let lost: Vec<&str> =
                    parts.into_iter().filter(|part| !rendered.text.contains(part)).collect();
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

/// A model with one token for each character.
fn with_template(chat_template: String) -> ModelText {
    let characters: BTreeSet<char> = ('\0'..='~').chain(chat_template.chars()).collect();
    let numbered = characters.iter().zip(0u32..);
    let vocab: Map<String, Value> =
        numbered.map(|(character, id)| (character.to_string(), id.into())).collect();
    let tokenizer = json!({ "version": "1.0", "decoder": { "type": "Fuse" },
        "model": { "type": "BPE", "vocab": vocab, "merges": [] } });
    ModelText::new(TextBundle {
        tokenizer_json: tokenizer.to_string().into_bytes(),
        chat_template,
        stop_tokens: Vec::new(),
        bos_token: "<s>".into(),
        eos_token: "</s>".into(),
        add_bos: false,
        vocab: characters.len() as u32,
    })
    .unwrap()
}

fn encode(model: &ModelText, messages: &[Message]) -> EncodedChat {
    let conversation = Conversation {
        messages,
        tools: &[read_file()],
        callable: None,
        required: None,
        variables: &Map::new(),
        grammar: None,
    };
    let rendered = model.render_chat(&conversation).unwrap();
    model.encode_chat(&conversation, &rendered.text).unwrap()
}

#[test]
#[ignore = "needs published templates: `cargo xtask test slow`"]
fn later_prompts_share_the_boundaries_of_real_templates() {
    let folder = templates();
    let mut tool_loop = agent_messages();
    tool_loop[0].content = "Rules of the orchard. ".repeat(20);
    let other_conversation = [tool_loop[0].clone(), Message::new("user", "And apples?")];
    let answered = [Message::new("assistant", "Both."), Message::new("user", "Sure?")];
    let next_question = [&tool_loop[..], &answered].concat();
    let next_call = [&tool_loop[..], &tool_loop[2..]].concat();
    for (name, answer_start, generation_prompt) in [
        ("Qwen3.5-4B", "<|im_start|>assistant", "<|im_start|>assistant\n<think>\n"),
        ("Qwen3-Coder", "<|im_start|>assistant", "<|im_start|>assistant\n"),
        ("openai-gpt-oss-120b", "<|start|>assistant", "<|start|>assistant"),
        ("muse-glimmer", "<|start|>assistant", "<|start|>assistant"),
        ("GLM-4.7-Flash", "<|assistant|>", "<|assistant|><think>"),
        ("poolside-Laguna-XS-2.1", "<assistant>", "<assistant>\n</think>"),
        ("LFM2.5-8B-A1B", "<|im_start|>assistant", "<|im_start|>assistant\n"),
        // Gemma 2 folds the system prompt into the first user turn.
        ("google-gemma-2-2b-it", "<start_of_turn>model", "<start_of_turn>model\n"),
        // Gemma 4's turn goes on after a result, so only the last token is left.
        ("google-gemma-4-31B-it", "<|turn>model", ">"),
    ] {
        let model = with_template(fs::read_to_string(folder.join(format!("{name}.jinja"))).unwrap());
        let EncodedChat { ids, boundaries, .. } = encode(&model, &tool_loop);
        assert_eq!(boundaries.len(), 3, "{name}: {boundaries:?}");
        let after = |nth: usize| model.text_of(&ids[boundaries[nth] as usize..]);
        assert!(after(0).trim_start().starts_with("Which pears"), "{name}: {}", after(0));
        assert!(after(1).starts_with(answer_start), "{name}: {}", after(1));
        assert_eq!(after(2), generation_prompt, "{name}");
        let later: [&[Message]; 3] = [&other_conversation, &next_question, &next_call];
        for (boundary, later) in boundaries.iter().zip(later) {
            let prefix = &ids[..*boundary as usize];
            assert!(encode(&model, later).ids.starts_with(prefix), "{name}: {boundary}");
        }
        let first_turn = encode(&model, &tool_loop[..2]);
        assert_eq!(first_turn.boundaries, boundaries[..2], "{name}");
    }
}

/// Turns of a session with interruptions, reminders, and answers that were cut.
fn untidy_session() -> Vec<Message> {
    let [system, question, calls, first, second] = agent_messages();
    let only_reasoning = Message { reasoning_content: "Hm.".into(), ..Message::new("assistant", "") };
    let tool_loop = [calls, first, second];
    [
        &[system, question][..],
        &tool_loop,
        &[Message::new("user", "Stop, take plums."), only_reasoning],
        &[Message::new("user", "Go on."), Message::new("user", "Quickly.")],
        &tool_loop,
        &[Message::new("system", "A reminder."), Message::new("assistant", "Done.")],
        &[Message::new("assistant", "Really."), Message::new("user", "Thanks.")],
    ]
    .concat()
}

/// Valid definitions that templates fail on.
fn untidy_tools() -> [Value; 2] {
    let properties = json!({
        "litres": { "type": "integer", "enum": [5, 10], "default": 5 },
        "note": { "type": ["string", "null"] },
        "rows": { "type": "array" },
        "when": { "oneOf": [{ "type": "string" }, { "type": "null" }], "default": null },
        "tree": { "$ref": "#/$defs/tree" },
        "anything": true,
    });
    [
        json!({ "type": "function", "function": { "name": "prune" } }),
        json!({ "type": "function", "function": { "name": "water", "parameters": { "properties": properties } } }),
    ]
}

fn prompt(model: &ModelText, messages: &[Message], tools: &[Value]) -> Result<String, TemplateError> {
    let variables = Map::from_iter([("reasoning_effort".to_owned(), "xhigh".into())]);
    let conversation = Conversation {
        messages,
        tools,
        callable: None,
        required: None,
        variables: &variables,
        grammar: None,
    };
    Ok(model.render_chat(&conversation)?.text)
}

#[test]
#[ignore = "needs published templates: `cargo xtask test slow`"]
fn every_template_accepts_an_irregular_conversation() {
    let (session, tools) = (untidy_session(), untidy_tools());
    let (mut failed, mut count) = (Vec::new(), 0);
    for entry in fs::read_dir(templates()).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_string_lossy();
        if path.extension().is_none_or(|end| end != "jinja") || UNSUPPORTED_TEMPLATES.contains(&&*name) {
            continue;
        }
        count += 1;
        let model = with_template(fs::read_to_string(&path).unwrap());
        for end in 1..=session.len() {
            let messages = &session[..end];
            let is_lost =
                |text: &str, turn: &Message| turn.role != "assistant" && !text.contains(&turn.content);
            match prompt(&model, messages, &tools) {
                Err(error) => failed.push(format!("{name}, {end} messages: {error}")),
                Ok(text) if messages.iter().any(|turn| is_lost(&text, turn)) => {
                    failed.push(format!("{name}, {end} messages: one is lost"));
                }
                Ok(_) => {}
            }
        }
    }
    assert!(failed.is_empty(), "{}", failed.join("\n"));
    assert!(count > 40, "{count}");
}

#[test]
#[ignore = "needs published templates: `cargo xtask test slow`"]
fn adapted_prompts_are_prefix_stable_for_any_line_ending() {
    let (mut session, tools) = (untidy_session(), untidy_tools());
    // Templates themselves drop the reasoning of earlier questions.
    session.iter_mut().for_each(|turn| turn.reasoning_content.clear());
    for name in [
        "mistralai-Ministral-3-14B-Reasoning-2512",
        "meta-llama-Llama-3.1-8B-Instruct",
        "openai-gpt-oss-120b",
        "Qwen3-Coder",
        "google-gemma-2-2b-it",
    ] {
        let source = fs::read_to_string(templates().join(format!("{name}.jinja"))).unwrap();
        let windows = with_template(source.replace('\n', "\r\n"));
        let model = with_template(source);
        let whole = prompt(&model, &session, &tools).unwrap();
        assert_eq!(prompt(&windows, &session, &tools).unwrap(), whole, "{name}");
        let is_request =
            |end: &usize| session[*end].role == "assistant" && session[end - 1].role != "assistant";
        for end in (2..session.len()).filter(is_request) {
            let last = &session[end - 1].content;
            let earlier = prompt(&model, &session[..end], &tools).unwrap();
            let shared = &earlier[..earlier.rfind(last).unwrap() + last.len()];
            assert!(whole.starts_with(shared), "{name}, {end} messages");
        }
    }
}
