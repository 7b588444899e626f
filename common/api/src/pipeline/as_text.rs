//! Converts requests to text for other servers, where they mean the same.

use pomona_common::unit::exact;
use pomona_common::{Class, ModelRecord, Pools, RequestId, Sampling, TextPrompt, TextRequest};

use pomona_text::{Fill, Image, Message, RequiredTool, ToolCall};
use serde_json::{Value, json};

use crate::access::Caller;
use crate::request::completion::{CompletionRequest, Feature, Prompt};
use crate::request::output::Output;
use crate::request::tools::arguments_text;

/// Most stop strings in OpenAI's API.
const OPENAI_STOPS: usize = 4;

/// Metadata of a request.
pub(crate) struct Context<'a> {
    pub(crate) request: RequestId,
    pub(crate) caller: &'a Caller,
    pub(crate) pools: Pools,
    pub(crate) class: Class,
    pub(crate) model: &'a ModelRecord,
    pub(crate) prompt_tokens: u32,
    pub(crate) max_tokens: u32,
}

/// The request with one of its prompts as text.
///
/// # Errors
/// Why it must not, or cannot, be answered by a server that is not ours.
pub(crate) fn as_text(
    context: &Context<'_>,
    request: &CompletionRequest,
    prompt: &Prompt,
) -> Result<TextRequest, &'static str> {
    let is_fill = matches!(prompt, Prompt::Fill(_));
    let is_adopted = context.model.digests.is_adopted();
    if is_fill && !is_adopted {
        return Err("inline completions are not sent to clouds");
    }
    if !request.context.is_empty() {
        return Err("`context` has token ids, which only Pomona's engine reads");
    }
    let mut images = request.messages().iter().flat_map(|message| &message.images);
    if is_adopted && !images.all(|image| is_data_or_web_address(&image.url)) {
        return Err("an image has to be a `data:`, `http:` or `https:` URL");
    }
    means_the_same(request, is_fill)?;
    // Continue sends 12 with each inline completion, and local servers take them.
    let stops = passed_stops(request);
    if stops.len() > OPENAI_STOPS && !(is_adopted && crate::pipeline::fill::is_fill(request)) {
        return Err("`stop` has more than the 4 strings that the OpenAI API allows");
    }
    let caller = context.caller;
    Ok(TextRequest {
        request: context.request,
        choice: 0,
        model: context.model.name.clone(),
        digests: context.model.digests.clone(),
        class: context.class,
        key: caller.key(),
        pools: context.pools.clone(),
        prompt: match prompt {
            Prompt::Chat(messages) => {
                let message = |message: &Message| (message.role.clone(), message.content.clone());
                TextPrompt::Chat(messages.iter().map(message).collect())
            }
            Prompt::Text(text) => TextPrompt::Text(text.clone()),
            Prompt::Fill(fill) => TextPrompt::Text(fill.prefix.clone()),
            Prompt::Tokens(_) => return Err("the prompt is token ids"),
            Prompt::Input(input) => TextPrompt::Text(input.to_string()),
        },
        prompt_tokens: context.prompt_tokens,
        max_tokens: context.max_tokens,
        stops: stops.to_vec(),
        temperature: request.sampling.temperature,
        top_p: request.sampling.top_p,
        presence_penalty: request.sampling.presence_penalty,
        frequency_penalty: request.sampling.frequency_penalty,
        seed: request.seeded.then_some(request.sampling.seed),
        body: Some(body(context, request, prompt).to_string().into()),
    })
}

/// Some servers open any other text as a file on their Mac.
fn is_data_or_web_address(url: &str) -> bool {
    ["data:", "http://", "https://"].iter().any(|scheme| url.starts_with(scheme))
}

/// The stop strings for the other server. This endpoint applies all of them to its text.
fn passed_stops(request: &CompletionRequest) -> &[String] {
    if request.optional.contains(&Feature::Stops) {
        &request.stops[..request.stops.len().min(OPENAI_STOPS)]
    } else {
        &request.stops
    }
}

