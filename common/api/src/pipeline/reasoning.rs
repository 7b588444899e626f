//! Sets the chat template's variables for reasoning: the request's effort or else its model's default, and whether
//! earlier reasoning stays.

use pomona_common::{Class, Effort};
use pomona_text::ModelText;
use serde_json::{Map, Value};

use crate::request::completion::CompletionRequest;
use crate::request::reasoning::{NO_EFFORT, THINKING, with_switch};

/// Variables with which a client sets the effort directly.
const EFFORT_VARIABLES: [&str; 2] = [Effort::FIELD, "reasoning_strength"];
/// The values with which the templates of Qwen 3.6, GLM, Nemotron and LFM2.5 keep the reasoning of earlier questions.
const KEEPING_VARIABLES: [(&str, bool); 4] = [
    ("preserve_thinking", true),
    ("clear_thinking", false),
    ("truncate_history_thinking", false),
    ("keep_past_thinking", true),
];

/// The request's variables, with those of the effort in force.
pub(super) fn variables(request: &CompletionRequest, default: Option<Effort>) -> Map<String, Value> {
    let mut variables = with_switch(request);
    let default = default.filter(|default| admits(&variables, *default));
    if let Some(effort) = request.effort.as_deref().or(default.map(Effort::as_str)) {
        variables.entry(THINKING).or_insert((effort != NO_EFFORT).into());
        variables.insert(Effort::FIELD.to_owned(), effort.into());
    }

    // Dropping it would change an agent's prompt from its last question on, and lose the cache of a whole tool loop.
    let has_chosen = KEEPING_VARIABLES.iter().any(|(name, _)| variables.contains_key(*name));
    if !request.tools.offered.is_empty() && !has_chosen {
        variables.extend(KEEPING_VARIABLES.map(|(name, value)| (name.to_owned(), value.into())));
    }
    variables
}

/// Asks for a medium effort if the variables name none and the template's default is higher. Batch keeps that default.
pub(super) fn limit_default_effort(variables: &mut Map<String, Value>, class: Class, text: &ModelText) {
    if class != Class::Batch && !has_effort(variables) && text.has_high_default_effort(variables) {
        variables.insert(Effort::FIELD.to_owned(), Effort::Medium.as_str().into());
    }
}

fn has_effort(variables: &Map<String, Value>) -> bool {
    EFFORT_VARIABLES.iter().any(|name| variables.contains_key(*name))
}

/// A default never overrules a client that sets an effort, or switches reasoning on or off.
fn admits(variables: &Map<String, Value>, default: Effort) -> bool {
    let thinks = default != Effort::None;
    !has_effort(variables) && variables.get(THINKING).is_none_or(|asked| *asked == thinks)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn with_tools_earlier_reasoning_stays_unless_the_client_has_chosen() {
        let of = |tools: &[Value], asked: Value| {
            let mut request = CompletionRequest::new("m".to_owned(), Vec::new());
            (request.tools.offered, request.variables) = (tools.into(), asked.as_object().unwrap().clone());
            Value::Object(variables(&request, None))
        };
        let tools = [json!({ "type": "function", "function": { "name": "read" } })];
        let keeping = json!({
            "preserve_thinking": true, "clear_thinking": false, "truncate_history_thinking": false,
            "keep_past_thinking": true,
        });
        assert_eq!(of(&tools, json!({})), keeping);
        assert_eq!(of(&[], json!({})), json!({}));
        for chosen in [json!({ "preserve_thinking": false }), json!({ "clear_thinking": true })] {
            assert_eq!(of(&tools, chosen.clone()), chosen);
        }
    }

    #[test]
    fn the_default_fills_in_only_what_the_request_leaves_open() {
        let both = |thinks: bool, effort: &str| json!({ THINKING: thinks, "reasoning_effort": effort });
        let (on, off) = (json!({ THINKING: true }), json!({ THINKING: false }));
        let (direct, strength) =
            (json!({ "reasoning_effort": "high" }), json!({ "reasoning_strength": "high" }));
        for (effort, asked, default, expected) in [
            (None, json!({}), None, json!({})),
            (None, json!({}), Some(Effort::Low), both(true, "low")),
            (None, json!({}), Some(Effort::None), both(false, "none")),
            (Some("high"), json!({}), Some(Effort::None), both(true, "high")),
            (Some("none"), json!({}), Some(Effort::Low), both(false, "none")),
            (None, on.clone(), Some(Effort::Low), both(true, "low")),
            (None, on.clone(), Some(Effort::None), on),
            (None, off.clone(), Some(Effort::Low), off),
            (None, direct.clone(), Some(Effort::None), direct),
            (None, strength.clone(), Some(Effort::None), strength),
        ] {
            let request = CompletionRequest {
                effort: effort.map(str::to_owned),
                variables: asked.as_object().unwrap().clone(),
                ..CompletionRequest::new("m".to_owned(), Vec::new())
            };
            assert_eq!(
                Value::Object(variables(&request, default)),
                expected,
                "{effort:?} {asked} {default:?}"
            );
        }
    }
}
