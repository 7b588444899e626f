//! The names that OpenAI, Anthropic, vLLM, llama-server, LM Studio and OpenRouter give to Pomona's features. Clients use
//! each server's names with every other, so all protocols take them all.
//!
//! A protocol reads its own fields first, and these names fill in what is left. The switches of reasoning are in
//! [`super::reasoning`], since they combine.

use pomona_common::{Failure, limits};
use serde_json::{Map, Value};

use crate::request::completion::Feature::{
    self, AddsGenerationPrompt, Choices, ContinuesFinalMessage, IgnoreEos, LogitBias, Logprobs, MaxTokens,
    Output, ParallelCalls, Sampling, Seed, ServiceTier, Stops, StreamUsage, TemplateVariables,
    ThinkingBudget,
};
use crate::request::completion::{
    CompletionRequest, FinalMessage, Protocol, is_unlimited, max_tokens, said, sampling, stops,
    template_variables,
};
use crate::request::fields::{asks, boolean, integer, text, unsupported};
use crate::request::output::{Output as Format, of_format, output};
use crate::request::reasoning::NO_EFFORT;
use crate::request::refused;

pub(crate) const PROMPT_LOGPROBS: &str = "prompt_logprobs";

/// Each feature with its names, of which the first that sets it counts. A dot leads into an object.
const NAMES: &[(Feature, &[&str])] = &[
    (MaxTokens, &["max_completion_tokens", "max_tokens", "max_output_tokens", "n_predict", "num_predict"]),
    (Stops, &["stop", "stop_sequences"]),
    (Seed, &["seed"]),
    (Sampling("temperature"), &["temperature"]),
    (Sampling("top_p"), &["top_p"]),
    (Sampling("top_k"), &["top_k"]),
    (Sampling("min_p"), &["min_p"]),
    (Sampling("repetition_penalty"), &["repetition_penalty", "repeat_penalty"]),
    (Sampling("presence_penalty"), &["presence_penalty"]),
    (Sampling("frequency_penalty"), &["frequency_penalty"]),
    (LogitBias, &["logit_bias"]),
    (IgnoreEos, &["ignore_eos"]),
    (Choices, &["n_cmpl"]),
    (Logprobs, &["n_probs"]),
    (
        ThinkingBudget,
        &[
            "thinking_token_budget",
            "reasoning.max_tokens",
            "thinking_budget",
            "thinking_budget_tokens",
            "reasoning_budget_tokens",
            "reasoning_budget",
        ],
    ),
    (TemplateVariables, &["chat_template_kwargs"]),
    (
        Output,
        &[
            "response_format",
            "text.format",
            "output_config.format",
            "output_format",
            "structured_outputs",
            "guided_json",
            "guided_choice",
            "guided_regex",
            "json_schema",
        ],
    ),
    (ParallelCalls, &["parallel_tool_calls"]),
    (StreamUsage, &["usage.include"]),
    (ServiceTier, &["service_tier"]),
    (AddsGenerationPrompt, &["add_generation_prompt"]),
    // Behind the other switch, which it overrules.
    (ContinuesFinalMessage, &["continue_final_message"]),
];

/// Sets the features that a request's own protocol has left open.
///
/// # Errors
/// A field cannot be obeyed, or a format or a `checked` name has an invalid value. Other invalid values are ignored.
pub(crate) fn apply(
    fields: &Map<String, Value>,
    protocol: Protocol,
    checked: &[&str],
    request: &mut CompletionRequest,
) -> Result<(), Failure> {
    refused::check(fields)?;
    if value_of(fields, PROMPT_LOGPROBS).is_some_and(|value| *value != false)
        && request.prompt_logprobs.is_none()
    {
        let text =
            format!("`{PROMPT_LOGPROBS}` is supported only on `/v1/completions` and `/v1/chat/completions`");
        return Err(unsupported(PROMPT_LOGPROBS, &text));
    }
    request.keeps_special_tokens |= boolean(fields, "skip_special_tokens")? == Some(false);

    for (feature, names) in NAMES {
        for (name, value) in names.iter().filter_map(|name| Some((*name, value_of(fields, name)?))) {
            if !is_open(*feature, protocol, request) {
                break;
            }

            // A format constrains the answer under any name. Other programs use `output_format` for a word.
            let is_format = *feature == Output
                && (name.starts_with("guided_") || value.as_object().is_some_and(|value| !value.is_empty()));
            let is_checked =
                (is_format || checked.contains(&name)) && (name.contains('.') || asks(fields, name));
            let outcome = set(*feature, name, value, request);
            if is_checked {
                outcome?;
            } else if outcome.is_ok() && !is_open(*feature, protocol, request) {
                // Earlier releases ignored this name, so the feature must never get a request refused.
                request.optional.push(*feature);
            }
        }
    }

    continue_prefix(has_prefix_mark(fields, "messages"), fields, request);
    Ok(())
}

pub(crate) fn last_message<'a>(fields: &'a Map<String, Value>, list: &str) -> Option<&'a Value> {
    fields.get(list)?.as_array()?.last()
}

/// Whether the last message has Mistral's and DeepSeek's `prefix`, or Qwen's and Kimi's `partial`.
pub(crate) fn has_prefix_mark(fields: &Map<String, Value>, list: &str) -> bool {
    last_message(fields, list).is_some_and(|last| last["prefix"] == true || last["partial"] == true)
}

