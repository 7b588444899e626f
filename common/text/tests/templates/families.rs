//! Each family's published template: its prompts equal transformers', and the calls that it writes are read back.

use std::fs;

use pomona_common::protocol::control::TextBundle;
use pomona_grammar::{Constraint, Vocabulary};
use pomona_text::{Call, Conversation, Message, ModelText, Part, Rendered, RequiredTool, ToolCall};
use serde_json::{Map, Value, json};

use super::templates;

/// Templates, each with the token that ends an answer with calls.
const FAMILIES: [(&str, &str); 10] = [
    ("GLM-4.7-Flash", "<|observation|>"),
    ("LFM2.5-8B-A1B", "<|im_end|>"),
    ("NVIDIA-Nemotron-3-Nano-30B-A3B-BF16", "<|im_end|>"),
    ("Qwen3.5-4B", "<|im_end|>"),
    ("ibm-granite-granite-4.0", "<|end_of_text|>"),
    ("ibm-granite-granite-4.1", "<|end_of_text|>"),
    ("inclusionai-ling-3.0-flash", "<|role_end|>"),
    ("muse-glimmer", "<|eot|>"),
    ("poolside-Laguna-S-2.1", "</assistant>"),
    ("poolside-Laguna-XS-2.1", "</assistant>"),
];
/// Special tokens within answers.
const MARKS: [&str; 6] =
    ["<|start|>", "<|message|>", "<|eom|>", "<|tool_call_start|>", "<|tool_call_end|>", "<|tool_call|>"];
/// Tags that a vocabulary may have as special tokens too.
const TAGS: [&str; 8] = [
    "<think>",
    "</think>",
    "<tool_call>",
    "</tool_call>",
    "<arg_key>",
    "</arg_key>",
    "<arg_value>",
    "</arg_value>",
];

