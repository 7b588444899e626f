//! One request, written in each of the three protocols.

use serde::Deserialize;
use serde_json::{Value, json};

/// Base64 of a picture of 1 MB. Text models never decode it.
const PICTURE_CHARACTERS: usize = 1_333_336;
const PDF: &str =
    "JVBERi0xLjEKMSAwIG9iajw8L1R5cGUvQ2F0YWxvZz4+ZW5kb2JqCnRyYWlsZXI8PC9Sb290IDEgMCBSPj4KJSVFT0Y=";
const MAX_TOKENS: u32 = 2000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Protocol {
    Chat,
    Messages,
    Responses,
}

impl Protocol {
    pub(super) const ALL: [Self; 3] = [Self::Chat, Self::Messages, Self::Responses];

    pub(super) fn path(self) -> &'static str {
        match self {
            Self::Chat => "/v1/chat/completions",
            Self::Messages => "/v1/messages",
            Self::Responses => "/v1/responses",
        }
    }

    /// Returns the body with more turns in its conversation.
    pub(super) fn extended(self, body: &Value, turns: Vec<Value>) -> Value {
        let mut body = body.clone();
        let field = if self == Self::Responses { "input" } else { "messages" };
        body[field].as_array_mut().unwrap().extend(turns);
        body
    }

    /// Translates a chat message. Its parts may be `{"type": "png"}` and `{"type": "pdf"}`.
    pub(super) fn turns(self, message: &Value) -> Vec<Value> {
        let content = match &message["content"] {
            Value::Array(parts) => parts.iter().map(|part| self.part(part)).collect(),
            text => text.clone(),
        };
        let id = &message["tool_call_id"];
        match (self, message["role"].as_str().unwrap()) {
            (Self::Messages, "assistant") => vec![json!({ "role": "assistant", "content": blocks(message) })],
            (Self::Responses, "assistant") => items(message),
            (Self::Messages, "tool") => {
                let result = json!({ "type": "tool_result", "tool_use_id": id, "content": content });
                vec![json!({ "role": "user", "content": [result] })]
            }
            (Self::Responses, "tool") => {
                vec![json!({ "type": "function_call_output", "call_id": id, "output": content })]
            }
            _ => {
                let mut message = message.clone();
                message["content"] = content;
                vec![message]
            }
        }
    }

    fn part(self, part: &Value) -> Value {
        let kind = part["type"].as_str().unwrap();
        let (media_type, data) = match kind {
            "png" => ("image/png", "iVBORw0KGgoA".to_owned() + &"A".repeat(PICTURE_CHARACTERS)),
            "pdf" => ("application/pdf", PDF.to_owned()),
            _ if self == Self::Responses => return json!({ "type": "input_text", "text": part["text"] }),
            _ => return part.clone(),
        };
        let url = format!("data:{media_type};base64,{data}");
        let source = json!({ "type": "base64", "media_type": media_type, "data": data });
        match (self, kind) {
            (Self::Chat, "png") => json!({ "type": "image_url", "image_url": { "url": url } }),
            (Self::Chat, _) => {
                json!({ "type": "file", "file": { "filename": "plan.pdf", "file_data": url } })
            }
            (Self::Messages, "png") => json!({ "type": "image", "source": source }),
            (Self::Messages, _) => json!({ "type": "document", "source": source }),
            (Self::Responses, "png") => json!({ "type": "input_image", "image_url": url }),
            (Self::Responses, _) => json!({ "type": "input_file", "filename": "plan.pdf", "file_data": url }),
        }
    }

    fn tool(self, function: &Value) -> Value {
        let mut tool = function.as_object().unwrap().clone();
        match self {
            Self::Chat => return json!({ "type": "function", "function": function }),
            Self::Messages => {
                let schema = tool.remove("parameters").unwrap();
                tool.insert("input_schema".into(), schema)
            }
            Self::Responses => tool.insert("type".into(), "function".into()),
        };
        tool.into()
    }
}

