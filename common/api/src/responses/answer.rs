//! Answers as OpenAI's responses have them: a list of items, each with its events.

use pomona_text::Call;
use serde_json::{Map, Value, json};

use super::tools::{ClientTool, ClientTools};
use crate::answers::{Answers, Ending, Event, Piece};
use crate::completions::Running;
use crate::error::ErrorReply;
use crate::respond::{Format, WholeAnswer};
use crate::tools::arguments_text;
use crate::usage::total;

/// Fields of a response that repeat the request, with their defaults.
const REPEATED: [(&str, Value); 12] = [
    ("instructions", Value::Null),
    ("max_output_tokens", Value::Null),
    ("metadata", Value::Null),
    ("parallel_tool_calls", Value::Bool(true)),
    ("reasoning", Value::Null),
    ("service_tier", Value::Null),
    ("temperature", Value::Null),
    ("text", Value::Null),
    ("tool_choice", Value::Null),
    ("tools", Value::Null),
    ("top_p", Value::Null),
    ("truncation", Value::Null),
];

/// Writes the one answer of a request.
#[derive(Debug)]
pub(crate) struct ResponsesFormat {
    fields: Map<String, Value>,
    tools: ClientTools,
    /// Number of the next event.
    sequence: u64,
    /// Items that are complete.
    output: Vec<Value>,
    open: Option<OpenItem>,
    end: Option<Ending>,
}

/// An item whose text is still to come.
#[derive(Debug)]
struct OpenItem {
    is_reasoning: bool,
    text: String,
}

impl ResponsesFormat {
    pub(crate) fn new(fields: Map<String, Value>, tools: ClientTools) -> Self {
        Self {
            fields,
            tools,
            sequence: 0,
            output: Vec::new(),
            open: None,
            end: None,
        }
    }
}

impl Format for ResponsesFormat {
    fn whole(&self, answers: &Answers, choices: &[WholeAnswer]) -> Value {
        let Some(choice) = choices.first() else {
            return Value::Null;
        };
        let last = choice.pieces.len().saturating_sub(1);
        let status = |index| match choice.ending {
            Ending::Length if index == last => "incomplete",
            _ => "completed",
        };
        let item = |(index, piece): (usize, &Piece)| match piece {
            Piece::Reasoning(text) => text_item(&answers.running, index, true, text, status(index)),
            Piece::Text(text) => text_item(&answers.running, index, false, text, status(index)),
            Piece::Call(nth, call) => self.call_item(&answers.running, *nth, call, true),
        };
        let output = choice.pieces.iter().enumerate().map(item).collect();
        self.finished(answers, output, &choice.ending)
    }

    fn begin(&mut self, running: &Running) -> String {
        let response = self.response(running, "in_progress", &[]);
        let created = self.event("response.created", json!({ "response": response }));
        created + &self.event("response.in_progress", json!({ "response": response }))
    }

    fn event(&mut self, answers: &Answers, happened: Event) -> String {
        let running = &answers.running;
        match happened {
            Event::More { pieces, .. } => {
                let pieces = pieces.into_iter();
                pieces.map(|piece| self.piece(running, piece)).collect()
            }
            Event::End(_, ending) => {
                self.end = Some(ending);
                self.close(running)
            }
            Event::Complete => {
                let output = std::mem::take(&mut self.output);
                let ending = self.end.take().unwrap_or(Ending::Stop);
                let name = match ending {
                    Ending::Length => "response.incomplete",
                    _ => "response.completed",
                };
                let response = self.finished(answers, output, &ending);
                self.event(name, json!({ "response": response }))
            }
            Event::Failed(failure) => {
                let error = ErrorReply::from(&failure);
                let mut response = self.response(running, "failed", &self.output);
                response["error"] = json!({ "code": error.code, "message": error.message });
                self.event("response.failed", json!({ "response": response }))
            }
            Event::KeepAlive => {
                let response = self.response(running, "in_progress", &self.output);
                self.event("response.in_progress", json!({ "response": response }))
            }
        }
    }
}

