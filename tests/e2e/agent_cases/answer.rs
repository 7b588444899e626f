//! An answer of any protocol, streamed or not, as a client puts it together.

use pomona_rig::events;
use pomona_tests::agent;
use serde_json::{Value, json};

use super::request::{Protocol, list};

#[derive(Debug, Default)]
pub(super) struct Call {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) arguments: String,
}

impl Call {
    /// Broken arguments stay a string.
    pub(super) fn parsed(&self) -> Value {
        serde_json::from_str(&self.arguments).unwrap_or_else(|_| json!(self.arguments))
    }
}

#[derive(Debug, Default)]
pub(super) struct Answer {
    pub(super) text: String,
    pub(super) reasoning: String,
    pub(super) calls: Vec<Call>,
    /// In the words of chat completions.
    pub(super) finish: String,
    pub(super) argument_deltas: usize,
    /// The turns that a client appends to its conversation.
    pub(super) turns: Vec<Value>,
    /// The stream's events, or the whole body.
    pub(super) events: Vec<Value>,
    /// Number of the stream's comment lines.
    pub(super) comments: usize,
}

/// Fails for any status but 200, an error event, or an answer without an end.
pub(super) fn ask(port: u16, protocol: Protocol, body: &Value) -> Result<Answer, String> {
    // No Rust string holds a lone surrogate.
    let bytes = body.to_string().replace("@HALF_EMOJI@", "\\ud83c");
    let request = agent().post(format!("http://127.0.0.1:{port}{}", protocol.path()));
    let mut response =
        request.content_type("application/json").send(bytes).map_err(|error| error.to_string())?;
    let content = response.body_mut().read_to_string().map_err(|error| error.to_string())?;
    if response.status() != 200 {
        return Err(format!("{}: {content}", response.status()));
    }
    let events = if body["stream"] == true {
        events::parse(&content).map_err(|error| format!("{error:#}"))?
    } else {
        vec![serde_json::from_str(&content).map_err(|error| format!("{error}: {content}"))?]
    };
    let mut answer = Answer {
        comments: content.lines().filter(|line| line.starts_with(':')).count(),
        ..Answer::default()
    };
    for event in events {
        if event["error"].is_object() || event["response"]["error"].is_object() {
            return Err(event.to_string());
        }
        match protocol {
            Protocol::Chat => answer.read_chat(&event),
            Protocol::Messages => answer.read_messages(&event),
            Protocol::Responses => answer.read_responses(&event),
        }
        answer.events.push(event);
    }
    if answer.finish.is_empty() { Err(format!("an answer without an end: {content}")) } else { Ok(answer) }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn append(to: &mut Value, more: &Value) {
    if let Some(more) = more.as_str() {
        *to = json!(text(to).to_owned() + more);
    }
}

impl Answer {
    fn begin_call(&mut self, id: &Value, name: &Value) {
        self.calls.push(Call {
            id: text(id).to_owned(),
            name: text(name).to_owned(),
            arguments: String::new(),
        });
    }

    fn add_arguments(&mut self, more: &str) {
        if !more.is_empty() {
            self.calls.last_mut().expect("a call before its arguments").arguments += more;
            self.argument_deltas += 1;
        }
    }

    fn read_chat(&mut self, event: &Value) {
        let choice = &event["choices"][0];
        let message = choice.get("message").unwrap_or(&choice["delta"]);
        self.text += text(&message["content"]);
        self.reasoning += text(&message["reasoning_content"]);
        for call in list(&message["tool_calls"]) {
            if call["id"].is_string() {
                self.begin_call(&call["id"], &call["function"]["name"]);
            }
            self.add_arguments(text(&call["function"]["arguments"]));
        }
        if let Some(reason) = choice["finish_reason"].as_str() {
            self.finish = reason.to_owned();
            self.turns = vec![choice.get("message").cloned().unwrap_or_else(|| self.chat_message())];
        }
    }

    fn chat_message(&self) -> Value {
        let mut message =
            json!({ "role": "assistant", "content": (!self.text.is_empty()).then_some(&self.text) });
        if !self.reasoning.is_empty() {
            message["reasoning_content"] = json!(self.reasoning);
        }
        if !self.calls.is_empty() {
            let calls = self.calls.iter().map(|call| {
                json!({ "id": call.id, "type": "function", "function": { "name": call.name, "arguments": call.arguments } })
            });
            message["tool_calls"] = calls.collect();
        }
        message
    }

    fn read_messages(&mut self, event: &Value) {
        if self.turns.is_empty() {
            self.turns.push(json!({ "role": "assistant", "content": [] }));
        }
        for block in list(&event["content"]).iter().chain(event.get("content_block")) {
            self.turns[0]["content"].as_array_mut().unwrap().push(block.clone());
            self.text += text(&block["text"]);
            self.reasoning += text(&block["thinking"]);
            if block["type"] == "tool_use" {
                self.begin_call(&block["id"], &block["name"]);
                if event["type"] == "message" {
                    self.add_arguments(&block["input"].to_string());
                }
            }
        }
        let delta = event.get("delta").unwrap_or(event);
        if let Some(index) = event["index"].as_u64().filter(|_| event["type"] == "content_block_delta") {
            self.text += text(&delta["text"]);
            self.reasoning += text(&delta["thinking"]);
            self.add_arguments(text(&delta["partial_json"]));
            let block = &mut self.turns[0]["content"][index as usize];
            for field in ["text", "thinking", "signature"] {
                if let Some(more) = delta.get(field) {
                    append(&mut block[field], more);
                }
            }
            let input = self.calls.last().filter(|_| block["type"] == "tool_use").map(Call::parsed);
            if let Some(input) = input.filter(Value::is_object) {
                block["input"] = input;
            }
        }
        self.finish += match text(&delta["stop_reason"]) {
            "end_turn" | "stop_sequence" => "stop",
            "max_tokens" => "length",
            "tool_use" => "tool_calls",
            other => other,
        };
    }

    fn read_responses(&mut self, event: &Value) {
        match text(&event["type"]) {
            "" => list(&event["output"]).iter().for_each(|item| self.read_item(item)),
            "response.output_item.added" => self.read_item(&event["item"]),
            "response.output_text.delta" => self.text += text(&event["delta"]),
            "response.reasoning_text.delta" => self.reasoning += text(&event["delta"]),
            "response.function_call_arguments.delta" => self.add_arguments(text(&event["delta"])),
            _ => {}
        }
        let response = event.get("response").unwrap_or(event);
        self.finish += match text(&response["status"]) {
            "incomplete" => "length",
            "completed" if self.calls.is_empty() => "stop",
            "completed" => "tool_calls",
            _ => return,
        };
        self.turns = list(&response["output"]).to_vec();
    }

    fn read_item(&mut self, item: &Value) {
        let content: String = list(&item["content"]).iter().map(|part| text(&part["text"])).collect();
        match text(&item["type"]) {
            "reasoning" => self.reasoning += &content,
            "function_call" => {
                self.begin_call(&item["call_id"], &item["name"]);
                self.add_arguments(text(&item["arguments"]));
            }
            _ => self.text += &content,
        }
    }
}