/// The elements of an array that may be absent.
pub(super) fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn blocks(message: &Value) -> Vec<Value> {
    let thinking = message["reasoning_content"].as_str();
    let thinking = thinking.map(|text| json!({ "type": "thinking", "thinking": text, "signature": "" }));
    let text = message["content"].as_str().map(|text| json!({ "type": "text", "text": text }));
    let calls = list(&message["tool_calls"]).iter().map(|call| {
        let function = &call["function"];
        let input: Value = serde_json::from_str(function["arguments"].as_str().unwrap()).unwrap();
        json!({ "type": "tool_use", "id": call["id"], "name": function["name"], "input": input })
    });
    thinking.into_iter().chain(text).chain(calls).collect()
}

fn items(message: &Value) -> Vec<Value> {
    let reasoning = message["reasoning_content"].as_str().map(|text| {
        json!({ "type": "reasoning", "summary": [], "content": [{ "type": "reasoning_text", "text": text }] })
    });
    let text = message["content"].as_str().map(|text| json!({ "role": "assistant", "content": text }));
    let calls = list(&message["tool_calls"]).iter().map(|call| {
        let (name, arguments) = (&call["function"]["name"], &call["function"]["arguments"]);
        json!({ "type": "function_call", "call_id": call["id"], "name": name, "arguments": arguments })
    });
    reasoning.into_iter().chain(text).chain(calls).collect()
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Request {
    pub(super) family: String,
    pub(super) system: Option<String>,
    /// Chat messages after the user's first one.
    pub(super) history: Vec<Value>,
    /// Functions as in a chat's `tools`.
    pub(super) tools: Vec<Value>,
    pub(super) requires_call: bool,
    /// JSON schema of the answer.
    pub(super) schema: Option<Value>,
    pub(super) stop: Option<Vec<String>>,
    pub(super) top_k: Option<u32>,
    pub(super) max_tokens: Option<u32>,
    pub(super) thinking_budget: Option<u32>,
}

impl Request {
    pub(super) fn body(&self, protocol: Protocol, question: &str, is_streamed: bool) -> Value {
        let system = self.system.as_ref().filter(|_| protocol == Protocol::Chat);
        let system = system.map(|text| json!({ "role": "system", "content": text }));
        let question = json!({ "role": "user", "content": question });
        let messages = system.iter().chain([&question]).chain(&self.history);
        let turns: Value = messages.flat_map(|message| protocol.turns(message)).collect();
        let max_tokens = self.max_tokens.unwrap_or(MAX_TOKENS);
        let schema = self.schema.as_ref();
        let mut body = match protocol {
            Protocol::Chat => json!({
                "messages": turns, "max_tokens": max_tokens, "stop": self.stop,
                "tool_choice": self.requires_call.then_some("required"),
                "response_format": schema.map(|schema| json!({ "type": "json_schema", "json_schema": { "name": "a", "schema": schema } })),
            }),
            Protocol::Messages => json!({
                "messages": turns, "max_tokens": max_tokens, "stop_sequences": self.stop, "system": self.system,
                "tool_choice": self.requires_call.then(|| json!({ "type": "any" })),
                "output_config": schema.map(|schema| json!({ "format": { "type": "json_schema", "schema": schema } })),
                "thinking": match self.thinking_budget {
                    Some(tokens) => json!({ "type": "enabled", "budget_tokens": tokens }),
                    None => json!({ "type": "adaptive" }),
                },
            }),
            Protocol::Responses => json!({
                "input": turns, "max_output_tokens": max_tokens, "instructions": self.system,
                "tool_choice": self.requires_call.then_some("required"),
                "text": schema.map(|schema| json!({ "format": { "type": "json_schema", "name": "a", "schema": schema } })),
            }),
        };
        body["model"] = json!(self.family);
        body["stream"] = json!(is_streamed);
        body["top_k"] = json!(self.top_k);
        if !self.tools.is_empty() {
            body["tools"] = self.tools.iter().map(|tool| protocol.tool(tool)).collect();
        }
        body.as_object_mut().unwrap().retain(|_, value| !value.is_null());
        body
    }
}