/// Body for servers of the OpenAI API, with the client's fields and none of our defaults.
fn body(context: &Context<'_>, request: &CompletionRequest, prompt: &Prompt) -> Value {
    let mut body = Value::Object(request.said_everywhere());
    match prompt {
        Prompt::Chat(messages) => body["messages"] = chat_messages(messages).into(),
        Prompt::Text(text) => body["prompt"] = text.as_str().into(),
        Prompt::Fill(fill) => body = fill_body(request, fill),
        Prompt::Tokens(_) => {}
        Prompt::Input(documents) if request.said.contains_key("query") => {
            body["documents"] = documents.clone();
        }
        Prompt::Input(input) => body["input"] = input.clone(),
    }
    let tools = &request.tools;
    if !tools.definitions.is_empty() {
        body["tools"] = tools.definitions.to_vec().into();
        match &tools.required {
            None => {}
            Some(RequiredTool::Any) => body["tool_choice"] = "required".into(),
            Some(RequiredTool::Named(name)) => {
                body["tool_choice"] = json!({ "type": "function", "function": { "name": name } });
            }
        }
        if tools.is_single {
            body["parallel_tool_calls"] = false.into();
        }
    }
    let format = request.output.as_ref().and_then(|output| output.format.clone());
    let variables = Value::Object(request.variables.clone());
    for (name, value) in [
        ("response_format", format),
        ("reasoning_effort", request.effort.as_deref().map(Value::from)),
        ("max_tokens", request.max_tokens.map(|_| context.max_tokens.into())),
        // Signed, as the client wrote it.
        ("seed", request.seeded.then(|| (request.sampling.seed as i64).into())),
        ("stop", Some(passed_stops(request)).filter(|stops| !stops.is_empty()).map(Value::from)),
        ("chat_template_kwargs", (!request.variables.is_empty()).then_some(variables)),
    ] {
        if let Some(value) = value {
            body[name] = value;
        }
    }
    body
}

/// OpenAI's `prompt` and `suffix`, and an editor's context for the node to translate. Editors send `top_k` with every
/// request, so it is passed on.
fn fill_body(request: &CompletionRequest, fill: &Fill) -> Value {
    let mut said = request.said.clone();
    let temperature = exact(crate::pipeline::fill::TEMPERATURE);
    said.entry("temperature").or_insert(temperature.into());
    let mut body = Value::Object(said);
    let line = fill.context.as_ref().map_or("", |context| &context.line);
    body["prompt"] = format!("{}{line}", fill.prefix).into();
    body["suffix"] = fill.suffix.as_str().into();
    if let Some(context) = &fill.context {
        let files = context.files.iter();
        let files = files.map(|file| json!({ "filename": file.name, "text": file.text }));
        body["input_extra"] = files.collect();
    }
    body
}

fn chat_messages(messages: &[Message]) -> Vec<Value> {
    let mut out = Vec::new();
    let mut images = Vec::new();
    for message in messages {
        if message.role != "tool" && !images.is_empty() {
            // Results of tools have text only; what they show follows them.
            out.push(json!({ "role": "user", "content": std::mem::take(&mut images) }));
        }
        let mut item = json!({ "role": message.role, "content": message.content });
        if message.role == "tool" {
            images.extend(message.images.iter().map(image));
        } else if !message.images.is_empty() {
            item["content"] = parts(message).into();
        }
        if !message.reasoning_content.is_empty() {
            item["reasoning_content"] = message.reasoning_content.as_str().into();
        }
        if !message.tool_calls.is_empty() {
            let call = |call: &ToolCall| {
                let arguments = arguments_text(&call.function.arguments);
                let function = json!({ "name": call.function.name, "arguments": arguments });
                json!({ "id": call.id, "type": "function", "function": function })
            };
            item["tool_calls"] = message.tool_calls.iter().map(call).collect();
        }
        if let Some(id) = &message.tool_call_id {
            item["tool_call_id"] = id.as_str().into();
        }
        out.push(item);
    }
    if !images.is_empty() {
        out.push(json!({ "role": "user", "content": images }));
    }
    out
}

