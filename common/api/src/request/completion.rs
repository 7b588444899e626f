//! A request for completions, whatever protocol it came in.

use pomona_common::{Class, Failure, Sampling, SamplingDefaults, limits};
use pomona_text::{Fill, Message};
use serde_json::{Map, Value};

use crate::http::error::Dialect;
use crate::request::fields::{integer, number, out_of_range, wrong_type};
use crate::request::line_limits::LineLimits;
use crate::request::output::Output;
use crate::request::size::Size;
use crate::request::tools::Tools;

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Prompt {
    Chat(Vec<Message>),
    Text(String),
    Tokens(Vec<u32>),
    Fill(Fill),
    /// Input for embeddings, as the client wrote it.
    Input(Value),
}

impl Prompt {
    /// The field that it came in.
    pub(crate) fn field(&self) -> &'static str {
        match self {
            Prompt::Chat(_) => "messages",
            Prompt::Text(_) | Prompt::Tokens(_) | Prompt::Fill(_) => "prompt",
            Prompt::Input(_) => "input",
        }
    }
}

/// What becomes of an assistant's text at the end of a conversation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FinalMessage {
    /// The answer continues the text.
    Continued,
    /// The answer is a new turn after it.
    Finished,
    /// The answer continues the text, and is a new turn if the model has nothing to add.
    Unknown,
}

/// A setting that peers have several names for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Feature {
    MaxTokens,
    Stops,
    Seed,
    /// By its name in [`SamplingDefaults::FIELDS`].
    Sampling(&'static str),
    LogitBias,
    IgnoreEos,
    Choices,
    Logprobs,
    ThinkingBudget,
    TemplateVariables,
    Output,
    ParallelCalls,
    StreamUsage,
    ServiceTier,
    ContinuesFinalMessage,
    AddsGenerationPrompt,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct CompletionRequest {
    pub(crate) model: String,
    /// One for a chat.
    pub(crate) prompts: Vec<Prompt>,
    pub(crate) final_message: FinalMessage,
    /// The features that another protocol's names have set. Such fields were once ignored, so none gets a request
    /// refused.
    pub(crate) optional: Vec<Feature>,
    /// Token ids of earlier turns, which go before the prompt: Ollama's `context`.
    pub(crate) context: Vec<u32>,
    /// Whether the answer has the context for a next turn.
    pub(crate) returns_context: bool,
    /// Bytes of the conversation that came from stored responses, and not in the body.
    pub(crate) stored_bytes: usize,
    /// Images that notes have replaced in its messages. Once it is resolved for the cluster's engines, that is all.
    pub(crate) image_notes: u32,
    /// Bytes of the image files that its resolved prompt holds.
    pub(crate) image_bytes: usize,
    /// What the format of its answer holds of the body.
    pub(crate) format_size: Size,
    pub(crate) tools: Tools,
    /// Required format of the answers.
    pub(crate) output: Option<Output>,
    /// Whether a switch of the client has turned reasoning on.
    pub(crate) is_switched_on: bool,
    /// Whether the request is of Anthropic's protocol, and lacks the field `thinking`.
    pub(crate) omits_thinking: bool,
    /// Reasoning effort: `none`, or a word that templates and servers know.
    pub(crate) effort: Option<String>,
    /// Tokens after which reasoning is ended.
    pub(crate) thinking_budget: Option<u32>,
    /// More variables for the chat template, such as `enable_thinking`.
    pub(crate) variables: Map<String, Value>,
    /// Sampling fields as the client wrote them: the model or its server has defaults for the others.
    pub(crate) said: Map<String, Value>,
    pub(crate) sampling: Sampling,
    /// Whether the client chose the seed.
    pub(crate) seeded: bool,
    pub(crate) max_tokens: Option<u32>,
    /// Whether `max_tokens` is the route's default, which a key's limits may lower.
    pub(crate) has_default_length: bool,
    /// Whether the client has asked for no limit on the length, as with -1.
    pub(crate) has_unlimited_length: bool,
    /// Whether the answer goes on after the model's own end (vLLM's name).
    pub(crate) ignore_eos: bool,
    pub(crate) stops: Vec<String>,
    pub(crate) line_limits: LineLimits,
    /// Answers to each prompt.
    pub(crate) choices: u32,
    pub(crate) stream: bool,
    /// Whether the client has asked for each report of a prefill's progress.
    pub(crate) wants_progress: bool,
    pub(crate) include_usage: bool,
    pub(crate) echo: bool,
    /// Likeliest tokens to list at each position of the prompt, beside its own.
    pub(crate) prompt_logprobs: Option<u32>,
    /// Whether special tokens are a part of the answer's text.
    pub(crate) keeps_special_tokens: bool,
    pub(crate) service_tier: Option<String>,
}

impl CompletionRequest {
    /// A request with everything else as it is usual.
    pub(crate) fn new(model: String, prompts: Vec<Prompt>) -> Self {
        Self {
            model,
            prompts,
            final_message: FinalMessage::Unknown,
            optional: Vec::new(),
            context: Vec::new(),
            returns_context: false,
            stored_bytes: 0,
            image_notes: 0,
            image_bytes: 0,
            format_size: Size::default(),
            tools: Tools::default(),
            output: None,
            is_switched_on: false,
            omits_thinking: false,
            effort: None,
            thinking_budget: None,
            variables: Map::new(),
            said: Map::new(),
            sampling: Sampling::default(),
            seeded: false,
            max_tokens: None,
            has_default_length: false,
            has_unlimited_length: false,
            ignore_eos: false,
            stops: Vec::new(),
            line_limits: LineLimits::default(),
            choices: 1,
            stream: false,
            wants_progress: false,
            include_usage: false,
            echo: false,
            prompt_logprobs: None,
            keeps_special_tokens: false,
            service_tier: None,
        }
    }

    pub(crate) fn is_chat(&self) -> bool {
        matches!(self.prompts.first(), Some(Prompt::Chat(_)))
    }

    /// Empty unless it is a chat.
    pub(crate) fn messages(&self) -> &[Message] {
        match self.prompts.first() {
            Some(Prompt::Chat(messages)) => messages.as_slice(),
            _ => &[],
        }
    }

    pub(crate) fn messages_mut(&mut self) -> &mut [Message] {
        match self.prompts.first_mut() {
            Some(Prompt::Chat(messages)) => messages.as_mut_slice(),
            _ => &mut [],
        }
    }

    /// The assistant's text with which the conversation ends, if it does.
    pub(crate) fn final_answer(&self) -> Option<&str> {
        match self.messages() {
            [_, .., last] if last.role == "assistant" && last.tool_calls.is_empty() => Some(&last.content),
            _ => None,
        }
    }

    /// Sampling with `defaults` in the fields that the client omitted.
    pub(crate) fn sampling_with(&self, defaults: &SamplingDefaults) -> Sampling {
        defaults.fill(self.sampling.clone(), |field| self.said.contains_key(field))
    }

    /// The client's fields that all servers of the OpenAI API know.
    pub(crate) fn said_everywhere(&self) -> Map<String, Value> {
        let mut said = self.said.clone();
        said.retain(|name, _| !matches!(name.as_str(), "top_k" | "min_p" | "repetition_penalty"));
        said
    }

    /// Whether log-probabilities of the prompt's own tokens are asked for.
    pub(crate) fn scores_prompt(&self) -> bool {
        self.echoes_logprobs() || self.prompt_logprobs.is_some()
    }

    /// Whether the answer's log-probabilities begin with those of the prompt.
    pub(crate) fn echoes_logprobs(&self) -> bool {
        self.echo && self.sampling.top_logprobs.is_some()
    }
}

/// Which endpoint a body was sent to.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Endpoint {
    pub(crate) protocol: Protocol,
    /// The endpoint's class, if it serves only one.
    pub(crate) class: Option<Class>,
}

