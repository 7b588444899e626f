//! Templates whose placeholders are filled with stored results.
//!
//! `<!-- NAME -->` begins a section of `NAME.json`. A section without results is left out.
//!
//! | placeholder | text |
//! |---|---|
//! | `{GROUP > FIGURE}`, `{FIGURE}` | a figure, with its range and failed rounds |
//! | `{FIGURE in %}` | a share as a percentage |
//! | `{FIGURE, rounded}` | a figure with two digits, without its range; also after `in %` |
//! | `{source}`, `{libraries}` | sentences on the command, version, machine and libraries |
//! | `{/POINTER}` | any value of the result, by its JSON pointer |

use std::fs;

use anyhow::Context;
use serde_json::Value;

use super::{Row, cell, entries, number, result_file, rows};

/// Stands for a placeholder without a value.
pub(super) const MISSING: &str = "–";

pub(super) struct Section<'a> {
    pub(super) template: &'a str,
    pub(super) result: Value,
}

/// Returns the text before the first section, and the sections that have results.
pub(super) fn load(template: &str) -> anyhow::Result<(&str, Vec<Section<'_>>)> {
    let mut parts = template.split("<!-- ");
    let head = parts.next().unwrap_or_default();
    let mut sections = Vec::new();
    for part in parts {
        let (name, template) = part.split_once(" -->\n").context("an unclosed comment in a template")?;
        let path = result_file(name);
        if !path.exists() {
            continue;
        }
        let text = fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
        let result =
            serde_json::from_slice(&text).with_context(|| format!("{} is damaged", path.display()))?;
        sections.push(Section { template, result });
    }
    Ok((head, sections))
}

/// Returns the filled text, and the figures that it lacks.
pub(super) fn fill<'a>(template: &str, result: &'a Value) -> (String, Vec<Row<'a>>) {
    let mut unused = rows(&result["figures"]);
    let mut pieces = template.trim_end().split('{');
    let mut text = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let (name, rest) = piece.split_once('}').unwrap_or((piece, ""));
        let value = match name {
            "source" => Some(source(result)),
            "libraries" => Some(libraries(result)),
            _ if name.starts_with('/') => result.pointer(name).map(number),
            _ => rounded(result, name).or_else(|| take(&mut unused, name)),
        };
        text.push_str(value.as_deref().unwrap_or(MISSING));
        text.push_str(rest);
    }
    (text, unused)
}

/// Formats a figure with two digits; `None` for other placeholders.
fn rounded(result: &Value, placeholder: &str) -> Option<String> {
    let name = placeholder.strip_suffix(", rounded")?;
    let (name, factor) = name.strip_suffix(" in %").map_or((name, 1.0), |share| (share, 100.0));
    let key = name.split_once(" > ").unwrap_or(("", name));
    let (_, _, figure) =
        rows(&result["figures"]).into_iter().find(|(group, figure, _)| (*group, *figure) == key)?;
    figure.get("value").unwrap_or(figure).as_f64().map(|value| two_digits(value * factor))
}

fn two_digits(value: f64) -> String {
    let rounded: f64 = format!("{value:.1e}").parse().unwrap_or(value);
    match rounded {
        10.0.. => super::with_separators(format!("{rounded:.0}")),
        1.0.. => format!("{rounded:.1}"),
        _ => rounded.to_string(),
    }
}

/// Formats a figure and removes it, so that it appears once.
fn take(unused: &mut Vec<Row<'_>>, placeholder: &str) -> Option<String> {
    let percentage = placeholder.strip_suffix(" in %");
    let name = percentage.unwrap_or(placeholder);
    let key = name.split_once(" > ").unwrap_or(("", name));
    let index = unused.iter().position(|(group, figure, _)| (*group, *figure) == key)?;
    let (_, _, value) = unused.remove(index);
    let share = percentage.and(value.as_f64());
    Some(share.map_or_else(|| cell(value), |share| format!("{:.1} %", share * 100.0)))
}

fn source(result: &Value) -> String {
    let text = |pointer| result.pointer(pointer).and_then(Value::as_str).unwrap_or("unknown");
    let figures = rows(&result["figures"]);
    let rounds = figures.iter().filter_map(|(_, _, value)| value["rounds"].as_u64());
    let rounds = rounds.max().filter(|rounds| *rounds > 1);
    format!(
        "`{}`{}, at commit {} on {}. Machine: {}.",
        text("/command"),
        rounds.map_or_else(String::new, |rounds| format!(", {rounds} rounds")),
        text("/commit"),
        text("/date"),
        text("/machine"),
    )
}

fn libraries(result: &Value) -> String {
    let versions = entries(&result["versions"]).filter(|(name, _)| *name != "pomona");
    let versions: Vec<String> =
        versions.map(|(name, version)| format!("{name} {}", number(version))).collect();
    format!("Libraries: {}.", versions.join(", "))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn conditions_come_from_the_result() {
        let result = json!({ "raw": { "a side": { "context": 13_000 } } });
        let (text, _) = fill("{/raw/a side/context}, {/commit}", &result);
        assert_eq!(text, "13,000, –");
    }

    #[test]
    fn a_rounded_figure_has_two_digits() {
        let result = json!({ "figures": { "a": 0.998, "b": 7941, "c": 0.862, "d": { "value": 1.144, "rounds": 3, "failures": 0 } } });
        let (text, _) = fill("{a, rounded}, {b, rounded}, {c, rounded}, {d, rounded}", &result);
        assert_eq!(text, "1.0, 7,900, 0.86, 1.1");
    }
}
