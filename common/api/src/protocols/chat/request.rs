//! Bodies of chats and plain completions, with the extras of other local servers.

use pomona_common::failure::InvalidCode;
use pomona_common::{Failure, limits};
use pomona_text::Message;
use serde_json::{Map, Value, json};

use super::cursor;
use crate::protocols::responses::stateless_conversation;
use crate::request::completion::{
    self, CompletionRequest, Prompt, Protocol, max_tokens, said, stops, template_variables,
};
use crate::request::conversation::{Builder, Content, arguments, joined};
use crate::request::fields::{
    asks, boolean, integer, list, missing, object, out_of_range, refuse, shown, text, unsupported, wrong_type,
};
use crate::request::output::output;
use crate::request::tools::{ToolChoice, Tools};
use crate::request::unknown_parts;
use crate::request::{attachments, field_names, images};

/// Fields that would change the answer and are not offered, beside those that every protocol refuses.
const REFUSED: [&str; 3] = ["draft_model", "prediction", "suffix"];
const BUDGET: &str = "thinking_budget";

pub(crate) fn parse_chat(body: &[u8]) -> Result<CompletionRequest, Failure> {
    let mut fields = object(body)?;
    let has_input = cursor::has_input(&fields);
    let is_mixed = has_input || cursor::has_flat_tools(&fields);
    let mixed_tools = is_mixed.then(|| cursor::tools(&mut fields)).transpose()?;
    let messages = if has_input { stateless_conversation(&mut fields)? } else { messages(&fields)? };
    let tools = mixed_tools.map_or_else(|| tools(&fields), Ok)?;
    let mut request = common(&fields, vec![Prompt::Chat(messages)])?;
    request.tools = tools;
    request.variables = template_variables(&fields)?;
    crate::request::reasoning::read(&fields, &mut request)?;
    request.sampling.top_logprobs = top_logprobs(&fields)?;

    let checked: &[&str] = if has_input { &["max_output_tokens", "text.format", BUDGET] } else { &[BUDGET] };
    field_names::apply(&fields, Protocol::Chat, checked, &mut request)?;
    Ok(request)
}

/// Reads a plain completion.
pub(crate) fn parse_text(body: &[u8]) -> Result<CompletionRequest, Failure> {
    let mut fields = object(body)?;
    let prompts = crate::pipeline::fill::with_suffix(prompts(&fields)?, &mut fields)?;
    refuse(&fields, &["tools"])?;
    let echo = boolean(&fields, "echo")?.unwrap_or(false);
    // Nothing but the prompt is asked for then.
    let is_prompt_alone = echo && fields.get("max_tokens").is_some_and(|max| *max == 0);
    if is_prompt_alone {
        fields.remove("max_tokens");
    }
    let mut request = common(&fields, prompts)?;
    request.echo = echo;
    if is_prompt_alone {
        request.max_tokens = Some(0);
    } else if !asks(&fields, "max_tokens") && n_predict(&fields).is_none() {
        // Models that go on with a text see no end of it.
        request.max_tokens = Some(limits::SHORT_MAX_TOKENS);
        request.has_default_length = true;
    }
    let limit = i64::from(limits::TOP_LOGPROBS);
    request.sampling.top_logprobs = integer(&fields, "logprobs", 0, limit)?.map(|top| top as u32);
    if let (true, Some(output)) = (request.echoes_logprobs(), &request.output) {
        let text = format!("`echo` with `logprobs` cannot have a `{}`", output.field);
        return Err(Failure::invalid(&output.field, InvalidCode::InvalidValue, text));
    }
    field_names::apply(&fields, Protocol::Text, &[], &mut request)?;
    Ok(request)
}

fn common(fields: &Map<String, Value>, prompts: Vec<Prompt>) -> Result<CompletionRequest, Failure> {
    refuse(fields, &REFUSED)?;
    let ignore_eos = boolean(fields, "ignore_eos")?.unwrap_or(false);

    let model = text(fields, "model")?.ok_or_else(|| missing("model"))?;
    // As in vLLM and llama-server, -1 asks for a random seed.
    let seed = integer(fields, "seed", i64::MIN, i64::MAX)?.filter(|seed| *seed != -1);
    let mut sampling = completion::sampling(fields)?;
    sampling.seed = seed.unwrap_or(0) as u64;
    let stream = boolean(fields, "stream")?.unwrap_or(false);
    let most = (limits::CHOICES as usize / prompts.len()).max(1) as i64;
    Ok(CompletionRequest {
        output: output(fields)?,
        said: said(fields),
        sampling,
        seeded: seed.is_some(),
        max_tokens: max_tokens(fields, &["max_completion_tokens", "max_tokens"])?.or(n_predict(fields)),
        ignore_eos,
        stops: stops(fields, "stop")?,
        choices: integer(fields, "n", 1, most)?.unwrap_or(1) as u32,
        stream,
        prompt_logprobs: prompt_logprobs(fields, stream)?,
        include_usage: stream_options(fields, stream)?,
        service_tier: text(fields, "service_tier")?,
        ..CompletionRequest::new(model, prompts)
    })
}

