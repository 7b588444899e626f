//! The response object and its items, with every field that OpenAI's and Open Responses' schemas require.

use pomona_common::{Class, Sampling};
use serde_json::{Map, Value, json};

use super::tools::{ClientTool, ClientTools};
use crate::pipeline::answers::{Answers, Ending};
use crate::pipeline::running::Running;
use crate::telemetry::usage::total;

/// The fields of a response that repeat its request, with their defaults.
pub(super) fn repeated(mut fields: Map<String, Value>, is_stored: bool) -> Value {
    let mut repeated = json!({
        "instructions": null,
        "max_tool_calls": null,
        "metadata": {},
        "parallel_tool_calls": true,
        "previous_response_id": null,
        "prompt_cache_key": null,
        "reasoning": null,
        "safety_identifier": null,
        "text": {},
        "tool_choice": "auto",
        "tools": [],
        "truncation": "disabled",
    });
    for (name, default) in repeated.as_object_mut().into_iter().flatten() {
        if let Some(value) = fields.remove(name).filter(|value| !value.is_null()) {
            *default = value;
        }
    }
    require(&mut repeated["reasoning"], &["effort", "summary"]);
    if let Some(text) = repeated["text"].as_object_mut() {
        let format = text.entry("format").or_insert(Value::Null);
        if format.is_null() {
            *format = json!({ "type": "text" });
        }
    }
    complete_functions(&mut repeated);
    repeated["store"] = is_stored.into();
    repeated
}

/// Adds the missing fields of the functions in a response's or a namespace's `tools`. openai-php throws if `parameters`
/// or `strict` is null.
fn complete_functions(parent: &mut Value) {
    for tool in parent.get_mut("tools").and_then(Value::as_array_mut).into_iter().flatten() {
        if tool["type"] == "namespace" {
            complete_functions(tool);
        } else if tool["type"] == "function" {
            require(tool, &["description"]);
            if tool["parameters"].is_null() {
                tool["parameters"] = json!({ "type": "object", "properties": {} });
            }
            if !tool["strict"].is_boolean() {
                tool["strict"] = false.into();
            }
        }
    }
}

/// Adds the missing ones of an object's fields as null.
fn require(object: &mut Value, names: &[&str]) {
    if let Some(fields) = object.as_object_mut() {
        for name in names {
            fields.entry(*name).or_insert(Value::Null);
        }
    }
}

pub(super) fn response_id(running: &Running) -> String {
    format!("resp_{}", running.id)
}

pub(super) fn response(running: &Running, repeated: &Value, status: &str, output: &[Value]) -> Value {
    let started = running.plans.first().map(|plan| &plan.work);
    let sampling: &Sampling = started.map_or(&running.request.sampling, |first| &first.sampling);
    let tier = match running.class {
        Class::Batch => "flex",
        Class::Interactive | Class::Background => "default",
    };
    let mut response = json!({
        "id": response_id(running),
        "object": "response",
        "created_at": running.created_s,
        "completed_at": null,
        "status": status,
        "background": false,
        "error": null,
        "incomplete_details": null,
        "model": running.request.model,
        "output": output,
        "usage": null,
        "service_tier": tier,
        "max_output_tokens": running.request.max_tokens,
        "temperature": decimal(sampling.temperature),
        "top_p": decimal(sampling.top_p),
        "presence_penalty": decimal(sampling.presence_penalty),
        "frequency_penalty": decimal(sampling.frequency_penalty),
        "top_logprobs": 0,
    });
    for (name, value) in repeated.as_object().into_iter().flatten() {
        response[name] = value.clone();
    }
    response
}

/// Keeps 0.7 from becoming 0.699999988079071.
fn decimal(number: f32) -> f64 {
    number.to_string().parse().unwrap_or_default()
}

/// Status of a response that has ended, and of its last item.
pub(super) fn status_of(ending: &Ending) -> &'static str {
    match ending {
        Ending::Length => "incomplete",
        Ending::Stop | Ending::Calls | Ending::StopString(_) => "completed",
    }
}

