//! Definitions of tools, calls and results as text, for models whose template has no place for them.

use serde_json::{Value, json};

use crate::call_format::CallFormat;
use crate::calls::envelope::GRANITE_LIST;
use crate::calls::mistral::{ARGUMENTS, CALLS};
use crate::calls::{CLOSE, Call, OPEN, python};
use crate::conversation::Message;
use crate::python_json::python_json;

/// The conversation for a template that knows no tools, with their definitions in the system message.
pub(super) fn with_definitions(messages: &[Message], tools: &[Value]) -> Vec<Message> {
    let mut texts = history(messages);
    if tools.is_empty() {
        return texts;
    }
    let definitions: Vec<String> = tools.iter().map(|tool| python_json(&tool["function"])).collect();
    let text = format!(
        "You can use these tools:\n<tools>\n{}\n</tools>\nTo use one, answer only with its name and arguments as JSON, like \
         this:\n{OPEN}\n{{\"name\": \"tool\", \"arguments\": {{\"argument\": \"value\"}}}}\n{CLOSE}",
        definitions.join("\n")
    );
    match texts.first_mut().filter(|first| first.role == "system") {
        Some(system) => system.content = format!("{}\n\n{text}", system.content),
        None => texts.insert(0, Message::new("system", text)),
    }
    texts
}

/// Calls and results as text.
pub(super) fn history(messages: &[Message]) -> Vec<Message> {
    joined(messages.iter().map(|turn| (turn.role == "tool", message(turn))))
}

/// Only the results as text.
pub(super) fn with_results(messages: Vec<Message>) -> Vec<Message> {
    joined(
        messages
            .into_iter()
            .map(|turn| if turn.role == "tool" { (true, message(&turn)) } else { (false, turn) }),
    )
}

/// Lets results share a turn with the user messages beside them. Each message comes with whether it was a result.
fn joined(messages: impl Iterator<Item = (bool, Message)>) -> Vec<Message> {
    let mut texts: Vec<Message> = Vec::new();
    let mut follows_result = false;
    for (is_result, text) in messages {
        match texts.last_mut() {
            Some(last) if text.role == "user" && last.role == "user" && (is_result || follows_result) => {
                last.content.extend(["\n\n", &text.content]);
            }
            _ => texts.push(text),
        }
        follows_result = is_result;
    }
    texts
}

/// Moves a message's calls into its text, as the model writes them. Formats that need a template's help become JSON in
/// tags, which Pomona reads from any model.
pub(super) fn inline_calls(turn: &mut Message, format: CallFormat) {
    let calls: Vec<&Call> = turn.tool_calls.iter().map(|call| &call.function).collect();
    let each = |write: fn(&Call) -> String| calls.iter().copied().map(write).collect::<Vec<_>>();
    let line_break = if turn.content.is_empty() { "" } else { "\n" };
    let text = match format {
        _ if calls.is_empty() => return,
        CallFormat::Python => format!("{}[{}]{}", python::OPEN, each(python_call).join(", "), python::CLOSE),
        CallFormat::Listed(GRANITE_LIST) => format!("{GRANITE_LIST}{}", python_json(&json!(calls))),
        CallFormat::Marked => each(marked_call).concat(),
        CallFormat::Functions => format!("{line_break}{}", each(function_call).join("\n")),
        CallFormat::Bare => format!("{line_break}{}", each(bare_call).join("\n")),
        _ => format!("{line_break}{}", each(tagged_call).join("\n")),
    };
    turn.content.push_str(&text);
    turn.tool_calls.clear();
}

fn tagged_call(call: &Call) -> String {
    format!("{OPEN}\n{}\n{CLOSE}", python_json(&json!({ "name": call.name, "arguments": call.arguments })))
}

fn bare_call(call: &Call) -> String {
    python_json(&json!({ "name": call.name, "parameters": call.arguments }))
}

fn marked_call(call: &Call) -> String {
    format!("{CALLS}{}{ARGUMENTS}{}", call.name, python_json(&call.arguments))
}

fn function_call(call: &Call) -> String {
    let parameters = call.arguments.as_object().into_iter().flatten().map(|(key, value)| {
        let value = value.as_str().map_or_else(|| python_json(value), str::to_owned);
        format!("<parameter={key}>\n{value}\n</parameter>\n")
    });
    format!("{OPEN}\n<function={}>\n{}</function>\n{CLOSE}", call.name, parameters.collect::<String>())
}

fn python_call(call: &Call) -> String {
    let arguments = call.arguments.as_object().into_iter().flatten();
    let arguments = arguments.map(|(key, value)| match value {
        Value::Null => format!("{key}=None"),
        Value::Bool(true) => format!("{key}=True"),
        Value::Bool(false) => format!("{key}=False"),
        value => format!("{key}={}", python_json(value)),
    });
    format!("{}({})", call.name, arguments.collect::<Vec<_>>().join(", "))
}

pub(super) fn message(turn: &Message) -> Message {
    if turn.role == "tool" {
        let text = format!("<tool_response>\n{}\n</tool_response>", turn.content);
        return Message::new("user", text);
    }
    let mut text = turn.content.clone();
    for call in &turn.tool_calls {
        let separator = if text.is_empty() { "" } else { "\n" };
        text.extend([separator, &tagged_call(&call.function)]);
    }
    Message { reasoning_content: turn.reasoning_content.clone(), ..Message::new(&turn.role, text) }
}
