//! Other names of models: tools ask for `claude-sonnet-4-5` or `gpt-4o`, whatever a team has.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::id::ModelName;
use crate::limits;

/// Aliases of a cluster.
const MAX_ALIASES: usize = 64;

/// The name that invitations ask for. If it leads to no model that a key may use, the endpoint chooses one.
pub const DEFAULT_ALIAS: &str = "default";

/// A name, or many: `*` stands for any text.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct AliasPattern(String);

impl AliasPattern {
    /// The pattern as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether it is one name.
    pub fn is_name(&self) -> bool {
        !self.0.contains('*')
    }

    /// Whether a name matches, ignoring case.
    fn matches(&self, name: &str) -> bool {
        let name = name.to_ascii_lowercase();
        let Some((start, rest)) = self.0.split_once('*') else {
            return self.0 == name;
        };
        let Some(mut left) = name.strip_prefix(start) else {
            return false;
        };
        let mut parts = rest.split('*');
        let end = parts.next_back().unwrap_or_default();
        for part in parts {
            let Some(at) = left.find(part) else {
                return false;
            };
            left = &left[at + part.len()..];
        }
        left.ends_with(end)
    }

    /// Sort key: the more specific pattern wins.
    fn specificity(&self) -> (bool, usize) {
        (self.is_name(), self.0.bytes().filter(|byte| *byte != b'*').count())
    }
}

impl fmt::Display for AliasPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl FromStr for AliasPattern {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_sound = |c: char| c.is_ascii_alphanumeric() || "*._-/:@".contains(c);
        if text.is_empty() || text.len() > limits::MODEL_NAME_CHARS || !text.chars().all(is_sound) {
            let shown: String = text.chars().take(40).collect();
            return Err(format!(
                "invalid model name `{shown}`: use letters, digits, . _ - / : @, and * as a wildcard"
            ));
        }
        Ok(Self(text.to_ascii_lowercase()))
    }
}

impl From<AliasPattern> for String {
    fn from(pattern: AliasPattern) -> String {
        pattern.0
    }
}

impl TryFrom<String> for AliasPattern {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

/// All aliases, under one version.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Aliases {
    /// Counts what a cluster has agreed on, from 1.
    pub version: u64,
    /// The models that they stand for.
    pub models: BTreeMap<AliasPattern, ModelName>,
}

impl Aliases {
    /// The model that a name stands for, by the most specific alias.
    pub fn find(&self, name: &str) -> Option<&ModelName> {
        let matching = self.models.iter().filter(|(pattern, _)| pattern.matches(name));
        matching.max_by_key(|(pattern, _)| pattern.specificity()).map(|(_, model)| model)
    }

    /// Aliases that are names, as lists of models show them.
    pub fn names(&self) -> impl Iterator<Item = (&AliasPattern, &ModelName)> {
        self.models.iter().filter(|(pattern, _)| pattern.is_name())
    }

    /// The model of the alias that is this very name, and no pattern.
    pub fn named(&self, name: &str) -> Option<&ModelName> {
        self.names().find(|(alias, _)| alias.matches(name)).map(|(_, model)| model)
    }

    /// Every contradiction, in the user's terms.
    pub fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        if self.models.len() > MAX_ALIASES {
            problems.push(format!("a cluster has at most {MAX_ALIASES} aliases"));
        }
        problems
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn most_specific_alias_wins() -> Result<(), Box<dyn std::error::Error>> {
        let mut aliases = Aliases::default();
        for (pattern, model) in
            [("claude-*", "large"), ("claude-*haiku*", "small"), ("gpt-4o", "large"), ("*-mini", "small")]
        {
            aliases.models.insert(pattern.parse()?, model.parse()?);
        }
        for (name, model) in [
            ("claude-sonnet-4-5", Some("large")),
            ("claude-3-5-haiku-20241022", Some("small")),
            ("Claude-Haiku", Some("small")),
            ("GPT-4o", Some("large")),
            ("gpt-4o-mini", Some("small")),
            ("gpt-4o-2024", None),
            ("claude", None),
            ("", None),
        ] {
            assert_eq!(aliases.find(name).map(ModelName::as_str), model, "{name}");
        }
        assert_eq!(aliases.names().count(), 1);
        Ok(())
    }

    #[test]
    fn a_pattern_matches_whole_names_only() -> Result<(), String> {
        for (pattern, name, is_meant) in [
            ("*", "anything", true),
            ("a*a", "a", false),
            ("a*a", "aa", true),
            ("a*b*c", "a-b-b-c", true),
            ("a*b*c", "a-c-b", false),
            ("**b", "ab", true),
        ] {
            assert_eq!(pattern.parse::<AliasPattern>()?.matches(name), is_meant, "{pattern} {name}");
        }
        for bad in ["", "a b", "a\nb", "ä", "a=b"] {
            assert!(bad.parse::<AliasPattern>().is_err(), "{bad}");
        }
        Ok(())
    }
}