pub(super) fn finished(answers: &Answers, repeated: &Value, output: &[Value], ending: &Ending) -> Value {
    let mut response = response(&answers.running, repeated, status_of(ending), output);
    if *ending == Ending::Length {
        response["incomplete_details"] = json!({ "reason": "max_output_tokens" });
    } else {
        response["completed_at"] = pomona_clocks::wall_s().into();
    }
    let total = total(1, &answers.accountings());
    response["usage"] = answers.running.with_unseen_images(json!({
        "input_tokens": total.prompt,
        "input_tokens_details": { "cached_tokens": total.cached, "cache_write_tokens": 0 },
        "output_tokens": total.answer,
        "output_tokens_details": { "reasoning_tokens": answers.reasoning_tokens() },
        "total_tokens": total.prompt + total.answer,
    }));
    response
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Reasoning,
    Message,
    Function,
    /// A call of a tool that takes plain text.
    Custom,
}

impl Kind {
    /// Prefix of the events of its text, and the field that has this text.
    pub(super) fn events(self) -> (&'static str, &'static str) {
        match self {
            Kind::Reasoning => ("response.reasoning_text", "text"),
            Kind::Message => ("response.output_text", "text"),
            Kind::Function => ("response.function_call_arguments", "arguments"),
            Kind::Custom => ("response.custom_tool_call_input", "input"),
        }
    }

    /// Whether its text is in a content part.
    pub(super) fn has_part(self) -> bool {
        matches!(self, Kind::Reasoning | Kind::Message)
    }
}

/// An item of the output.
#[derive(Debug)]
pub(super) struct Item {
    pub(super) kind: Kind,
    /// The item's fields other than text and status.
    pub(super) head: Value,
    /// Text, arguments or input.
    pub(super) text: String,
}

impl Item {
    /// Reasoning or a message without text, at this index of the output.
    pub(super) fn of_text(running: &Running, index: usize, kind: Kind) -> Self {
        let id = |prefix: &str| format!("{prefix}_{}_{index}", running.id);
        let head = match kind {
            Kind::Reasoning => json!({ "id": id("rs"), "type": "reasoning", "summary": [] }),
            _ => json!({ "id": id("msg"), "type": "message", "role": "assistant" }),
        };
        let text = String::new();
        Self { kind, head, text }
    }

    /// A call without arguments, under the name that the client knows.
    pub(super) fn of_call(running: &Running, tools: &ClientTools, nth: usize, name: &str) -> Self {
        let id = running.call_id(0, nth);
        let tool: Option<&ClientTool> = tools.get(name);
        let (kind, type_name, prefix) = if tool.is_some_and(|tool| tool.is_custom) {
            (Kind::Custom, "custom_tool_call", "ctc")
        } else {
            (Kind::Function, "function_call", "fc")
        };
        let mut head = json!({
            "id": format!("{prefix}_{}_{nth}", running.id),
            "type": type_name,
            "call_id": format!("call_{id}"),
            "name": tool.map_or(name, |tool| tool.name.as_str()),
        });
        if let Some(namespace) = tool.and_then(|tool| tool.namespace.as_ref()) {
            head["namespace"] = namespace.as_str().into();
        }
        let text = String::new();
        Self { kind, head, text }
    }

    pub(super) fn part(&self) -> Value {
        match self.kind {
            Kind::Reasoning => json!({ "type": "reasoning_text", "text": self.text }),
            _ => json!({ "type": "output_text", "text": self.text, "annotations": [], "logprobs": [] }),
        }
    }

    pub(super) fn to_json(&self, status: &str) -> Value {
        let mut item = self.head.clone();
        item["status"] = status.into();
        if self.kind.has_part() {
            item["content"] = json!([self.part()]);
        } else {
            item[self.kind.events().1] = self.text.as_str().into();
        }
        item
    }
}