impl ResponsesFormat {
    fn piece(&mut self, running: &Running, piece: Piece) -> String {
        match piece {
            Piece::Reasoning(text) => self.text(running, true, &text),
            Piece::Text(text) => self.text(running, false, &text),
            Piece::Call(nth, call) => self.call(running, nth, &call),
        }
    }

    fn text(&mut self, running: &Running, is_reasoning: bool, text: &str) -> String {
        let mut out = String::new();
        if self
            .open
            .as_ref()
            .is_none_or(|open| open.is_reasoning != is_reasoning)
        {
            out = self.close(running);
            let mut item = text_item(running, self.output.len(), is_reasoning, "", "in_progress");
            let id = item["id"].clone();
            let part = item["content"][0].take();
            item["content"] = json!([]);
            out.push_str(&self.item_event("response.output_item.added", json!({ "item": item })));
            if !is_reasoning {
                let fields = json!({ "item_id": id, "content_index": 0, "part": part });
                out.push_str(&self.item_event("response.content_part.added", fields));
            }
            self.open = Some(OpenItem {
                is_reasoning,
                text: String::new(),
            });
        }
        if let Some(open) = &mut self.open {
            open.text.push_str(text);
        }
        let (name, mut fields) = if is_reasoning {
            ("response.reasoning_text.delta", json!({}))
        } else {
            ("response.output_text.delta", json!({ "logprobs": [] }))
        };
        fields["item_id"] = item_id(running, self.output.len(), is_reasoning).into();
        fields["content_index"] = 0.into();
        fields["delta"] = text.into();
        out + &self.item_event(name, fields)
    }

    /// Ends the open item.
    fn close(&mut self, running: &Running) -> String {
        let Some(OpenItem { is_reasoning, text }) = self.open.take() else {
            return String::new();
        };
        let status = match self.end {
            Some(Ending::Length) => "incomplete",
            _ => "completed",
        };
        let item = text_item(running, self.output.len(), is_reasoning, &text, status);
        let id = &item["id"];
        let mut out = String::new();
        if is_reasoning {
            let fields = json!({ "item_id": id, "content_index": 0, "text": text });
            out.push_str(&self.item_event("response.reasoning_text.done", fields));
        } else {
            let fields = json!({ "item_id": id, "content_index": 0, "text": text, "logprobs": [] });
            out.push_str(&self.item_event("response.output_text.done", fields));
            let fields = json!({ "item_id": id, "content_index": 0, "part": item["content"][0] });
            out.push_str(&self.item_event("response.content_part.done", fields));
        }
        out + &self.done(item)
    }

    fn call(&mut self, running: &Running, nth: usize, call: &Call) -> String {
        let mut out = self.close(running);
        let item = self.call_item(running, nth, call, false);
        let id = item["id"].clone();
        out.push_str(&self.item_event("response.output_item.added", json!({ "item": item })));
        let item = self.call_item(running, nth, call, true);
        let (prefix, field) = if item["type"] == "custom_tool_call" {
            ("response.custom_tool_call_input", "input")
        } else {
            ("response.function_call_arguments", "arguments")
        };
        let text = &item[field];
        let delta = json!({ "item_id": id, "delta": text });
        out.push_str(&self.item_event(&format!("{prefix}.delta"), delta));
        let done = json!({ "item_id": id, "name": item["name"], field: text });
        out.push_str(&self.item_event(&format!("{prefix}.done"), done));
        out + &self.done(item)
    }

    fn done(&mut self, item: Value) -> String {
        let done = self.item_event("response.output_item.done", json!({ "item": item }));
        self.output.push(item);
        done
    }

    /// An event of the item that comes next in the output.
    fn item_event(&mut self, name: &str, mut fields: Value) -> String {
        fields["output_index"] = self.output.len().into();
        self.event(name, fields)
    }

