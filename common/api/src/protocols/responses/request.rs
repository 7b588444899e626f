//! Bodies of OpenAI's responses.

use pomona_common::Failure;
use pomona_common::failure::InvalidCode;
use pomona_text::Message;
use serde_json::{Map, Value, json};

use super::answer::ResponsesFormat;
use super::history::{InputItem, Recorder, resolve};
use super::tools::{ClientTool, full_name, tools};
use crate::access::response_store::CallerStore;
use crate::request::completion::{
    CompletionRequest, FinalMessage, Prompt, Protocol, is_unlimited, max_tokens, said, sampling,
    template_variables,
};
use crate::request::conversation::{Builder, Content, arguments, joined};
use crate::request::fields::{
    boolean, missing, object, refuse, refuse_choices, shown, text, unsupported, wrong_type,
};
use crate::request::output::of_format;
use crate::request::{field_names, images, unknown_parts};

/// Fields that need more state than recent responses.
const NOT_KEPT: [&str; 3] = ["background", "conversation", "prompt"];

/// The one value of `include` that asks for data which an answer here could have.
const LOGPROBS: &str = "message.output_text.logprobs";

/// The first characters of every text that OpenAI has encrypted: a Fernet token.
const ENCRYPTED_START: &str = "gAAAAA";

/// Names of chats whose invalid values are refused.
const CHECKED: [&str; 7] = [
    "guided_choice",
    "guided_json",
    "guided_regex",
    "max_tokens",
    "response_format",
    "stop",
    "structured_outputs",
];

/// Reads a request. `prompt_cache_key` and `client_metadata` say nothing to a model.
pub(crate) fn parse(
    body: &[u8],
    store: &CallerStore,
) -> Result<(CompletionRequest, ResponsesFormat), Failure> {
    let mut fields = object(body)?;
    refuse_state(&fields, &NOT_KEPT, ", or `previous_response_id`")?;
    refuse(&fields, &["logprobs", "top_logprobs"])?;
    if fields.get("include").and_then(Value::as_array).is_some_and(|names| names.contains(&LOGPROBS.into())) {
        return Err(unsupported(
            "include",
            &format!("`{LOGPROBS}` is not supported: use `/v1/chat/completions`"),
        ));
    }
    refuse_choices(&fields)?;
    let model = text(&fields, "model")?.ok_or_else(|| missing("model"))?;
    let (tools, client_tools) = tools(&fields)?;
    let final_message = final_message(&fields);
    let has_prefix_mark = field_names::has_prefix_mark(&fields, "input");
    let (items, stored_bytes) = resolve(&mut fields, store)?;
    let format = fields.get("text").map_or(&Value::Null, |text| &text["format"]);
    let mut request = CompletionRequest {
        output: of_format("text.format", format)?,
        said: said(&fields),
        stored_bytes,
        tools,
        variables: template_variables(&fields)?,
        sampling: sampling(&fields)?,
        max_tokens: max_tokens(&fields, &["max_output_tokens"])?,
        has_unlimited_length: is_unlimited(&fields, "max_output_tokens"),
        final_message,
        stream: boolean(&fields, "stream")?.unwrap_or(false),
        service_tier: text(&fields, "service_tier")?,
        ..CompletionRequest::new(model, vec![Prompt::Chat(conversation(&fields, &items)?)])
    };
    if request.final_answer() == Some("") {
        request.final_message = FinalMessage::Unknown;
    }
    crate::request::reasoning::read(&fields, &mut request)?;
    field_names::apply(&fields, Protocol::Responses, &CHECKED, &mut request)?;
    field_names::continue_prefix(has_prefix_mark, &fields, &mut request);
    let recorder = Recorder::start(&fields, store, items)?;
    let format = ResponsesFormat::new(fields, client_tools, recorder);
    request.format_size = format.size();
    Ok((request, format))
}

/// OpenAI's Responses have no prefill, so only an answer that is marked as unfinished may be continued.
fn final_message(fields: &Map<String, Value>) -> FinalMessage {
    match field_names::last_message(fields, "input").and_then(|item| item["status"].as_str()) {
        Some("incomplete" | "in_progress") => FinalMessage::Unknown,
        _ => FinalMessage::Finished,
    }
}

/// Takes the conversation from `instructions` and `input`, for a route that stores no responses.
pub(crate) fn stateless_conversation(fields: &mut Map<String, Value>) -> Result<Vec<Message>, Failure> {
    refuse_state(fields, &NOT_KEPT, "")?;
    refuse_state(fields, &["previous_response_id"], ", or use `/v1/responses`")?;
    let (items, _) = resolve(fields, &CallerStore::default())?;
    conversation(fields, &items)
}

fn refuse_state(fields: &Map<String, Value>, names: &[&str], alternative: &str) -> Result<(), Failure> {
    let Some(name) = names.iter().find(|name| crate::request::fields::asks(fields, name)) else {
        return Ok(());
    };
    let text = format!("`{name}` is not supported: send the whole conversation{alternative}");
    Err(unsupported(name, &text))
}