/// Continues a marked final message, unless a switch has decided. An answer in a format cannot continue other text.
pub(crate) fn continue_prefix(is_marked: bool, fields: &Map<String, Value>, request: &mut CompletionRequest) {
    if is_marked && request.output.is_none() && value_of(fields, "continue_final_message").is_none() {
        request.final_message = FinalMessage::Continued;
    }
}

fn value_of<'a>(fields: &'a Map<String, Value>, name: &str) -> Option<&'a Value> {
    // llama-server turns its penalty off with an empty window.
    if name == "repeat_penalty" && fields.get("repeat_last_n").is_some_and(|window| *window == 0) {
        return None;
    }

    let value = match name.split_once('.') {
        Some((outer, inner)) => fields.get(outer)?.get(inner),
        None => fields.get(name),
    };
    value.filter(|value| !value.is_null())
}

/// Whether the protocol's answers can have a feature, and the request has not set it.
fn is_open(feature: Feature, protocol: Protocol, request: &CompletionRequest) -> bool {
    let has_choices = matches!(protocol, Protocol::Chat | Protocol::Text);
    match feature {
        MaxTokens => {
            (request.max_tokens.is_none() || request.has_default_length) && !request.has_unlimited_length
        }
        Stops => request.stops.is_empty(),
        Seed => !request.seeded,
        Sampling(name) => !request.said.contains_key(name),
        LogitBias => request.sampling.logit_bias.is_empty(),
        IgnoreEos => !request.ignore_eos,
        Choices => has_choices && request.choices == 1,
        Logprobs => has_choices && !request.echo && request.sampling.top_logprobs.is_none(),
        ThinkingBudget => request.thinking_budget.is_none() && request.effort.as_deref() != Some(NO_EFFORT),
        Output => request.output.is_none() && protocol != Protocol::Infill && !request.echoes_logprobs(),
        ParallelCalls => !request.tools.is_single,
        StreamUsage => has_choices && request.stream && !request.include_usage,
        ServiceTier => request.service_tier.is_none(),
        TemplateVariables | AddsGenerationPrompt | ContinuesFinalMessage => !request.messages().is_empty(),
    }
}

/// Changes nothing if the value is invalid.
fn set(feature: Feature, name: &str, value: &Value, request: &mut CompletionRequest) -> Result<(), Failure> {
    let field = &Map::from_iter([(name.to_owned(), value.clone())]);
    let count =
        |least: i64, most: u32| Ok::<_, Failure>(integer(field, name, least, most.into())?.unwrap_or(0));
    let is_on = || Ok::<_, Failure>(boolean(field, name)? == Some(true));
    let continues =
        |is_continued| if is_continued { FinalMessage::Continued } else { FinalMessage::Finished };

    match feature {
        MaxTokens => {
            request.has_unlimited_length = is_unlimited(field, name);
            let tokens = max_tokens(field, &[name])?;
            if tokens.is_some() || request.has_unlimited_length {
                request.max_tokens = tokens;
                request.has_default_length = false;
            }
        }
        Stops => request.stops = stops(field, name)?,
        Seed => {
            // -1 asks for a random seed.
            if let Some(seed) = integer(field, name, i64::MIN, i64::MAX)?.filter(|seed| *seed != -1) {
                (request.sampling.seed, request.seeded) = (seed as u64, true);
            }
        }
        Sampling(own_name) => set_sampling(own_name, value, request)?,
        LogitBias => request.sampling.logit_bias = sampling(field)?.logit_bias,
        IgnoreEos => request.ignore_eos = is_on()?,
        Choices => request.choices = count(1, limits::CHOICES / request.prompts.len() as u32)? as u32,
        Logprobs => request.sampling.top_logprobs = Some(count(1, limits::TOP_LOGPROBS)? as u32),
        // -1 is no budget.
        ThinkingBudget => request.thinking_budget = u32::try_from(count(-1, 1 << 24)?).ok(),
        TemplateVariables => {
            for (variable, value) in template_variables(field)? {
                request.variables.entry(variable).or_insert(value);
            }
        }
        Output => request.output = format(name, field)?,
        ParallelCalls => request.tools.is_single = !is_on()?,
        StreamUsage => request.include_usage = is_on()?,
        ServiceTier => request.service_tier = text(field, name)?,
        AddsGenerationPrompt => request.final_message = continues(!is_on()?),
        ContinuesFinalMessage => request.final_message = continues(is_on()?),
    }
    Ok(())
}

fn set_sampling(name: &str, value: &Value, request: &mut CompletionRequest) -> Result<(), Failure> {
    let mut fields = request.said.clone();
    fields.insert(name.to_owned(), value.clone());
    let read = sampling(&fields)?;

    let own = std::mem::take(&mut request.sampling);
    request.sampling = pomona_common::Sampling {
        seed: own.seed,
        top_logprobs: own.top_logprobs,
        logit_bias: own.logit_bias,
        ..read
    };
    request.said = said(&fields);
    Ok(())
}

fn format(name: &str, field: &Map<String, Value>) -> Result<Option<Format>, Failure> {
    if name.ends_with("format") { of_format(name, &field[name]) } else { output(field) }
}
