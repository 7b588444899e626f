//! One conversation with an image, in the words of each protocol.

use std::fs;
use std::path::Path;

use pomona_tests::batches::CHAT;
use pomona_tests::images::encode;
use pomona_tests::post_to;
use serde_json::{Value, json};

use super::QWEN;

pub(super) const QUESTION: &str = "Which colour?";
pub(super) const MAX_TOKENS: u32 = 24;
const TOOL: &str = "screenshot";
const CALL_ID: &str = "call_1";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    Chat,
    Responses,
    Messages,
    Ollama,
}

/// The message that has the image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    LastQuestion,
    EarlierQuestion,
    ToolResult,
}

pub(super) enum Image {
    Base64(String),
    Url(String),
}

impl Image {
    pub(super) fn read(file: &Path) -> Self {
        Self::Base64(encode(&fs::read(file).unwrap()))
    }

    fn url(&self) -> String {
        match self {
            Self::Base64(data) => format!("data:image/png;base64,{data}"),
            Self::Url(url) => url.clone(),
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Answer {
    pub(super) text: String,
    pub(super) prompt_tokens: u64,
    pub(super) unseen_images: Option<u64>,
}

/// Random weights write any bytes, and protocols and terminals differ in the spaces and controls that they keep.
pub(super) fn printable(text: &str) -> String {
    text.chars().filter(char::is_ascii_graphic).collect()
}

impl Protocol {
    pub(super) const ALL: [Self; 4] = [Self::Chat, Self::Responses, Self::Messages, Self::Ollama];

    pub(super) fn post(self, port: u16, place: Place, image: &Image) -> (u16, Value) {
        let path = match self {
            Self::Chat => CHAT,
            Self::Responses => "/v1/responses",
            Self::Messages => "/v1/messages",
            Self::Ollama => "/api/chat",
        };
        post_to(port, path, &self.body(place, image))
    }

    /// A request that must succeed.
    pub(super) fn ask(self, port: u16, place: Place, image: &Image) -> Answer {
        let (status, answer) = self.post(port, place, image);
        assert_eq!(status, 200, "{self:?}, {place:?}: {answer}");
        self.read(&answer)
    }

    pub(super) fn read(self, answer: &Value) -> Answer {
        let (text, counts): (&str, &[&str]) = match self {
            Self::Chat => ("/choices/0/message/content", &["prompt_tokens"]),
            Self::Responses => ("/output/0/content/0/text", &["input_tokens"]),
            Self::Messages => ("/content/0/text", &["input_tokens", "cache_read_input_tokens"]),
            Self::Ollama => ("/message/content", &["prompt_eval_count"]),
        };
        let usage = match self {
            Self::Ollama => answer,
            _ => &answer["usage"],
        };
        Answer {
            text: printable(answer.pointer(text).and_then(Value::as_str).unwrap_or_default()),
            prompt_tokens: counts.iter().map(|name| usage[*name].as_u64().unwrap()).sum(),
            unseen_images: usage["unseen_images"].as_u64(),
        }
    }

    pub(super) fn body(self, place: Place, image: &Image) -> Value {
        let said = |role: &str, text: &str| json!({ "role": role, "content": text });
        let messages = match place {
            Place::LastQuestion => vec![self.question(image)],
            Place::EarlierQuestion => {
                vec![self.question(image), said("assistant", "Red."), said("user", "Why?")]
            }
            Place::ToolResult => vec![said("user", QUESTION), self.call(), self.result(image)],
        };
        match self {
            Self::Chat | Self::Messages => {
                json!({ "model": QWEN, "messages": messages, "temperature": 0, "max_tokens": MAX_TOKENS })
            }
            Self::Responses => {
                json!({ "model": QWEN, "input": messages, "temperature": 0, "max_output_tokens": MAX_TOKENS })
            }
            Self::Ollama => json!({
                "model": QWEN, "messages": messages, "stream": false,
                "options": { "temperature": 0, "num_predict": MAX_TOKENS },
            }),
        }
    }

    fn question(self, image: &Image) -> Value {
        let kind = match self {
            Self::Ollama => {
                return json!({ "role": "user", "content": QUESTION, "images": [self.part(image)] });
            }
            Self::Responses => "input_text",
            Self::Chat | Self::Messages => "text",
        };
        json!({ "role": "user", "content": [self.part(image), { "type": kind, "text": QUESTION }] })
    }

    fn call(self) -> Value {
        match self {
            Self::Chat => json!({
                "role": "assistant", "content": null,
                "tool_calls": [{ "id": CALL_ID, "type": "function", "function": { "name": TOOL, "arguments": "{}" } }],
            }),
            Self::Responses => {
                json!({ "type": "function_call", "call_id": CALL_ID, "name": TOOL, "arguments": "{}" })
            }
            Self::Messages => json!({
                "role": "assistant", "content": [{ "type": "tool_use", "id": CALL_ID, "name": TOOL, "input": {} }],
            }),
            Self::Ollama => json!({
                "role": "assistant", "tool_calls": [{ "id": CALL_ID, "function": { "name": TOOL, "arguments": {} } }],
            }),
        }
    }

    fn result(self, image: &Image) -> Value {
        let parts = [self.part(image)];
        match self {
            Self::Chat => json!({ "role": "tool", "tool_call_id": CALL_ID, "content": parts }),
            Self::Responses => json!({ "type": "function_call_output", "call_id": CALL_ID, "output": parts }),
            Self::Messages => json!({
                "role": "user", "content": [{ "type": "tool_result", "tool_use_id": CALL_ID, "content": parts }],
            }),
            Self::Ollama => json!({ "role": "tool", "tool_name": TOOL, "content": "", "images": parts }),
        }
    }

    fn part(self, image: &Image) -> Value {
        match (self, image) {
            (Self::Chat, _) => json!({ "type": "image_url", "image_url": { "url": image.url() } }),
            (Self::Responses, _) => json!({ "type": "input_image", "image_url": image.url() }),
            (Self::Messages, Image::Base64(data)) => {
                json!({ "type": "image", "source": { "type": "base64", "media_type": "image/png", "data": data } })
            }
            (Self::Messages, Image::Url(url)) => {
                json!({ "type": "image", "source": { "type": "url", "url": url } })
            }
            (Self::Ollama, Image::Base64(text) | Image::Url(text)) => json!(text),
        }
    }
}

/// Anthropic's `count_tokens` for the conversation of [`Protocol::Messages`].
pub(super) fn count_tokens(port: u16, place: Place, image: &Image) -> (u16, Value) {
    let body = json!({ "model": QWEN, "messages": Protocol::Messages.body(place, image)["messages"] });
    post_to(port, "/v1/messages/count_tokens", &body)
}
