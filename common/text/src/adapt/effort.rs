//! Maps a client's reasoning effort to one that the template knows.

use std::borrow::Cow;

use serde_json::{Map, Value};

const VARIABLE: &str = "reasoning_effort";
/// Ascending.
const EFFORTS: [&str; 8] = ["none", "no_think", "minimal", "low", "medium", "high", "xhigh", "max"];
/// The first so many efforts turn reasoning off.
const OFF: usize = 2;
/// gpt-oss's template takes any word, but the model is trained on these.
const OF_CHANNELS: [&str; 3] = ["low", "medium", "high"];
/// Muse-Glimmer's template takes any word too.
const STRENGTHS: [&str; 4] = ["low", "medium", "high", "xhigh"];

/// The variables with the nearest effort as Muse-Glimmer's `reasoning_strength`, unless the client has set that.
pub(super) fn as_strength(variables: &Map<String, Value>) -> Cow<'_, Map<String, Value>> {
    let asked = variables.get(VARIABLE).and_then(Value::as_str).unwrap_or_default();
    let mut variables = Cow::Borrowed(variables);
    if let Some(strength) = by_distance(asked).into_iter().find(|effort| STRENGTHS.contains(effort)) {
        variables.to_mut().entry("reasoning_strength").or_insert(strength.into());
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