/// Format of a request and its answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    Chat,
    Text,
    Infill,
    Responses,
    Messages,
    OllamaChat,
    OllamaGenerate,
    Embeddings,
}

impl Protocol {
    pub(crate) fn path(self) -> &'static str {
        match self {
            Protocol::Chat => "/v1/chat/completions",
            Protocol::Text => "/v1/completions",
            Protocol::Infill => "/infill",
            Protocol::Responses => "/v1/responses",
            Protocol::Messages => "/v1/messages",
            Protocol::OllamaChat => "/api/chat",
            Protocol::OllamaGenerate => "/api/generate",
            Protocol::Embeddings => "/v1/embeddings",
        }
    }

    pub(crate) fn dialect(self) -> Dialect {
        match self {
            Protocol::Messages => Dialect::Anthropic,
            Protocol::OllamaChat | Protocol::OllamaGenerate => Dialect::Ollama,
            Protocol::Chat
            | Protocol::Text
            | Protocol::Infill
            | Protocol::Responses
            | Protocol::Embeddings => Dialect::OpenAi,
        }
    }
}

/// Sampling parameters, by the names that all protocols share.
pub(crate) fn sampling(fields: &Map<String, Value>) -> Result<Sampling, Failure> {
    let default = Sampling::default();
    let real = |name: &'static str, default: f32| Ok::<_, Failure>(number(fields, name)?.unwrap_or(default));
    let mut sampling = Sampling {
        temperature: real("temperature", default.temperature)?,
        top_p: real("top_p", default.top_p)?,
        top_k: integer(fields, "top_k", -1, 1_000_000)?.unwrap_or(0).max(0) as u32,
        min_p: real("min_p", default.min_p)?,
        repetition_penalty: real("repetition_penalty", default.repetition_penalty)?,
        presence_penalty: real("presence_penalty", default.presence_penalty)?,
        frequency_penalty: real("frequency_penalty", default.frequency_penalty)?,
        logit_bias: logit_bias(fields)?,
        ..default
    };
    if sampling.top_p == 0.0 {
        // Clients mean the likeliest token.
        sampling.top_p = f32::MIN_POSITIVE;
    }
    check(&sampling)?;
    Ok(sampling)
}