/// llama.cpp's name for the limit. llama.vim sends 0 before each instruction, only to fill the cache.
fn n_predict(fields: &Map<String, Value>) -> Option<u32> {
    let tokens = u32::try_from(fields.get("n_predict")?.as_u64()?).ok()?;
    Some(tokens.max(1))
}

fn messages(fields: &Map<String, Value>) -> Result<Vec<Message>, Failure> {
    let value = fields.get("messages").ok_or_else(|| missing("messages"))?;
    let items = value.as_array().ok_or_else(|| wrong_type("messages", "a list"))?;
    let mut builder = Builder::default();
    for (i, item) in items.iter().enumerate() {
        message(&mut builder, i, item)?;
    }
    builder.finish("messages")
}

fn message(builder: &mut Builder, i: usize, item: &Value) -> Result<(), Failure> {
    let at = |field: &str| format!("messages[{i}].{field}");
    let item = item.as_object().ok_or_else(|| wrong_type(&format!("messages[{i}]"), "an object"))?;
    let role = match item.get("role") {
        None => return Err(missing(&at("role"))),
        Some(role) => role.as_str().ok_or_else(|| wrong_type(&at("role"), "a string"))?,
    };
    let calls = match item.get("tool_calls") {
        None | Some(Value::Null) => &[][..],
        Some(Value::Array(calls)) => calls,
        Some(_) => return Err(wrong_type(&at("tool_calls"), "a list")),
    };
    let mut content: Content = match item.get("content") {
        None | Some(Value::Null) if matches!(role, "assistant" | "tool") => {
            let refusal = item.get("refusal").and_then(Value::as_str);
            refusal.unwrap_or_default().to_owned().into()
        }
        Some(Value::String(text)) => text.clone().into(),
        Some(Value::Array(parts)) => parts_of(&at("content"), parts)?,
        None | Some(Value::Null) => return Err(missing(&at("content"))),
        Some(_) => return Err(wrong_type(&at("content"), "a string or a list of parts")),
    };
    match role {
        "system" | "developer" => builder.push("system", content),
        "user" => {
            attachments::beside_content(item)
                .into_iter()
                .for_each(|file| content.append(Content::of_file(file)));
            builder.push("user", content);
        }
        "tool" => {
            let id = item.get("tool_call_id").and_then(Value::as_str);
            builder.result(&at("tool_call_id"), id, content)?;
        }
        "assistant" => {
            builder.begin_answer(&reasoning(item));
            builder.answer(content);
            for call in calls {
                let function =
                    call.get("custom").filter(|custom| custom.is_object()).unwrap_or(&call["function"]);
                let name = function["name"].as_str();
                let name =
                    name.ok_or_else(|| wrong_type(&at("tool_calls"), "calls with a `function.name`"))?;
                let id = call["id"].as_str().unwrap_or_default();
                let arguments = match function.get("input") {
                    Some(input) => json!({ "input": input }),
                    None => arguments(&function["arguments"]),
                };
                builder.call(id, name, arguments);
            }
        }
        other => {
            let text =
                format!("`{}` is not a role: use system, developer, user, assistant or tool", shown(other));
            return Err(Failure::invalid(&at("role"), InvalidCode::InvalidValue, text));
        }
    }
    Ok(())
}

/// An assistant's reasoning, wherever its server put it.
fn reasoning(message: &Map<String, Value>) -> String {
    let fields = ["reasoning_content", "reasoning", "thinking"].into_iter();
    let mut texts = fields.filter_map(|field| message.get(field)?.as_str());
    if let Some(text) = texts.find(|text| !text.is_empty()) {
        return text.to_owned();
    }
    let parts = message.get("content").and_then(Value::as_array).into_iter().flatten();
    let thoughts = parts.filter(|part| matches!(part["type"].as_str(), Some("thinking" | "reasoning")));
    let thoughts = thoughts.map(|part| part.get("thinking").unwrap_or(&part["text"]));
    // Mistral's thoughts are lists of the pieces of a stream.
    let text = |thought: &Value| {
        let pieces = thought.as_array().map_or(std::slice::from_ref(thought), Vec::as_slice);
        pieces.iter().filter_map(|piece| piece.as_str().or(piece["text"].as_str())).collect::<String>()
    };
    joined(thoughts.map(text))
}

