//! Turns a request's reasoning effort, or else its model's default, into variables of the chat template.

use pomona_common::Effort;
use serde_json::{Map, Value};

use crate::request::completion::CompletionRequest;
use crate::request::reasoning::{NO_EFFORT, THINKING, with_switch};

/// Variables with which a client sets the effort directly.
const EFFORT_VARIABLES: [&str; 2] = [Effort::FIELD, "reasoning_strength"];

/// The request's variables, with those of the effort in force.
pub(super) fn variables(request: &CompletionRequest, default: Option<Effort>) -> Map<String, Value> {
    let mut variables = with_switch(request);
    let default = default.filter(|default| admits(&variables, *default));
    if let Some(effort) = request.effort.as_deref().or(default.map(Effort::as_str)) {
        variables.entry(THINKING).or_insert((effort != NO_EFFORT).into());
        variables.insert(Effort::FIELD.to_owned(), effort.into());
    }
    variables
}

/// A default never overrules a client that sets an effort, or switches reasoning on or off.
fn admits(variables: &Map<String, Value>, default: Effort) -> bool {
    let thinks = default != Effort::None;
    let has_effort = EFFORT_VARIABLES.iter().any(|name| variables.contains_key(*name));
    !has_effort && variables.get(THINKING).is_none_or(|asked| *asked == thinks)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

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
