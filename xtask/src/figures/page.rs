//! Fills `page.md` with stored results, their notes and their failures.

use serde_json::Value;

use super::template::{fill, load};
use super::{cell, failures, items, number, table_of};

const TEMPLATE: &str = include_str!("page.md");
/// The rows of the opening table, which replace `{answers}`.
const ANSWERS: &str = include_str!("answers.md");
const UNLABELLED: &str = "Further figures of this run:";

pub(super) fn page() -> anyhow::Result<String> {
    let (head, parts) = load(TEMPLATE)?;
    let (_, answers) = load(ANSWERS)?;
    let answers: Vec<String> = answers.iter().map(|part| fill(part.template, &part.result).0).collect();

    let mut page = vec![head.trim_end().replace("{answers}", &answers.join("\n"))];
    page.extend(parts.iter().map(|part| section(part.template, &part.result)));
    Ok(page.join("\n\n") + "\n")
}

/// Figures that the template lacks follow it, so that none goes unpublished.
fn section(template: &str, result: &Value) -> String {
    let (text, mut unused) = fill(template, result);
    let mut blocks = vec![text];
    // A figure without any successful round is among the failures.
    unused.retain(|(_, _, value)| cell(value) != super::FAILED);
    if !unused.is_empty() {
        blocks.push(format!("{UNLABELLED}\n\n{}", table_of(&unused).trim_end()));
    }
    let notes: Vec<String> = items(&result["notes"]).map(number).collect();
    for (heading, lines) in [("Notes", notes), ("Failures", failures(&result["figures"]))] {
        if !lines.is_empty() {
            blocks.push(format!("{heading}:\n\n- {}", lines.join("\n- ")));
        }
    }
    blocks.join("\n\n")
}

#[cfg(test)]
mod tests {
    use std::fs;

    use serde_json::json;

    use super::*;

    #[test]
    fn a_figure_fills_one_placeholder() {
        let result = json!({ "figures": { "cores": 2, "8b": { "cached": 0.933 } } });
        let text = section("{cores}, {8b > cached in %}, {cores}, {absent}\n", &result);
        assert_eq!(text, "2, 93.3 %, –, –");
    }

    #[test]
    fn unlabelled_figures_and_failed_rounds_are_published() {
        let failed = json!({ "value": null, "rounds": 1, "failures": 1, "errors": ["status 500"] });
        let text = section("Text.", &json!({ "figures": { "cores": 2, "8b": { "tok/s": failed } } }));
        assert!(text.contains(UNLABELLED) && text.contains("| cores | 2 |"), "{text}");
        assert!(text.ends_with("- 8b tok/s: `status 500`"), "{text}");
    }

    #[test]
    fn every_stored_figure_has_a_label() {
        assert!(!page().unwrap().contains(UNLABELLED), "add the figures to xtask/src/figures/page.md");
    }

    #[test]
    fn the_page_matches_the_stored_results() {
        let written = fs::read_to_string(crate::root().join("docs/reference/benchmarks.md")).unwrap();
        assert!(written == page().unwrap(), "run `cargo xtask bench page`");
    }
}