fn parts_of(at: &str, parts: &[Value]) -> Result<Content, Failure> {
    let mut content = Content::default();
    for part in parts {
        match part["type"].as_str() {
            Some("text" | "refusal") => {
                let text = part["text"].as_str().or(part["refusal"].as_str());
                let text = text.ok_or_else(|| wrong_type(at, "text parts with a string `text`"))?;
                content.push_text(text);
            }
            Some("image_url") => {
                let url = part["image_url"]["url"].as_str().or(part["image_url"].as_str());
                let url = url.ok_or_else(|| wrong_type(at, "images with an `image_url.url`"))?;
                content.push_image(url.to_owned(), images::detail(&part["image_url"]["detail"]));
            }
            Some("thinking" | "redacted_thinking" | "reasoning") => {}
            _ => content.append(unknown_parts::read(at, "parts", part)?),
        }
    }
    Ok(content)
}

fn tools(fields: &Map<String, Value>) -> Result<Tools, Failure> {
    let definitions = list(fields, "tools", limits::TOOLS)?;
    for (i, tool) in definitions.iter().enumerate() {
        let at = |field: &str| format!("tools[{i}].{field}");
        match tool["type"].as_str() {
            Some("function") => {}
            Some(other) => {
                let text = format!("tools of type `{}` are not supported, only functions", shown(other));
                return Err(unsupported(&at("type"), &text));
            }
            None => return Err(missing(&at("type"))),
        }
        if tool["function"]["name"].as_str().is_none_or(str::is_empty) {
            return Err(missing(&at("function.name")));
        }
    }
    let choice = match fields.get("tool_choice") {
        None | Some(Value::Null) => ToolChoice::Auto,
        Some(_) if definitions.is_empty() => ToolChoice::Auto,
        Some(Value::String(choice)) => match choice.as_str() {
            "auto" => ToolChoice::Auto,
            "none" => ToolChoice::None,
            "required" => ToolChoice::Required,
            _ => {
                return Err(out_of_range("tool_choice", "auto, none, required or a function"));
            }
        },
        Some(choice) if choice["type"] == "allowed_tools" => {
            let allowed = &choice["allowed_tools"];
            let tools = allowed["tools"].as_array().into_iter().flatten();
            let names = tools.filter_map(|tool| tool["function"]["name"].as_str().map(str::to_owned));
            ToolChoice::Among(names.collect(), allowed["mode"] == "required")
        }
        Some(choice) => {
            let name = choice["function"]["name"].as_str();
            ToolChoice::Named(name.ok_or_else(|| missing("tool_choice.function.name"))?.to_owned())
        }
    };
    let is_single = boolean(fields, "parallel_tool_calls")? == Some(false);
    Tools::new(definitions.to_vec(), choice, is_single, "tool_choice")
}

fn prompts(fields: &Map<String, Value>) -> Result<Vec<Prompt>, Failure> {
    let expected = || wrong_type("prompt", "a string, a list of token ids, or a list of either");
    let ids = |items: &[Value]| -> Option<Prompt> {
        let ids = items.iter().map(|id| id.as_u64().and_then(|id| u32::try_from(id).ok()));
        Some(Prompt::Tokens(ids.collect::<Option<_>>()?))
    };
    let value = fields.get("prompt").ok_or_else(|| missing("prompt"))?;
    let prompts: Option<Vec<Prompt>> = match value {
        Value::String(text) => Some(vec![Prompt::Text(text.clone())]),
        Value::Array(items) if items.first().is_some_and(Value::is_number) => ids(items).map(|ids| vec![ids]),
        Value::Array(items) => items
            .iter()
            .map(|item| match item {
                Value::String(text) => Some(Prompt::Text(text.clone())),
                Value::Array(items) => ids(items),
                _ => None,
            })
            .collect(),
        _ => None,
    };
    let prompts = prompts.filter(|prompts| !prompts.is_empty()).ok_or_else(expected)?;
    if prompts.len() > limits::CHOICES as usize {
        let text = format!("at most {} prompts", limits::CHOICES);
        return Err(out_of_range("prompt", &text));
    }
    Ok(prompts)
}

