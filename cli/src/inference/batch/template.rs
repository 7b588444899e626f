//! Prompt templates: text with `{column}` placeholders.

use std::collections::BTreeSet;

use anyhow::{bail, ensure};
use pomona_text::composed;

/// Columns that an error message lists.
const MAX_LISTED: usize = 40;

#[derive(Debug)]
pub(super) struct Template {
    /// Each placeholder's name, after the text that precedes it.
    parts: Vec<(String, String)>,
    tail: String,
}

impl Template {
    pub(super) fn parse(text: &str) -> anyhow::Result<Self> {
        let (mut parts, mut literal, mut rest) = (Vec::new(), String::new(), text);
        while let Some(at) = rest.find(['{', '}']) {
            literal.push_str(&rest[..at]);
            let (brace, after) = rest[at..].split_at(1);
            if let Some(after) = after.strip_prefix(brace) {
                literal.push_str(brace);
                rest = after;
                continue;
            }
            match after.split_once('}') {
                Some((name, after)) if brace == "{" && !name.contains('{') && !name.trim().is_empty() => {
                    parts.push((std::mem::take(&mut literal), name.trim().to_owned()));
                    rest = after;
                }
                _ => bail!(
                    "--prompt has a `{brace}` without a column's name: write {{NAME}} for a column, or `{brace}{brace}` for the brace itself"
                ),
            }
        }
        ensure!(
            !parts.is_empty(),
            "--prompt names no column, so every row would get the same question: write {{NAME}} for a column's value"
        );
        let tail = literal + rest;
        Ok(Self { parts, tail })
    }

    /// Counts the different placeholders that name one of `columns`.
    pub(super) fn matches(&self, columns: &[String]) -> usize {
        let names = self.parts.iter().map(|(_, name)| name);
        let known = names.filter(|name| !positions(columns, name).is_empty());
        known.collect::<BTreeSet<_>>().len()
    }

    /// Returns the index of each placeholder's column, if there is one.
    pub(super) fn locate(&self, columns: &[String]) -> anyhow::Result<Vec<Option<usize>>> {
        let index = |(_, name): &(String, String)| match positions(columns, name)[..] {
            [] => Ok(None),
            [index] => Ok(Some(index)),
            _ => bail!("several columns are named `{name}`: rename all but one"),
        };
        self.parts.iter().map(index).collect()
    }

    /// Fails for a placeholder that [`Self::locate`] did not find. The error lists `columns`.
    pub(super) fn require(
        &self,
        located: &[Option<usize>],
        columns: &[String],
    ) -> anyhow::Result<Vec<usize>> {
        let mut indices = Vec::new();
        for ((_, name), index) in self.parts.iter().zip(located) {
            let Some(index) = index else {
                bail!(
                    "no column `{name}`; the columns are: {} (`{{{{` and `}}}}` put a brace into the prompt)",
                    listed(columns)
                );
            };
            indices.push(*index);
        }
        Ok(indices)
    }

    /// Returns the index of each placeholder's column.
    pub(super) fn bind(&self, columns: &[String]) -> anyhow::Result<Vec<usize>> {
        self.require(&self.locate(columns)?, columns)
    }

    /// Fills in one value for each placeholder. `None` if all are blank: the model would make up an answer.
    pub(super) fn fill(&self, values: &[String]) -> Option<String> {
        if values.iter().all(|value| value.trim().is_empty()) {
            return None;
        }
        let parts = self.parts.iter().zip(values);
        let pieces = parts.flat_map(|((literal, _), value)| [literal.as_str(), value.trim()]);
        Some(pieces.chain([self.tail.as_str()]).collect())
    }
}

/// Columns with exactly this name, or else those that differ only in case, spacing and the composition of accents.
fn positions(columns: &[String], name: &str) -> Vec<usize> {
    let exact: Vec<_> = (0..columns.len()).filter(|index| columns[*index] == name).collect();
    if !exact.is_empty() {
        return exact;
    }
    let folded = |text: &str| composed(text).split_whitespace().collect::<Vec<_>>().join(" ").to_lowercase();
    let name = folded(name);
    (0..columns.len()).filter(|index| folded(&columns[*index]) == name).collect::<Vec<_>>()
}

fn listed(columns: &[String]) -> String {
    let names = columns.iter().map(|name| name.trim()).filter(|name| !name.is_empty());
    let shown = names.take(MAX_LISTED).map(|name| name.chars().take(60).collect::<String>());
    pomona_report::document::printable(&shown.collect::<Vec<_>>().join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(template: &str, columns: &[&str], cells: &[&str]) -> anyhow::Result<String> {
        let owned = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>();
        let template = Template::parse(template)?;
        let bound = template.bind(&owned(columns))?;
        let values: Vec<_> = bound.iter().map(|index| cells[*index].to_owned()).collect();
        Ok(template.fill(&values).unwrap_or_default())
    }

    #[test]
    fn placeholders_are_filled_once_and_doubled_braces_stay() {
        let text = filled("{{{a}}} { full name }: {a}!", &["a", " Full  Name"], &["{b}", "Jö"]);
        assert_eq!(text.unwrap(), "{{b}} Jö: {b}!");
        assert_eq!(filled("{A}", &["a", "A"], &["1", "2"]).unwrap(), "2");
    }

    #[test]
    fn bad_templates_name_their_cause() {
        for (template, cause) in [
            ("plain", "names no column"),
            ("{a", "`{{` for the brace"),
            ("{a} }", "`}}` for the brace"),
            ("{}", "without a column's name"),
            ("{x}", "no column `x`; the columns are: a, b, b"),
            ("{b}", "several columns are named `b`"),
        ] {
            let error = filled(template, &["a", "b", "b"], &["", "", ""]).unwrap_err();
            assert!(error.to_string().contains(cause), "{template}: {error}");
        }
    }
}