/// Written by `make_prompts.py`.
fn golden() -> Value {
    serde_json::from_str(include_str!("prompts.json")).unwrap()
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// System prompt, question, two calls, their results, an answer and a question.
fn messages() -> Vec<Message> {
    let text = |value: &Value| value.as_str().map(str::to_owned);
    let call = |call: &Value| ToolCall {
        id: text(&call["id"]).unwrap(),
        kind: "function",
        function: Call {
            name: text(&call["function"]["name"]).unwrap(),
            arguments: call["function"]["arguments"].clone(),
        },
    };
    let message = |turn: &Value| Message {
        reasoning_content: text(&turn["reasoning_content"]).unwrap_or_default(),
        tool_calls: list(&turn["tool_calls"]).iter().map(call).collect(),
        tool_call_id: text(&turn["tool_call_id"]),
        name: text(&turn["name"]),
        ..Message::new(turn["role"].as_str().unwrap(), text(&turn["content"]).unwrap())
    };
    list(&golden()["messages"]).iter().map(message).collect()
}

fn thinking(is_on: bool) -> Value {
    json!({ "enable_thinking": is_on })
}

/// A model with a published template, whose tokens are bytes and some special ones.
struct Model {
    text: ModelText,
    tokenizer_json: Vec<u8>,
    tools: Vec<Value>,
}

impl Model {
    fn new(name: &str, special: &[&str]) -> Self {
        // The letters with which a vocabulary writes the 256 bytes.
        let letters = ('!'..='~').chain('¡'..='¬').chain('®'..='Ń');
        let vocab = letters.zip(0u32..).map(|(letter, id)| (letter.to_string(), id.into()));
        let vocab: Map<String, Value> = vocab.collect();
        let added = special.iter().zip(256u32..).map(|(content, id)| {
            json!({ "id": id, "content": content, "special": true,
                "single_word": false, "lstrip": false, "rstrip": false, "normalized": false })
        });
        let bytes = json!({ "type": "ByteLevel", "add_prefix_space": false, "trim_offsets": false });
        let tokenizer = json!({ "version": "1.0", "added_tokens": added.collect::<Vec<_>>(),
            "pre_tokenizer": bytes, "decoder": bytes, "model": { "type": "BPE", "vocab": vocab, "merges": [] } });
        let tokenizer_json = tokenizer.to_string().into_bytes();
        let text = ModelText::new(TextBundle {
            tokenizer_json: tokenizer_json.clone(),
            chat_template: fs::read_to_string(templates().join(format!("{name}.jinja"))).unwrap(),
            stop_tokens: Vec::new(),
            bos_token: "<s>".into(),
            eos_token: "</s>".into(),
            add_bos: false,
            vocab: 256 + special.len() as u32,
        });
        Self { text: text.unwrap(), tokenizer_json, tools: list(&golden()["tools"]).to_vec() }
    }

    fn render(&self, messages: &[Message], variables: &Value, required: Option<&RequiredTool>) -> Rendered {
        let conversation = Conversation {
            messages,
            tools: &self.tools,
            callable: None,
            required,
            variables: variables.as_object().unwrap(),
            grammar: None,
        };
        self.text.render_chat(&conversation).unwrap()
    }

    /// The prompt of the question, and the third message as the template writes it, up to the token `end`.
    fn own_answer(&self, messages: &[Message], end: &str) -> (Rendered, String) {
        let prompt = self.render(&messages[..2], &thinking(true), None);
        let whole = self.render(messages, &thinking(true), None).text;
        let (answer, _) = whole.strip_prefix(&prompt.text).unwrap().split_once(end).unwrap();
        (prompt, answer.to_owned())
    }

    /// Decodes and parses token by token. Returns the reasoning, the text and the calls.
    fn parse(&self, prompt: &Rendered, answer: &str) -> (String, String, Vec<Call>) {
        let mut parser = self.text.parser(&prompt.start, self.tools.clone().into());
        let (mut decoder, mut parts) = (self.text.answer(pomona_text::Decoding::default()), Vec::new());
        for token in self.text.encode(answer).unwrap() {
            parts.extend(parser.push(&decoder.push(token)));
        }
        parts.extend(parser.finish());
        let (mut reasoning, mut text, mut calls) = (String::new(), String::new(), Vec::new());
        for part in parts {
            match part {
                Part::Reasoning(more) => reasoning.push_str(&more),
                Part::Text(more) => text.push_str(&more),
                Part::Call(call) => calls.push(call),
                Part::CallStart(_) | Part::CallDelta(_) | Part::CallAbort => {}
            }
        }
        (reasoning, text, calls)
    }

    /// The beginning of an answer that the prompt's grammar allows.
    fn allowed(&self, prompt: &Rendered, answer: &str) -> String {
        let vocabulary = Vocabulary::new(&self.tokenizer_json).unwrap();
        let mut constraint = Constraint::new(&vocabulary, prompt.grammar.as_ref().unwrap(), &[]).unwrap();
        let tokens = |letter: &char| self.text.encode(&letter.to_string()).unwrap();
        answer.chars().take_while(|letter| constraint.accept(&tokens(letter)).is_ok()).collect()
    }
}

fn calls_of(message: &Message) -> Vec<Call> {
    message.tool_calls.iter().map(|call| call.function.clone()).collect()
}

fn fnv1a(text: &str) -> String {
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
    format!("{:016x}", text.bytes().fold(0xcbf2_9ce4_8422_2325, step))
}

#[test]
#[ignore = "needs published templates: `cargo xtask test slow`"]
fn prompts_equal_those_of_transformers() {
    let (golden, messages) = (golden(), messages());
    for (name, hashes) in golden["hashes"].as_object().unwrap() {
        let mut model = Model::new(name, &MARKS);
        for (case, hash) in list(&golden["cases"]).iter().zip(list(hashes)) {
            let count = |key: &str| case[key].as_u64().unwrap() as usize;
            model.tools = list(&golden["tools"])[..count("tools")].to_vec();
            let text = model.render(&messages[..count("messages")], &case["variables"], None).text;
            assert_eq!(*hash, fnv1a(&text), "{name}, {case}:\n{text}");
        }
    }
}

#[test]
#[ignore = "needs published templates: `cargo xtask test slow`"]
fn calls_and_reasoning_that_a_template_writes_are_read_back() {
    let messages = messages();
    // These templates show no calls, so the adapter writes them.
    let adapted = [("LFM2-8B-A1B", "<|im_end|>"), ("ibm-granite-granite-3.3-2B-Instruct", "<|end_of_text|>")];
    for (name, end) in FAMILIES.into_iter().chain(adapted) {
        let reasons = !name.contains("granite") && name != "LFM2-8B-A1B";
        let reasoning = if reasons { "Two files may tell." } else { "" };
        for special in [MARKS.to_vec(), [&MARKS[..], &TAGS[..]].concat()] {
            let model = Model::new(name, &special);
            let (prompt, answer) = model.own_answer(&messages[..5], end);
            let expected = (reasoning.to_owned(), String::new(), calls_of(&messages[2]));
            assert_eq!(model.parse(&prompt, &answer), expected, "{name}: {answer}");
        }
    }
}

/// A tool loop with one call, whose values every format spells as its grammar does.
fn one_call() -> Vec<Message> {
    let mut messages = messages();
    messages.truncate(4);
    messages[2].tool_calls.truncate(1);
    messages[2].tool_calls[0].function.arguments = json!({ "path": "a <b>", "lines": 735 });
    messages
}

#[test]
#[ignore = "needs published templates: `cargo xtask test slow`"]
fn forced_calls_have_the_format_of_the_template() {
    let messages = one_call();
    for (name, end) in FAMILIES {
        let model = Model::new(name, &MARKS);
        // LFM2's grammar has JSON's quotes.
        let answer = model.own_answer(&messages, end).1.replace('\'', "\"");
        let free = model.render(&messages[..2], &thinking(false), None).text;
        for required in [RequiredTool::Any, RequiredTool::Named("read".into())] {
            let prompt = model.render(&messages[..2], &thinking(false), Some(&required));
            let opening = prompt.text.strip_prefix(&free).unwrap();
            assert!(answer.contains(opening), "{name}: {opening} in {answer}");
            let (_, rest) = answer.rsplit_once(opening).unwrap();
            let allowed = model.allowed(&prompt, rest);
            assert_eq!(model.parse(&prompt, &allowed).2, calls_of(&messages[2]), "{name}: {allowed}");
            let wrong = model.allowed(&prompt, &rest.replace("735", "many"));
            assert!(!wrong.contains("many"), "{name}: {wrong}");
        }
    }
}

#[test]
#[ignore = "needs published templates: `cargo xtask test slow`"]
fn a_forced_call_keeps_the_cached_prefix() {
    let messages = messages();
    for (name, _) in FAMILIES {
        let model = Model::new(name, &MARKS);
        let free = model.render(&messages, &thinking(true), None).text;
        let forced = model.render(&messages, &thinking(true), Some(&RequiredTool::Any)).text;
        let (history, _) = free.rsplit_once("Sure?").unwrap();
        let rest = forced.strip_prefix(history);
        let is_closed = |rest: &str| rest.contains("</think>") || !rest.contains("<think>");
        assert!(rest.is_some_and(is_closed), "{name}: {forced}");
    }
}

#[test]
#[ignore = "needs published templates: `cargo xtask test slow`"]
fn strict_tools_allow_only_valid_calls_with_key_tags() {
    let messages = one_call();
    let has_key_tags = |name: &str| ["GLM", "ling", "Laguna"].iter().any(|part| name.contains(part));
    for (name, end) in FAMILIES.into_iter().filter(|(name, _)| has_key_tags(name)) {
        let mut model = Model::new(name, &MARKS);
        model.tools[0]["function"]["strict"] = true.into();
        let (prompt, answer) = model.own_answer(&messages, end);
        assert_eq!(model.allowed(&prompt, &answer), answer, "{name}");
        let wrong = model.allowed(&prompt, &answer.replace("735", "many"));
        assert!(!wrong.contains("many"), "{name}: {wrong}");
    }
}

#[test]
#[ignore = "needs published templates: `cargo xtask test slow`"]
fn muse_glimmer_gets_its_effort_and_its_tools_once() {
    let mut model = Model::new("muse-glimmer", &MARKS);
    let mut messages = messages();
    messages.push(Message::new("system", "A reminder."));
    for (effort, strength) in [("none", "low"), ("medium", "medium"), ("max", "xhigh"), ("other", "high")] {
        let text = model.render(&messages, &json!({ "reasoning_effort": effort }), None).text;
        assert!(text.contains(&format!("Reasoning strength: {strength}.")), "{effort}: {text}");
        assert_eq!(text.matches("// Function schemas").count(), 1, "{text}");
    }
    model.tools.clear();
    let prompt = model.render(&messages[..2], &thinking(false), None);
    assert!(prompt.text.ends_with("<|start|>assistant to=user<|message|>"), "{}", prompt.text);
    assert_eq!(model.parse(&prompt, "Both.").1, "Both.");
}