pub(crate) fn check(sampling: &Sampling) -> Result<(), Failure> {
    let checked = sampling.validate();
    checked.map_err(|error| out_of_range(error.parameter, error.expected))
}

fn logit_bias(fields: &Map<String, Value>) -> Result<Vec<(u32, f32)>, Failure> {
    let Some(value) = fields.get("logit_bias").filter(|value| !value.is_null()) else {
        return Ok(Vec::new());
    };
    let expected = || wrong_type("logit_bias", "an object of token ids and numbers");
    let entries = value.as_object().ok_or_else(expected)?;
    entries
        .iter()
        .map(|(token, bias)| {
            let token = token.parse().map_err(|_| expected())?;
            let bias = bias.as_f64().ok_or_else(expected)?;
            Ok((token, bias as f32))
        })
        .collect()
}

/// Longest answer, by the first of these fields that says something. -1 is no bound, as for other local servers.
pub(crate) fn max_tokens(fields: &Map<String, Value>, names: &[&str]) -> Result<Option<u32>, Failure> {
    for name in names {
        match integer(fields, name, -1, 1 << 24)? {
            None => {}
            Some(-1) => return Ok(None),
            Some(0) => return Err(out_of_range(name, "a positive integer")),
            Some(max) => return Ok(u32::try_from(max).ok()),
        }
    }
    Ok(None)
}

/// Whether a field asks for no limit on an answer's length.
pub(crate) fn is_unlimited(fields: &Map<String, Value>, name: &str) -> bool {
    matches!(integer(fields, name, -1, -1), Ok(Some(_)))
}

/// Texts that end an answer; empty ones end none.
pub(crate) fn stops(fields: &Map<String, Value>, name: &str) -> Result<Vec<String>, Failure> {
    let expected = || wrong_type(name, "a string or a list of strings");
    let mut stops: Vec<String> = match fields.get(name) {
        None | Some(Value::Null) => Vec::new(),
        Some(Value::String(stop)) => vec![stop.clone()],
        Some(Value::Array(items)) => items
            .iter()
            .map(|item| item.as_str().map(str::to_owned))
            .collect::<Option<_>>()
            .ok_or_else(expected)?,
        Some(_) => return Err(expected()),
    };
    stops.retain(|stop| !stop.is_empty());
    let is_short = |stop: &String| stop.len() <= limits::STOP_STRING_BYTES;
    if stops.len() > limits::STOP_STRINGS || !stops.iter().all(is_short) {
        let text = format!(
            "at most {} strings of at most {} bytes, not {} of up to {}",
            limits::STOP_STRINGS,
            limits::STOP_STRING_BYTES,
            stops.len(),
            stops.iter().map(String::len).max().unwrap_or(0)
        );
        return Err(out_of_range(name, &text));
    }
    Ok(stops)
}

/// Variables for the chat template: `chat_template_kwargs` of vLLM and SGLang.
pub(crate) fn template_variables(fields: &Map<String, Value>) -> Result<Map<String, Value>, Failure> {
    const OWN: [&str; 5] = ["messages", "tools", "add_generation_prompt", "bos_token", "eos_token"];
    let name = "chat_template_kwargs";
    let variables = match fields.get(name) {
        None | Some(Value::Null) => Map::new(),
        Some(Value::Object(variables)) => variables.clone(),
        Some(_) => return Err(wrong_type(name, "an object")),
    };
    if let Some(own) = OWN.into_iter().find(|own| variables.contains_key(*own)) {
        return Err(out_of_range(name, &format!("without `{own}`")));
    }
    Ok(variables)
}

/// Sampling fields that the client gave.
pub(crate) fn said(fields: &Map<String, Value>) -> Map<String, Value> {
    let names = SamplingDefaults::FIELDS;
    let fields = fields.iter().filter(|(name, value)| names.contains(&name.as_str()) && !value.is_null());
    let number = |value: &Value| match value {
        Value::String(text) => text.trim().parse().map_or(Value::Null, |number: f64| number.into()),
        value => value.clone(),
    };
    fields.map(|(name, value)| (name.clone(), number(value))).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn defaults_fill_only_the_fields_that_a_request_omits() -> Result<(), Box<dyn std::error::Error>> {
        let defaults = serde_json::from_value(json!({ "temperature": 0.5, "top_k": 20, "min_p": 0.25 }))?;
        for (fields, expected) in [
            (json!({}), (0.5, 20, 0.25)),
            (json!({ "temperature": null, "top_k": 5 }), (0.5, 5, 0.25)),
            (json!({ "temperature": "1", "top_k": -1, "min_p": 0 }), (1.0, 0, 0.0)),
        ] {
            let fields = fields.as_object().ok_or("no object")?;
            let request = CompletionRequest {
                said: said(fields),
                sampling: sampling(fields)?,
                ..CompletionRequest::new("m".to_owned(), Vec::new())
            };
            let filled = request.sampling_with(&defaults);
            assert_eq!((filled.temperature, filled.top_k, filled.min_p), expected);
            assert!(request.said_everywhere().keys().all(|name| name == "temperature"));
        }
        Ok(())
    }
}
