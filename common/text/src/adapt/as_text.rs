//! Definitions of tools, calls and results as text, for models whose template has no place for them.

use serde_json::{Value, json};

use crate::call_format::CallFormat;
use crate::calls::envelope::GRANITE_LIST;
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

/// Calls and results as text. Results share a turn with the user messages beside them.
pub(super) fn history(messages: &[Message]) -> Vec<Message> {
    let mut texts: Vec<Message> = Vec::new();
    let mut follows_result = false;
    for turn in messages {
        let is_result = turn.role == "tool";
        let text = message(turn);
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

/// Moves a message's calls into its text, as LFM2 and Granite 3 write them.
pub(super) fn inline_calls(turn: &mut Message, format: CallFormat) {
    let calls = turn.tool_calls.iter().map(|call| &call.function);
    let text = match format {
        _ if turn.tool_calls.is_empty() => return,
        CallFormat::Python => {
            let calls: Vec<String> = calls.map(python_call).collect();
            format!("{}[{}]{}", python::OPEN, calls.join(", "), python::CLOSE)
        }
        CallFormat::Listed(GRANITE_LIST) => {
            let calls: Vec<&Call> = calls.collect();
            format!("{GRANITE_LIST}{}", python_json(&json!(calls)))
        }
        _ => return,
    };
    turn.content.push_str(&text);
    turn.tool_calls.clear();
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
        let call = python_json(&json!({ "name": call.function.name, "arguments": call.function.arguments }));
        text.push_str(&format!("{separator}{OPEN}\n{call}\n{CLOSE}"));
    }
    Message { reasoning_content: turn.reasoning_content.clone(), ..Message::new(&turn.role, text) }
}
