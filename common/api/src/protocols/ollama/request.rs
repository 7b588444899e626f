//! Bodies of `/api/chat` and `/api/generate`.

use pomona_common::vision::Detail;
use pomona_common::{Failure, limits};
use pomona_text::{Fill, Message};
use serde_json::{Map, Value, json};

use super::answer::OllamaFormat;
use super::context;
use crate::protocols::llama_sampling;
use crate::request::completion::{CompletionRequest, Prompt, Protocol};
use crate::request::conversation::{Builder, Content};
use crate::request::fields::{
    asks, boolean, integer, list, missing, object, out_of_range, refuse, text, unknown_type, unsupported,
    wrong_type,
};
use crate::request::output::{Output, of_format};
use crate::request::tools::{ToolChoice, Tools, function};
use crate::request::{field_names, reasoning};

type Fields = Map<String, Value>;

/// A load request generates one token after this text, so it ends when the model really answers.
const LOAD_PROMPT: &str = "Hi";
/// The template with which clients ask for a raw prompt.
const RAW_TEMPLATE: &str = "{{.Prompt}}";
/// First characters of each image format in base64. Ollama's clients send no media type.
const IMAGE_TYPES: [(&str, &str); 4] =
    [("iVBOR", "png"), ("/9j/", "jpeg"), ("R0lG", "gif"), ("UklG", "webp")];

pub(crate) fn parse_chat(body: &[u8]) -> Result<(CompletionRequest, OllamaFormat), Failure> {
    let fields = object(body)?;
    let items = list(&fields, "messages", limits::MESSAGES)?;
    if items.is_empty() {
        return Ok((load(&fields)?, OllamaFormat::load(true)));
    }
    let mut request = common(&fields, Prompt::Chat(messages(items)?))?;
    request.tools = tools(&fields)?;
    apply_other_names(&fields, Protocol::OllamaChat, &mut request)?;
    Ok((request, OllamaFormat::new(true)))
}

pub(crate) fn parse_generate(body: &[u8]) -> Result<(CompletionRequest, OllamaFormat), Failure> {
    let fields = object(body)?;
    let is_raw = boolean(&fields, "raw")? == Some(true);
    if is_raw && asks(&fields, "context") {
        let text = "`context` cannot be combined with `raw`: put the earlier text into the prompt";
        return Err(unsupported("context", text));
    }
    refuse(&fields, &["tools", "width", "height", "steps"])?;
    let mut request = match prompt(&fields)? {
        Some(prompt) => common(&fields, prompt)?,
        None => return Ok((load(&fields)?, OllamaFormat::load(false))),
    };
    request.returns_context = !is_raw;
    context::apply(&mut request, &fields)?;
    apply_other_names(&fields, Protocol::OllamaGenerate, &mut request)?;
    Ok((request, OllamaFormat::new(false)))
}

pub(crate) fn model(fields: &Fields) -> Result<String, Failure> {
    let model = text(fields, "model")?.filter(|model| !model.is_empty());
    model.ok_or_else(|| missing("model"))
}

fn load(fields: &Fields) -> Result<CompletionRequest, Failure> {
    Ok(CompletionRequest {
        max_tokens: Some(1),
        ..CompletionRequest::new(model(fields)?, vec![Prompt::Text(LOAD_PROMPT.to_owned())])
    })
}

fn common(fields: &Fields, prompt: Prompt) -> Result<CompletionRequest, Failure> {
    refuse(fields, &["_debug_render_only"])?;
    // Models that continue a text see no end of it.
    let is_plain = !matches!(prompt, Prompt::Chat(_));
    let mut request = CompletionRequest {
        output: format(fields)?,
        stream: boolean(fields, "stream")?.unwrap_or(true),
        max_tokens: is_plain.then_some(limits::SHORT_MAX_TOKENS),
        has_default_length: is_plain,
        ..CompletionRequest::new(model(fields)?, vec![prompt])
    };
    apply_options(&mut request, fields)?;
    if !is_plain {
        reasoning::read_and_pass_on(fields, &mut request)?;
    }
    let top = integer(fields, "top_logprobs", 0, i64::from(limits::TOP_LOGPROBS))?;
    if boolean(fields, "logprobs")? == Some(true) {
        request.sampling.top_logprobs = Some(top.unwrap_or(0) as u32);
    }
    Ok(request)
}