    fn event(&mut self, name: &str, fields: Value) -> String {
        let mut data = json!({ "type": name, "sequence_number": self.sequence });
        self.sequence += 1;
        if let (Some(data), Value::Object(fields)) = (data.as_object_mut(), fields) {
            data.extend(fields);
        }
        format!("event: {name}\ndata: {data}\n\n")
    }

    /// The call of a tool under the name that the client knows; its arguments come later in a stream.
    fn call_item(&self, running: &Running, nth: usize, call: &Call, is_complete: bool) -> Value {
        let id = running.call_id(0, nth);
        let tool = self.tools.get(&call.name);
        let is_custom = tool.is_some_and(|tool| tool.is_custom);
        let (kind, prefix, field) = if is_custom {
            ("custom_tool_call", "ctc", "input")
        } else {
            ("function_call", "fc", "arguments")
        };
        let text = match (is_complete, is_custom) {
            (false, _) => String::new(),
            (true, true) => ClientTool::input(&call.arguments),
            (true, false) => arguments_text(&call.arguments),
        };
        let mut item = json!({
            "id": format!("{prefix}_{}_{id}", running.id),
            "type": kind,
            "status": if is_complete { "completed" } else { "in_progress" },
            "call_id": format!("call_{id}"),
            "name": tool.map_or(&call.name, |tool| &tool.name),
            field: text,
        });
        if let Some(namespace) = tool.and_then(|tool| tool.namespace.as_ref()) {
            item["namespace"] = namespace.as_str().into();
        }
        item
    }

    fn finished(&self, answers: &Answers, output: Vec<Value>, ending: &Ending) -> Value {
        let status = match ending {
            Ending::Length => "incomplete",
            _ => "completed",
        };
        let mut response = self.response(&answers.running, status, &output);
        if *ending == Ending::Length {
            response["incomplete_details"] = json!({ "reason": "max_output_tokens" });
        }
        let total = total(1, &answers.accountings());
        response["usage"] = json!({
            "input_tokens": total.prompt,
            "input_tokens_details": { "cached_tokens": total.cached },
            "output_tokens": total.answer,
            "output_tokens_details": { "reasoning_tokens": answers.reasoning_tokens() },
            "total_tokens": total.prompt + total.answer,
        });
        response
    }

    fn response(&self, running: &Running, status: &str, output: &[Value]) -> Value {
        let mut response = json!({
            "id": format!("resp_{}", running.id),
            "object": "response",
            "created_at": running.created_s,
            "status": status,
            "background": false,
            "error": null,
            "incomplete_details": null,
            "model": running.request.model,
            "output": output,
            "previous_response_id": null,
            "store": false,
            "usage": null,
        });
        for (name, default) in REPEATED {
            response[name] = self
                .fields
                .get(name)
                .filter(|value| !value.is_null())
                .cloned()
                .unwrap_or(default);
        }
        for (name, default) in [("tool_choice", json!("auto")), ("tools", json!([]))] {
            if response[name].is_null() {
                response[name] = default;
            }
        }
        response
    }
}

fn item_id(running: &Running, index: usize, is_reasoning: bool) -> String {
    let prefix = if is_reasoning { "rs" } else { "msg" };
    format!("{prefix}_{}_{index}", running.id)
}

fn text_item(running: &Running, index: usize, is_reasoning: bool, text: &str, status: &str) -> Value {
    let id = item_id(running, index, is_reasoning);
    if is_reasoning {
        let part = json!({ "type": "reasoning_text", "text": text });
        return json!({ "id": id, "type": "reasoning", "status": status, "summary": [], "content": [part] });
    }
    let part = json!({ "type": "output_text", "text": text, "annotations": [], "logprobs": [] });
    json!({ "id": id, "type": "message", "status": status, "role": "assistant", "content": [part] })
}