fn top_logprobs(fields: &Map<String, Value>) -> Result<Option<u32>, Failure> {
    let top = integer(fields, "top_logprobs", 0, i64::from(limits::TOP_LOGPROBS))?;
    match (boolean(fields, "logprobs")?.unwrap_or(false), top) {
        (true, top) => Ok(Some(top.unwrap_or(0) as u32)),
        (false, Some(top)) if top > 0 => {
            let text = "`top_logprobs` needs `logprobs: true`";
            Err(Failure::invalid("top_logprobs", InvalidCode::InvalidValue, text))
        }
        (false, _) => Ok(None),
    }
}

/// vLLM's field. As there, a stream has no place for its answer.
fn prompt_logprobs(fields: &Map<String, Value>, stream: bool) -> Result<Option<u32>, Failure> {
    let name = field_names::PROMPT_LOGPROBS;
    if fields.get(name).is_some_and(|value| *value == false) {
        return Ok(None);
    }
    let top = integer(fields, name, 0, i64::from(limits::TOP_LOGPROBS))?;
    if top.is_some() && stream {
        return Err(unsupported(name, &format!("`{name}` needs `stream: false`")));
    }
    Ok(top.map(|top| top as u32))
}

fn stream_options(fields: &Map<String, Value>, stream: bool) -> Result<bool, Failure> {
    match fields.get("stream_options") {
        None | Some(Value::Null) => Ok(false),
        Some(Value::Object(_)) if !stream => {
            let text = "`stream_options` needs `stream: true`";
            Err(Failure::invalid("stream_options", InvalidCode::InvalidValue, text))
        }
        Some(Value::Object(options)) => Ok(boolean(options, "include_usage")?.unwrap_or(false)),
        Some(_) => Err(wrong_type("stream_options", "an object")),
    }
}

#[cfg(test)]
mod tests {
    use pomona_text::RequiredTool;

    use super::*;

    #[test]
    fn tool_choice_variants_parse() -> Result<(), Failure> {
        let parse = |fields: Value| tools(fields.as_object().unwrap_or(&Map::new()));
        let tool = json!([{ "type": "function", "function": { "name": "read", "parameters": {} } }]);
        let with = |choice: Value| parse(json!({ "tools": tool, "tool_choice": choice }));
        assert_eq!(with(json!("auto"))?.required, None);
        assert_eq!(with(json!("required"))?.required, Some(RequiredTool::Any));
        assert_eq!(with(json!("none"))?.allowed_names(), Some([].into()));
        let named = json!({ "type": "function", "function": { "name": "read" } });
        assert_eq!(with(named)?.required, Some(RequiredTool::Named("read".into())));
        assert!(with(json!({ "type": "function", "function": { "name": "rm" } })).is_err());
        assert!(parse(json!({ "tool_choice": "required" }))?.definitions.is_empty());
        assert!(parse(json!({ "tools": [{ "type": "web_search" }] })).is_err());
        Ok(())
    }

    #[test]
    fn common_field_variants_are_accepted() -> Result<(), Failure> {
        let with = |field: &str, value: Value| {
            let mut body = json!({ "model": "m", "prompt": "a" });
            body[field] = value;
            parse_text(body.to_string().as_bytes())
        };
        assert_eq!(with("max_tokens", json!(-1))?.max_tokens, None);
        assert_eq!(with("max_tokens", json!("8"))?.max_tokens, Some(8));
        assert_eq!(with("temperature", json!("0.7"))?.sampling.temperature, 0.7);
        assert!(with("top_p", json!(0))?.sampling.top_p > 0.0);
        assert_eq!(with("stop", json!(""))?.stops, [""; 0]);
        assert_eq!(with("stop", json!(["", "\n"]))?.stops, ["\n"]);
        assert_eq!(with("suffix", json!(""))?.model, "m");
        assert_eq!(with("prompt", json!(["a", [1, 2]]))?.prompts.len(), 2);
        for (field, value) in [
            ("suffix", json!(5)),
            ("guided_grammar", json!("a")),
            ("lora", json!([{ "id": 0, "scale": 1 }])),
            ("prompt", json!([])),
        ] {
            assert!(with(field, value).is_err(), "{field}");
        }
        let body = b"\xef\xbb\xbf{\"model\":\"m\",\"prompt\":\"a\"}";
        assert_eq!(parse_text(body)?.model, "m");
        Ok(())
    }
}