/// Clients put other servers' names among the options, or beside them.
fn apply_other_names(
    fields: &Fields,
    protocol: Protocol,
    request: &mut CompletionRequest,
) -> Result<(), Failure> {
    let options = fields.get("options").and_then(Value::as_object);
    options
        .into_iter()
        .chain([fields])
        .try_for_each(|fields| field_names::apply(fields, protocol, &[], request))
}

/// Options of Ollama's runner, such as `num_ctx` and `num_gpu`, have no effect.
fn apply_options(request: &mut CompletionRequest, fields: &Fields) -> Result<(), Failure> {
    let options = match fields.get("options") {
        None | Some(Value::Null) => return Ok(()),
        Some(Value::Object(options)) => options,
        Some(_) => return Err(wrong_type("options", "an object")),
    };
    if let Some(tokens) = integer(options, "num_predict", -2, 1 << 24)? {
        request.max_tokens = u32::try_from(tokens).ok().filter(|tokens| *tokens > 0);
        request.has_default_length = false;
        request.has_unlimited_length = tokens < 0;
    }
    llama_sampling::apply(request, options)
}

fn format(fields: &Fields) -> Result<Option<Output>, Failure> {
    let format = match fields.get("format") {
        None | Some(Value::Null) => Value::Null,
        Some(Value::String(name)) if name.is_empty() => Value::Null,
        Some(Value::String(name)) if name == "json" => json!({ "type": "json_object" }),
        Some(schema @ Value::Object(_)) => json!({ "type": "json_schema", "schema": schema }),
        Some(_) => return Err(out_of_range("format", "`json` or a JSON schema")),
    };
    of_format("format", &format)
}

/// The prompt of `/api/generate`; `None` asks to load the model. Go's client sends unused fields as empty strings.
fn prompt(fields: &Fields) -> Result<Option<Prompt>, Failure> {
    let string = |name: &str| text(fields, name).map(Option::unwrap_or_default);
    let (prompt, suffix, template) = (string("prompt")?, string("suffix")?, string("template")?);
    if !template.is_empty() && template.replace(' ', "") != RAW_TEMPLATE {
        let text = "`template` is not supported: apply it in the client, and send `raw: true`";
        return Err(unsupported("template", text));
    }
    if prompt.is_empty() && suffix.is_empty() && !asks(fields, "images") {
        return Ok(None);
    }
    let is_raw = boolean(fields, "raw")? == Some(true) || !template.is_empty();
    if !is_raw && suffix.is_empty() {
        let mut builder = Builder::default();
        if asks(fields, "system") {
            builder.push("system", string("system")?.into());
        }
        builder.push("user", content(fields, prompt)?);
        return Ok(Some(Prompt::Chat(builder.finish("prompt")?)));
    }
    if asks(fields, "images") {
        let text = "`images` cannot be combined with a raw prompt or a `suffix`";
        return Err(unsupported("images", text));
    }
    // Beside a suffix, Ollama ignores it.
    if asks(fields, "system") && suffix.is_empty() {
        return Err(unsupported("system", "`system` cannot be combined with a raw prompt"));
    }
    Ok(Some(if suffix.is_empty() { Prompt::Text(prompt) } else { Prompt::Fill(Fill::new(prompt, suffix)) }))
}