fn conversation(fields: &Map<String, Value>, items: &[InputItem]) -> Result<Vec<Message>, Failure> {
    let mut builder = Builder::default();
    if let Some(instructions) = text(fields, "instructions")?.filter(|text| !text.is_empty()) {
        builder.push("system", instructions.into());
    }
    for one in items {
        item(&mut builder, &one.at, &one.item)?;
    }
    builder.finish("input")
}

fn item(builder: &mut Builder, at: &str, item: &Value) -> Result<(), Failure> {
    let text = |field: &str| {
        let text = item[field].as_str();
        text.ok_or_else(|| missing(&format!("{at}.{field}")))
    };
    match item["type"].as_str() {
        None | Some("message") => match text("role")? {
            "system" | "developer" => builder.push("system", content(at, &item["content"])?),
            "user" => builder.push("user", content(at, &item["content"])?),
            "assistant" if item["content"].is_null() => builder.answer(Content::default()),
            "assistant" => builder.answer(content(at, &item["content"])?),
            other => {
                let text =
                    format!("`{}` is not a role: use system, developer, user or assistant", shown(other));
                return Err(Failure::invalid(at, InvalidCode::InvalidValue, text));
            }
        },
        Some("reasoning") => {
            let parts = if item["content"].is_array() { &item["content"] } else { &item["summary"] };
            let texts = parts.as_array().into_iter().flatten();
            let texts = texts.filter_map(|part| part["text"].as_str());
            builder.begin_answer(&joined(texts));
        }
        Some("function_call") => {
            let name = full_name(item["namespace"].as_str(), text("name")?);
            builder.call(text("call_id")?, &name, arguments(&item["arguments"]));
        }
        Some("custom_tool_call") => {
            let name = full_name(item["namespace"].as_str(), text("name")?);
            builder.call(text("call_id")?, &name, ClientTool::arguments(&item["input"]));
        }
        Some("function_call_output" | "custom_tool_call_output") => {
            let output = match &item["output"] {
                Value::Null => Content::default(),
                output => content(at, output)?,
            };
            builder.result(at, Some(text("call_id")?), output)?;
        }
        // Tools that OpenAI's servers ran; the answer that follows has their outcome.
        Some(
            "web_search_call"
            | "file_search_call"
            | "code_interpreter_call"
            | "image_generation_call"
            | "mcp_call"
            | "mcp_list_tools",
        ) => {}
        // The task of a subagent of Codex, or its report.
        Some("agent_message") => builder.push("user", agent_message(at, &item["content"])?),
        Some(kind) => unknown_item(builder, at, kind, item)?,
    }
    Ok(())
}

/// Despite its name, Codex's part `encrypted_content` has plain text, unless OpenAI's servers wrote the message.
fn agent_message(at: &str, value: &Value) -> Result<Content, Failure> {
    let readable = |part: &Value| match part["encrypted_content"].as_str() {
        Some(text) if !text.starts_with(ENCRYPTED_START) => json!({ "type": "text", "text": text }),
        _ => part.clone(),
    };
    match value {
        Value::Array(parts) => content(at, &parts.iter().map(readable).collect()),
        other => content(at, other),
    }
}

/// An item with a `call_id` is a call or its result, as those of OpenAI's shell and patch tools are. Codex answers some
/// such calls with a `function_call_output`.
fn unknown_item(builder: &mut Builder, at: &str, kind: &str, item: &Value) -> Result<(), Failure> {
    let read = || unknown_parts::read(at, "items", item);
    match item["call_id"].as_str() {
        Some(id) if kind.ends_with("_output") => builder.result(at, Some(id), read()?)?,
        Some(id) => {
            let name = item["name"].as_str().unwrap_or(kind.trim_end_matches("_call"));
            let input =
                ["arguments", "action", "operation", "input"].into_iter().find_map(|field| item.get(field));
            builder.call(id, name, input.map_or(Value::Null, arguments));
        }
        None => builder.push("user", read()?),
    }
    Ok(())
}

fn content(at: &str, value: &Value) -> Result<Content, Failure> {
    let parts = match value {
        Value::String(text) => return Ok(text.clone().into()),
        Value::Array(parts) => parts,
        _ => return Err(wrong_type(at, "an item with text or a list of parts")),
    };
    let mut content = Content::default();
    for part in parts {
        match part["type"].as_str() {
            Some("input_text" | "output_text" | "text" | "refusal") => {
                let text = part["text"].as_str().or(part["refusal"].as_str());
                content.push_text(text.unwrap_or_default());
            }
            Some("input_image") => {
                let url = part["file_id"].is_string().then_some(images::UPLOADED);
                let url = url.or(part["image_url"].as_str());
                let url = url.ok_or_else(|| wrong_type(at, "images with an `image_url`"))?;
                content.push_image(url.to_owned(), images::detail(&part["detail"]));
            }
            _ => content.append(unknown_parts::read(at, "parts", part)?),
        }
    }
    Ok(content)
}
