//! Tokenizers made from GGUF files against the tokens that the models' own tokenizers give: llama.cpp has both, for its
//! own tests (`models/ggml-vocab-*.gguf` with `.inp` and `.out`).

use std::fs;
use std::path::{Path, PathBuf};

use pomona_common::protocol::control::TextBundle;
use pomona_store::ModelFolder;
use pomona_store::gguf::{Gguf, MetaValue};
use pomona_store::import::{import_gguf, import_tokenizer};
use pomona_text::{Call, Conversation, Message, ModelText, ToolCall};
use serde_json::{Value, json};

/// With one score for all pieces, as files have it that were made without `tokenizer.model`.
const LIKE_CONVERTED: &str = "llama-spm*";
/// Between two texts of an `.inp` file.
pub(crate) const TEXT_SEPARATOR: &str = "\n__ggml_vocab_test__\n";

pub(crate) fn tokenizer_of(vocabulary: &Gguf) -> Vec<u8> {
    let folder = tempfile::tempdir().unwrap();
    import_tokenizer(vocabulary, folder.path()).unwrap();
    fs::read(folder.path().join("tokenizer.json")).unwrap()
}

fn text_of(vocabulary: &Gguf) -> ModelText {
    ModelText::new(TextBundle {
        tokenizer_json: tokenizer_of(vocabulary),
        chat_template: String::new(),
        stop_tokens: Vec::new(),
        bos_token: String::new(),
        eos_token: String::new(),
        add_bos: false,
        vocab: u32::MAX,
    })
    .unwrap()
}

pub(crate) fn published() -> PathBuf {
    let folder = std::env::var_os("POMONA_TEST_VOCABULARIES");
    PathBuf::from(folder.expect("the variable of `cargo xtask test slow`"))
}

#[test]
#[ignore = "needs published vocabularies: `cargo xtask test slow`"]
fn tokens_match_the_reference_tokenizers() {
    let folder = published();
    let (mut wrong, mut compared) = (Vec::new(), 0);
    for name in [
        "llama-bpe",
        "llama-spm",
        LIKE_CONVERTED,
        "gpt-2",
        "qwen2",
        "qwen35",
        "gemma-4",
        "starcoder",
        "refact",
        "command-r",
        "mpt",
        "deepseek-coder",
    ] {
        let file = name.trim_end_matches('*');
        let path = folder.join(format!("ggml-vocab-{file}.gguf"));
        let beside = |ending: &str| fs::read_to_string(format!("{}.{ending}", path.display())).unwrap();
        let (texts, tokens) = (beside("inp"), beside("out"));
        let mut vocabulary = Gguf::open(&path).unwrap();
        if name == LIKE_CONVERTED {
            let scores = vocabulary.meta.get_mut("tokenizer.ggml.scores").unwrap();
            *scores = MetaValue::Numbers(vec![-1000.0; 32_000]);
        }
        let model = text_of(&vocabulary);
        for (text, tokens) in texts.split(TEXT_SEPARATOR).zip(tokens.lines()) {
            let expected: Vec<u32> = tokens.split_whitespace().map(|id| id.parse().unwrap()).collect();
            let got = model.encode(text).unwrap();
            compared += 1;
            if got != expected {
                wrong.push(format!("{name} {text:?}: {got:?}, not {expected:?}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(compared >= 11 * 40, "{compared} texts");
}

fn tools() -> [Value; 2] {
    let edit = json!({
        "type": "object", "required": ["old"], "additionalProperties": false,
        "properties": { "old": { "type": "string" }, "all": { "type": "boolean" } },
    });
    let properties = json!({
        "path": { "type": "string", "description": "A path." },
        "mode": { "type": "string", "enum": ["a", "b"], "default": "a" },
        "lines": { "type": "integer", "default": 3, "nullable": true },
        "tags": { "type": "array", "items": { "type": "string" } },
        "edits": { "type": "array", "items": edit },
        "first": edit,
        "either": { "oneOf": [{ "type": "string", "description": "A name." }, { "type": "number", "default": 1 }] },
    });
    let tool = |name: &str, parameters: Value| json!({ "type": "function", "function": { "name": name, "description": "Does it.", "parameters": parameters } });
    [
        tool("read", json!({ "type": "object", "properties": properties, "required": ["path"] })),
        tool("now", json!({ "type": "object", "properties": {} })),
    ]
}

/// By letter: system, user, answer, call, parallel calls with a text, and the results of the first and second call.
fn message(letter: char) -> Message {
    let call = |name: &str| ToolCall {
        id: name.to_owned(),
        kind: "function",
        function: Call {
            name: name.into(),
            arguments: json!({ "path": "p", "lines": 2, "first": { "all": true, "old": [1, "a"] } }),
        },
    };
    let assistant = |text: &str, tool_calls: Vec<ToolCall>| Message {
        reasoning_content: "Hm.".to_owned(),
        tool_calls,
        ..Message::new("assistant", text)
    };
    let result =
        |id: &str| Message { tool_call_id: Some(id.to_owned()), ..Message::new("tool", "A \"result\".") };
    match letter {
        's' => Message::new("system", " Be brief. "),
        'u' => Message::new("user", "Why?\n"),
        'a' => assistant("Because.", Vec::new()),
        'c' => assistant("", vec![call("read")]),
        'p' => assistant("Both.", vec![call("read"), call("now")]),
        'r' => result("read"),
        _ => result("now"),
    }
}

#[test]
#[ignore = "needs published templates: `cargo xtask test slow`"]
fn templates_for_files_without_one_give_the_makers_prompts() {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("../engine/tests/gguf");
    let tools = tools();
    for (file, makers) in [
        ("qwen3_5_moe_ollama", "Qwen3.5-4B"),
        ("gemma4_moe_q4", "google-gemma-4-31B-it"),
        ("gpt_oss_ollama", "openai-gpt-oss-120b"),
    ] {
        let place = tempfile::tempdir().unwrap();
        import_gguf(&fixtures.join(format!("{file}.gguf")), place.path()).unwrap();
        let bundle = || ModelFolder::open(place.path()).unwrap().text().unwrap();
        let original = TextBundle {
            chat_template: fs::read_to_string(published().join(format!("templates/{makers}.jinja"))).unwrap(),
            ..bundle()
        };
        let models = [bundle(), original].map(|bundle| ModelText::new(bundle).unwrap());
        for turns in ["u", "suau", "sucr", "sucrau", "uprq", "uprqcr", "ucru", "suasu"] {
            let messages: Vec<Message> = turns.chars().map(message).collect();
            for (tools, variables) in [
                (&tools[..], json!({})),
                (&tools[..], json!({ "enable_thinking": true, "reasoning_effort": "low" })),
                (&tools[..0], json!({ "enable_thinking": false })),
            ] {
                let conversation = Conversation {
                    messages: &messages,
                    tools,
                    callable: None,
                    required: None,
                    variables: variables.as_object().unwrap(),
                    grammar: None,
                };
                let [ours, theirs] =
                    models.each_ref().map(|model| model.render_chat(&conversation).unwrap().text);
                assert_eq!(ours, theirs, "{makers}, {turns}, {variables}");
            }
        }
    }
}
