//! Fills README's list of figures from `readme.md`.

use anyhow::Context;
use serde_json::Value;

use super::{items, rows, template};

const TEMPLATE: &str = include_str!("readme.md");
const BEGIN: &str = "<!-- figures: written by `cargo xtask bench page` -->";
const END: &str = "<!-- end of figures -->";

/// Replaces the text between the markers.
pub(super) fn update(readme: &str) -> anyhow::Result<String> {
    let (before, rest) = readme.split_once(BEGIN).with_context(|| format!("README.md lacks {BEGIN}"))?;
    let (_, after) = rest.split_once(END).with_context(|| format!("README.md lacks {END}"))?;
    Ok(format!("{before}{BEGIN}\n\n{}\n\n{END}{after}", figures()?))
}

fn figures() -> anyhow::Result<String> {
    let (_, sections) = template::load(TEMPLATE)?;
    let mut lines = Vec::new();
    for section in &sections {
        lines.push(template::fill(section.template, &section.result).0);
        lines.extend(caveats(&section.result).map(|caveats| format!("  {caveats}")));
    }
    Ok(lines.join("\n"))
}

/// The bold openings of a result's notes, and its failures, also those of figures that README omits.
fn caveats(result: &Value) -> Option<String> {
    let opening = |note: &Value| {
        let (bold, _) = note.as_str()?.strip_prefix("**")?.split_once("**")?;
        Some(bold.to_owned())
    };
    let mut sentences: Vec<String> = items(&result["notes"]).filter_map(opening).collect();
    let failed = rows(&result["figures"])
        .into_iter()
        .filter(|(_, _, value)| items(&value["errors"]).next().is_some())
        .count();
    if failed > 0 {
        sentences.push(format!("Figures with failed rounds: {failed}."));
    }
    (!sentences.is_empty()).then(|| sentences.join(" "))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const MAX_ITEMS: usize = 5;

    #[test]
    fn the_readme_matches_the_stored_results() {
        let written = std::fs::read_to_string(crate::root().join("README.md")).unwrap();
        assert!(written == update(&written).unwrap(), "run `cargo xtask bench page`");
    }

    #[test]
    fn the_list_is_short_and_has_every_value() {
        let text = figures().unwrap();

        let items = text.lines().filter(|line| line.starts_with("- ")).count();
        assert!((1..=MAX_ITEMS).contains(&items), "{text}");
        assert!(!text.contains(template::MISSING), "the results lack a value: {text}");
    }

    #[test]
    fn only_the_text_between_the_markers_is_replaced() {
        let text = update(&format!("Before.\n{BEGIN}\nStale.\n{END}\nAfter.\n")).unwrap();
        assert!(text.starts_with("Before.\n") && text.ends_with("\nAfter.\n"), "{text}");
        assert!(!text.contains("Stale."), "{text}");
        assert!(update(BEGIN).is_err());
        assert!(update(&format!("{END}{BEGIN}")).is_err());
    }

    #[test]
    fn bold_notes_and_failed_rounds_are_caveats() {
        let failed = json!({ "value": null, "rounds": 1, "failures": 1, "errors": ["timeout"] });
        let result = json!({
            "notes": ["A **method**.", "**Warm kernels.** Details."],
            "figures": { "cores": 2, "8b": { "tok/s": failed } },
        });
        assert_eq!(caveats(&result).as_deref(), Some("Warm kernels. Figures with failed rounds: 1."));
        assert_eq!(caveats(&json!({ "notes": ["A method."], "figures": { "cores": 2 } })), None);
    }
}