fn image(image: &Image) -> Value {
    json!({ "type": "image_url", "image_url": { "url": image.url } })
}

/// Text and images in their order.
fn parts(message: &Message) -> Vec<Value> {
    let mut parts = Vec::new();
    let mut from = 0;
    let ends = message.images.iter().map(|image| image.at);
    for (nth, end) in ends.chain([message.content.len()]).enumerate() {
        let text = &message.content[from..end];
        if !text.is_empty() {
            parts.push(json!({ "type": "text", "text": text }));
        }
        parts.extend(message.images.get(nth).map(image));
        from = end;
    }
    parts
}

/// No capability is left out in silence, unless it is [optional](CompletionRequest::optional).
fn means_the_same(request: &CompletionRequest, is_fill: bool) -> Result<(), &'static str> {
    let usual = Sampling::default();
    let sampling = &request.sampling;
    let needs = |feature: Feature| !request.optional.contains(&feature);
    for (differs, why) in [
        (
            sampling.top_k != usual.top_k && !is_fill && needs(Feature::Sampling("top_k")),
            "`top_k` is not a standard OpenAI parameter",
        ),
        (
            sampling.min_p != usual.min_p && needs(Feature::Sampling("min_p")),
            "`min_p` is not a standard OpenAI parameter",
        ),
        (
            sampling.repetition_penalty != usual.repetition_penalty
                && needs(Feature::Sampling("repetition_penalty")),
            "`repetition_penalty` is not a standard OpenAI parameter",
        ),
        (
            !sampling.logit_bias.is_empty() && needs(Feature::LogitBias),
            "`logit_bias` depends on the server's tokenizer",
        ),
        (
            sampling.top_logprobs.is_some() && needs(Feature::Logprobs),
            "`logprobs` depend on the server's tokenizer",
        ),
        (
            matches!(&request.output, Some(Output { format: None, .. })),
            "this form of structured output is not in the standard OpenAI API",
        ),
        (request.ignore_eos && needs(Feature::IgnoreEos), "`ignore_eos` is not a standard OpenAI parameter"),
        (request.prompt_logprobs.is_some(), "`prompt_logprobs` depend on the server's tokenizer"),
        (request.keeps_special_tokens, "`skip_special_tokens` is not a standard OpenAI parameter"),
        (request.echo, "`echo` is not a standard OpenAI chat parameter"),
    ] {
        if differs {
            return Err(why);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use pomona_common::{Failure, ModelDigests};

    use super::*;
    use crate::protocols::chat::parse_chat;

    fn translate(
        digests: ModelDigests,
        request: &CompletionRequest,
    ) -> Result<Result<TextRequest, &'static str>, Failure> {
        let model = ModelRecord {
            name: "org/a".parse().map_err(|_| Failure::NodeLost)?,
            digests,
            weight_bytes: 1,
            dequantized_bytes: 1,
            kv_bytes_per_token: 1,
            context: 99,
            created_s: 0,
        };
        let context = Context {
            request: RequestId::from_bits(1),
            caller: &Caller::default(),
            pools: Pools::default(),
            class: Class::Batch,
            model: &model,
            prompt_tokens: 3,
            max_tokens: 9,
        };
        Ok(as_text(&context, request, &request.prompts[0]))
    }

    #[test]
    fn many_stops_reach_only_adopted_servers_with_inline_completions() -> Result<(), Failure> {
        let marked = "<|fim_prefix|>a<|fim_suffix|>b<|fim_middle|>";
        for (digests, prompt, is_sent) in [
            (ModelDigests::adopted("ab"), marked, true),
            (ModelDigests::adopted("ab"), "a", false),
            (ModelDigests::default(), marked, false),
        ] {
            let mut request =
                CompletionRequest::new("org/a".to_owned(), vec![Prompt::Text(prompt.to_owned())]);
            request.stops = vec!["x".to_owned(); 12];
            let text = translate(digests, &request)?;
            assert_eq!(text.ok().map(|text| text.stops.len()), is_sent.then_some(12));
        }
        Ok(())
    }

    #[test]
    fn other_servers_get_only_the_tools_that_may_be_called() -> Result<(), Failure> {
        let tool = |name: &str| json!({ "type": "function", "function": { "name": name } });
        let only_read =
            json!({ "type": "allowed_tools", "allowed_tools": { "mode": "auto", "tools": [tool("read")] } });
        for (choice, expected) in [(json!("none"), Value::Null), (only_read, json!([tool("read")]))] {
            let messages = json!([{ "role": "user", "content": "Hi" }]);
            let asked = json!({ "model": "m", "messages": messages, "tools": [tool("erase"), tool("read")], "tool_choice": choice });
            let text = translate(ModelDigests::default(), &parse_chat(asked.to_string().as_bytes())?)?;
            let sent: Value = serde_json::from_str(&text.unwrap().body.unwrap()).unwrap();
            assert_eq!((&sent["tools"], &sent["tool_choice"]), (&expected, &Value::Null));
        }
        Ok(())
    }

    #[test]
    fn untranslatable_requests_are_not_forwarded_as_text() -> Result<(), Failure> {
        let asked = |more: &str| {
            let body = format!(
                "{{\"model\":\"org/a\",\"messages\":[{{\"role\":\"user\",\"content\":\"Hi\"}}]{more}}}"
            );
            translate(ModelDigests::default(), &parse_chat(body.as_bytes())?)
        };
        let text = asked(",\"temperature\":0.5,\"seed\":7")?;
        let text = text.map_err(|_| Failure::NodeLost)?;
        assert_eq!((text.temperature, text.seed), (0.5, Some(7)));
        assert_eq!(text.prompt, TextPrompt::Chat(vec![("user".into(), "Hi".into())]));
        let said =
            json!({ "temperature": 0.5, "messages": [{ "role": "user", "content": "Hi" }], "seed": 7 });
        assert_eq!(text.body.as_deref(), Some(said.to_string().as_str()));
        let tool =
            ",\"tools\":[{\"type\":\"function\",\"function\":{\"name\":\"f\"}}],\"tool_choice\":\"required\"";
        let text = asked(tool)?.map_err(|_| Failure::NodeLost)?;
        let is_required = |body: &str| body.contains("\"tool_choice\":\"required\"");
        assert!(text.body.is_some_and(|body| is_required(&body)));
        for (more, why) in [
            (",\"top_k\":5", "top_k"),
            (",\"min_p\":0.1", "min_p"),
            (",\"repetition_penalty\":1.1", "repetition_penalty"),
            (",\"logit_bias\":{\"5\":1}", "logit_bias"),
            (",\"logprobs\":true", "logprobs"),
            (",\"ignore_eos\":true", "ignore_eos"),
            (",\"prompt_logprobs\":0", "prompt_logprobs"),
            (",\"skip_special_tokens\":false", "skip_special_tokens"),
            (",\"stop\":[\"a\",\"b\",\"c\",\"d\",\"e\"]", "stop"),
        ] {
            assert!(asked(more)?.is_err_and(|said| said.contains(why)), "{more}");
        }
        Ok(())
    }

    #[test]
    fn an_adopted_server_gets_no_path_as_an_image() {
        for url in ["data:image/png;base64,AA", "http://example.com/a.png", "https://example.com/a.png"] {
            assert!(is_data_or_web_address(url), "{url}");
        }
        for url in ["Desktop/scan.png", "/etc/a.png", "file:///a.png", "~/a.png", " data:a", "http:a.png", ""]
        {
            assert!(!is_data_or_web_address(url), "{url}");
        }
    }
}