/// Puts the `images` of a message before its text.
fn content(fields: &Fields, text: String) -> Result<Content, Failure> {
    let expected = || wrong_type("images", "a list of PNG, JPEG, GIF or WebP files in base64");
    let mut content = Content::default();
    for image in list(fields, "images", usize::MAX)? {
        let data = image.as_str().ok_or_else(expected)?;
        let known = IMAGE_TYPES.iter().find(|(start, _)| data.starts_with(start));
        // Another format is refused later, or becomes a note.
        let kind = known.map_or("unknown", |(_, kind)| *kind);
        content.push_image(format!("data:image/{kind};base64,{data}"), Detail::Auto);
    }
    content.text = text;
    Ok(content)
}

/// A call that has no result yet.
struct OpenCall<'a> {
    id: String,
    name: &'a str,
}

fn messages(items: &[Value]) -> Result<Vec<Message>, Failure> {
    let (mut builder, mut open) = (Builder::default(), Vec::new());
    for (i, item) in items.iter().enumerate() {
        let at = format!("messages[{i}]");
        let fields = item.as_object().ok_or_else(|| wrong_type(&at, "an object"))?;
        let said = text(fields, "content").map_err(|_| wrong_type(&format!("{at}.content"), "a string"))?;
        let content = content(fields, said.unwrap_or_default())?;
        let role = item["role"].as_str().unwrap_or_default().to_lowercase();
        match role.as_str() {
            "system" | "user" => builder.push(&role, content),
            "assistant" => {
                builder.begin_answer(item["thinking"].as_str().unwrap_or_default());
                builder.answer(content);
                open = calls(&mut builder, &at, fields)?;
            }
            "tool" => builder.result(&at, take_call(&mut open, item).as_deref(), content)?,
            _ => {
                return Err(out_of_range(&format!("{at}.role"), "system, user, assistant or tool"));
            }
        }
    }
    builder.finish("messages")
}

/// Adds an assistant's calls. One without an id gets it from its position, so that it is the same in the next turn.
fn calls<'a>(builder: &mut Builder, at: &str, message: &'a Fields) -> Result<Vec<OpenCall<'a>>, Failure> {
    let mut open = Vec::new();
    for (nth, call) in list(message, "tool_calls", limits::TOOLS)?.iter().enumerate() {
        let at = format!("{at}.tool_calls[{nth}]");
        let name = call["function"]["name"].as_str();
        let name = name.ok_or_else(|| missing(&format!("{at}.function.name")))?;
        let id = call["id"].as_str().filter(|id| !id.is_empty());
        let id = id.map_or(at, str::to_owned);
        builder.call(&id, name, call["function"]["arguments"].clone());
        open.push(OpenCall { id, name });
    }
    Ok(open)
}

/// Finds the id of a result's call: by its id, else by the tool's name, else by order.
fn take_call(open: &mut Vec<OpenCall<'_>>, result: &Value) -> Option<String> {
    let (id, name) = (result["tool_call_id"].as_str(), result["tool_name"].as_str());
    let by_id = open.iter().position(|call| id == Some(call.id.as_str()));
    let by_name = || open.iter().position(|call| name == Some(call.name));
    let index = by_id.or_else(by_name).unwrap_or(0);
    (!open.is_empty()).then(|| open.remove(index).id)
}

fn tools(fields: &Fields) -> Result<Tools, Failure> {
    let mut definitions = Vec::new();
    for (i, tool) in list(fields, "tools", limits::TOOLS)?.iter().enumerate() {
        let kind = tool["type"].as_str();
        if !matches!(kind, None | Some("" | "function")) {
            return Err(unknown_type(&format!("tools[{i}].type"), "tools", kind));
        }
        let tool = &tool["function"];
        let name = tool["name"].as_str().filter(|name| !name.is_empty());
        let name = name.ok_or_else(|| missing(&format!("tools[{i}].function.name")))?;
        let mut parameters = tool["parameters"].clone();
        // Go's client writes what is unset as `""` and `null`.
        if parameters["type"] == "" {
            parameters["type"] = "object".into();
        }
        if let Some(properties @ Value::Null) = parameters.get_mut("properties") {
            *properties = json!({});
        }
        definitions.push(function(name, tool, &parameters));
    }
    Tools::new(definitions, ToolChoice::Auto, false, "tools")
}
