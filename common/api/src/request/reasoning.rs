//! Reads the switches of reasoning. Clients use each server's words with every other, so all protocols take them all.

use pomona_common::Failure;
use serde_json::{Map, Value};

use crate::request::completion::CompletionRequest;
use crate::request::fields::{boolean, integer, shown, wrong_type};

/// The variable of chat templates, and vLLM's field.
pub(crate) const THINKING: &str = "enable_thinking";
/// The effort that turns reasoning off.
pub(crate) const NO_EFFORT: &str = "none";
/// Other words for it.
const OFF: [&str; 3] = [NO_EFFORT, "off", "disabled"];

/// One field's wish.
#[derive(Debug, Clone, PartialEq)]
enum Wish {
    On,
    Off,
    Effort(String),
}

/// Sets the switch, the effort, the budget and `enable_thinking` of a request that has its other template variables.
///
/// Of fields that contradict each other, `enable_thinking` counts first, then a switch, and then an effort.
pub(crate) fn read(fields: &Map<String, Value>, request: &mut CompletionRequest) -> Result<(), Failure> {
    let wishes = wishes(fields)?;
    let switch = wishes.iter().find(|wish| matches!(wish, Wish::On | Wish::Off));
    let effort = wishes.iter().find_map(|wish| match wish {
        Wish::Effort(effort) => Some(effort.clone()),
        Wish::On | Wish::Off => None,
    });

    if let Some(thinks) = boolean(fields, THINKING)? {
        request.variables.insert(THINKING.to_owned(), thinks.into());
    }
    request.is_switched_on = switch == Some(&Wish::On);
    if switch == Some(&Wish::Off) {
        request.effort = Some(NO_EFFORT.to_owned());
        return Ok(());
    }

    request.effort = effort;
    if let Some(thinking) = fields.get("thinking").and_then(Value::as_object) {
        request.thinking_budget = integer(thinking, "budget_tokens", 0, 1 << 24)?.map(|tokens| tokens as u32);
    }
    Ok(())
}

/// As [`read`], for a protocol that has a switch of its own. Other servers get "on" as `enable_thinking`. In OpenAI's
/// protocols they do not, since a cloud may refuse a variable that the client never sent.
pub(crate) fn read_and_pass_on(
    fields: &Map<String, Value>,
    request: &mut CompletionRequest,
) -> Result<(), Failure> {
    read(fields, request)?;
    request.variables = with_switch(request);
    Ok(())
}

/// The request's template variables, with its switch.
pub(crate) fn with_switch(request: &CompletionRequest) -> Map<String, Value> {
    let mut variables = request.variables.clone();
    if request.is_switched_on {
        variables.entry(THINKING).or_insert(true.into());
    }
    variables
}

/// The wishes of Anthropic's, Ollama's, OpenRouter's, LM Studio's and OpenAI's fields, in the order in which they count.
fn wishes(fields: &Map<String, Value>) -> Result<Vec<Wish>, Failure> {
    let field = |name: &str| fields.get(name).unwrap_or(&Value::Null);
    let (thinking, reasoning) = (field("thinking"), field("reasoning"));
    let of_thinking = match thinking["type"].as_str() {
        Some("enabled") => Some(Wish::On),
        Some("disabled" | "between_tools") => Some(Wish::Off),
        // With `adaptive`, the model chooses how much to think.
        _ => thinking.as_bool().map(switch),
    };
    let of_reasoning = match reasoning.as_str() {
        Some("on") => Some(Wish::On),
        Some("off" | "low" | "medium" | "high") => effort(reasoning)?,
        _ => reasoning["enabled"].as_bool().or(reasoning.as_bool()).map(switch),
    };
    let of_think = match field("think") {
        Value::Bool(is_on) => Some(switch(*is_on)),
        other => effort(other).map_err(|_| wrong_type("think", "true, false or a level such as `low`"))?,
    };

    let mut wishes: Vec<_> = [of_thinking, of_think, of_reasoning].into_iter().flatten().collect();
    for value in [field("reasoning_effort"), &reasoning["effort"], &field("output_config")["effort"]] {
        wishes.extend(effort(value)?);
    }
    Ok(wishes)
}

fn switch(is_on: bool) -> Wish {
    if is_on { Wish::On } else { Wish::Off }
}

/// An effort in the client's own word, unless that means none.
fn effort(value: &Value) -> Result<Option<Wish>, Failure> {
    match value {
        Value::Null => Ok(None),
        Value::String(word) if OFF.iter().any(|off| off.eq_ignore_ascii_case(word)) => {
            Ok(Some(Wish::Effort(NO_EFFORT.to_owned())))
        }
        Value::String(word) => Ok(Some(Wish::Effort(shown(word)))),
        _ => Err(wrong_type("reasoning_effort", "a string")),
    }
}
