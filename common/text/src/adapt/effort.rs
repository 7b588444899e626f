//! Maps a client's reasoning effort to one that the template knows.

use std::borrow::Cow;

use serde_json::{Map, Value};

const VARIABLE: &str = "reasoning_effort";
const STRENGTH: &str = "reasoning_strength";
/// Ascending.
const EFFORTS: [&str; 8] = ["none", "no_think", "minimal", "low", "medium", "high", "xhigh", "max"];
/// The first so many efforts turn reasoning off.
const OFF: usize = 2;
/// gpt-oss's template takes any word, but the model is trained on these.
const OF_CHANNELS: [&str; 3] = ["low", "medium", "high"];
/// Muse-Glimmer's template takes any word too.
const STRENGTHS: [&str; 4] = ["low", "medium", "high", "xhigh"];

pub(super) fn is_in(template: &str) -> bool {
    template.contains(VARIABLE) || template.contains(STRENGTH)
}

/// Whether a prompt without an effort is that of a higher effort than `medium`, and of no other. A template that turns
/// reasoning on only when it gets an effort has a prompt of its own without one.
pub(super) fn is_default_above_medium(
    variables: &Map<String, Value>,
    render: impl Fn(&Map<String, Value>) -> Option<String>,
) -> bool {
    let with = |effort: &str| {
        let mut variables = variables.clone();
        variables.insert(VARIABLE.to_owned(), effort.into());
        render(&variables)
    };
    let (default, medium) = (render(variables), with("medium"));
    let mut higher = EFFORTS.into_iter().skip_while(|effort| *effort != "high");
    default.is_some() && medium.is_some() && default != medium && higher.any(|effort| with(effort) == default)
}

/// The variables with the nearest effort as Muse-Glimmer's `reasoning_strength`, unless the client has set that.
pub(super) fn as_strength(variables: &Map<String, Value>) -> Cow<'_, Map<String, Value>> {
    let asked = variables.get(VARIABLE).and_then(Value::as_str).unwrap_or_default();
    let mut variables = Cow::Borrowed(variables);
    if let Some(strength) = by_distance(asked).into_iter().find(|effort| STRENGTHS.contains(effort)) {
        variables.to_mut().entry(STRENGTH).or_insert(strength.into());
    }
    variables
}

/// The variables with the nearest effort that the template `takes`, the higher of two. An unknown word is left out.
pub(super) fn nearest(
    variables: &Map<String, Value>,
    has_channels: bool,
    takes: impl Fn(&Map<String, Value>) -> bool,
) -> Cow<'_, Map<String, Value>> {
    let Some(asked) = variables.get(VARIABLE) else {
        return Cow::Borrowed(variables);
    };
    let is_trained = |effort: &Value| !has_channels || OF_CHANNELS.iter().any(|known| effort == known);
    if is_trained(asked) && takes(variables) {
        return Cow::Borrowed(variables);
    }
    let mut changed = variables.clone();
    for effort in by_distance(asked.as_str().unwrap_or_default()) {
        changed[VARIABLE] = effort.into();
        if is_trained(&changed[VARIABLE]) && takes(&changed) {
            return Cow::Owned(changed);
        }
    }
    changed.remove(VARIABLE);
    Cow::Owned(changed)
}

/// A request for some reasoning never gets none.
fn by_distance(effort: &str) -> Vec<&'static str> {
    let Some(asked) = EFFORTS.iter().position(|known| known.eq_ignore_ascii_case(effort)) else {
        return Vec::new();
    };
    let mut ranks: Vec<usize> = (if asked < OFF { 0 } else { OFF }..EFFORTS.len()).collect();
    ranks.sort_by_key(|rank| (rank.abs_diff(asked), *rank < asked));
    ranks.into_iter().map(|rank| EFFORTS[rank]).collect()
}
