//! Cursor's requests, which mix parts of `/v1/responses` into a chat: `input` for `messages`, flat tools, and custom
//! tools. Cursor reads only function calls, so the text for a custom tool takes the place of a call's arguments.

use std::collections::BTreeMap;

use pomona_common::Failure;
use pomona_text::Call;
use serde_json::{Map, Value};

use crate::pipeline::answers::reader::{Delta, Piece};
use crate::protocols::responses::{self, ClientTool, InputDecoder};
use crate::request::fields::asks;
use crate::request::tools::Tools;

/// Whether `input` holds the conversation.
pub(super) fn has_input(fields: &Map<String, Value>) -> bool {
    asks(fields, "input") && !asks(fields, "messages")
}

pub(super) fn has_flat_tools(fields: &Map<String, Value>) -> bool {
    let tools = fields.get("tools").and_then(Value::as_array);
    let is_flat = |tool: &Value| tool["name"].is_string() && tool["function"].is_null();
    tools.into_iter().flatten().any(is_flat)
}

/// Reads flat and nested tools, and rewrites the history's calls of custom tools for the model.
pub(super) fn tools(fields: &mut Map<String, Value>) -> Result<Tools, Failure> {
    for tool in items(fields.get_mut("tools")) {
        hoist(tool, "function");
        describe_grammar(tool);
    }
    if let Some(choice) = fields.get_mut("tool_choice") {
        for field in ["function", "custom", "allowed_tools"] {
            hoist(choice, field);
        }
        items(choice.get_mut("tools")).for_each(|tool| hoist(tool, "function"));
    }
    let (mut tools, known) = responses::tools(fields)?;
    let custom = known.into_iter().filter(|(_, tool)| tool.is_custom);
    tools.raw = custom.map(|(name, _)| name).collect();
    for message in items(fields.get_mut("messages")) {
        for call in items(message.get_mut("tool_calls")) {
            if let Some(function) = call.get_mut("function") {
                wrap_raw_text(function, &tools);
            }
        }
    }
    items(fields.get_mut("input")).for_each(|item| wrap_raw_text(item, &tools));
    Ok(tools)
}

fn items(list: Option<&mut Value>) -> impl Iterator<Item = &mut Value> {
    list.and_then(Value::as_array_mut).into_iter().flatten()
}

/// Moves the fields of a nested object one level up.
fn hoist(value: &mut Value, field: &str) {
    if let Some(outer) = value.as_object_mut()
        && let Some(Value::Object(inner)) = outer.remove(field)
    {
        outer.extend(inner);
    }
}

/// A custom tool's grammar is not enforced, so the model has to read it.
fn describe_grammar(tool: &mut Value) {
    let Some(grammar) = tool["format"]["definition"].as_str() else {
        return;
    };
    let description = tool["description"].as_str().unwrap_or_default();
    let text = format!("{description}\n\nThe input must match this grammar:\n{grammar}");
    tool["description"] = text.trim_start().into();
}

/// Gives an earlier call of a custom tool the arguments that the model wrote.
fn wrap_raw_text(call: &mut Value, tools: &Tools) {
    let is_raw = call["name"].as_str().is_some_and(|name| tools.raw.contains(name));
    if is_raw && call["arguments"].is_string() {
        call["arguments"] = ClientTool::arguments(&call["arguments"]);
    }
}

/// The text of a call to a custom tool.
pub(super) fn raw_text(call: &Call) -> String {
    match &call.arguments {
        Value::String(text) => text.clone(),
        arguments => ClientTool::input(arguments),
    }
}

/// Turns the streamed arguments of custom tools into raw text.
#[derive(Debug, Default)]
pub(super) struct RawCalls {
    /// By the number of their answer.
    open: BTreeMap<usize, OpenCall>,
}

#[derive(Debug, Default)]
struct OpenCall {
    nth: usize,
    decoder: InputDecoder,
    sent_bytes: usize,
}

impl RawCalls {
    pub(super) fn convert(&mut self, tools: &Tools, choice: usize, mut delta: Delta) -> Delta {
        match &mut delta {
            Delta::Piece(Piece::Call(_, call)) if tools.raw.contains(call.name.as_str()) => {
                call.arguments = raw_text(call).into();
            }
            Delta::CallStart(nth, name) if tools.raw.contains(name.as_str()) => {
                let open = OpenCall { nth: *nth, ..OpenCall::default() };
                self.open.insert(choice, open);
            }
            Delta::Arguments(_, json) => {
                if let Some(open) = self.open.get_mut(&choice) {
                    *json = open.decoder.push(json);
                    open.sent_bytes += json.len();
                }
            }
            Delta::CallEnd(call) => {
                if let Some(open) = self.open.remove(&choice) {
                    let text = raw_text(call);
                    let rest = text.get(open.sent_bytes..).unwrap_or_default();
                    return Delta::Arguments(open.nth, rest.to_owned());
                }
            }
            Delta::Piece(_) | Delta::CallStart(..) => {}
        }
        delta
    }
}
