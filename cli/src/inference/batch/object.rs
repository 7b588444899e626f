//! A line of JSONL as Python writes it, with `NaN` and `Infinity`. Numbers keep their digits, which `serde_json`'s
//! values would round.

use std::collections::BTreeMap;

use anyhow::{Context, anyhow};
use serde::de::IgnoredAny;
use serde_json::Value;

const NOT_FINITE: [&str; 3] = ["NaN", "Infinity", "-Infinity"];
const PUNCTUATION: [char; 6] = ['{', '}', '[', ']', ',', ':'];
const WHITESPACE: [char; 4] = [' ', '\t', '\r', '\n'];

/// The members of an object in their order. Of two with one name, the later value counts.
#[derive(Default)]
pub(super) struct Object<'a> {
    pub(super) names: Vec<String>,
    /// The tokens of each member's value.
    values: Vec<Vec<&'a str>>,
}

impl<'a> Object<'a> {
    pub(super) fn parse(text: &'a str) -> anyhow::Result<Self> {
        let tokens = tokens(text);
        check(text, &tokens).map_err(|column| {
            anyhow!("not a complete JSON object (column {column}): JSONL has one object on each line")
        })?;
        let mut object = Self::default();
        let mut positions = BTreeMap::new();
        let mut member = Vec::new();
        let mut depth = 0_usize;
        for (_, token) in tokens.into_iter().skip(1) {
            if depth > 0 || !matches!(token, "," | "}") {
                depth += usize::from(matches!(token, "{" | "["));
                depth -= usize::from(matches!(token, "}" | "]"));
                member.push(token);
                continue;
            }
            if let [name, _colon, value @ ..] = member.as_slice() {
                let name: String = serde_json::from_str(name).unwrap_or_else(|_| (*name).to_owned());
                let position = *positions.entry(name.clone()).or_insert(object.names.len());
                if position == object.names.len() {
                    object.names.push(name);
                    object.values.push(Vec::new());
                }
                object.values[position] = value.to_vec();
            }
            member.clear();
        }
        Ok(object)
    }

    /// A member's value as text for a prompt. `NaN` is empty, because pandas writes it for a missing value.
    pub(super) fn text(&self, index: usize) -> anyhow::Result<String> {
        match self.values[index].as_slice() {
            ["null" | "NaN"] => Ok(String::new()),
            [token] if token.starts_with('"') => serde_json::from_str(token).with_context(|| {
                format!(
                    "`{}` has half of a character, as when a text is cut within an emoji: remove that `\\ud…`",
                    pomona_report::document::printable(&self.names[index])
                )
            }),
            tokens => Ok(tokens.iter().copied().map(with_plain_letters).collect()),
        }
    }

    /// The object's text without some of its members.
    pub(super) fn without(&self, members: &[usize]) -> String {
        let all = self.names.iter().zip(&self.values).enumerate();
        let kept = all.filter(|(index, _)| !members.contains(index));
        let kept: Vec<String> = kept
            .map(|(_, (name, value))| format!("{}:{}", Value::from(name.as_str()), value.concat()))
            .collect();
        format!("{{{}}}", kept.join(","))
    }

    /// Whether a member's value is an object or a list.
    pub(super) fn is_nested(&self, index: usize) -> bool {
        matches!(self.values[index].first(), Some(&("{" | "[")))
    }

    /// The first token of a member's value.
    pub(super) fn start_of(&self, name: &str) -> Option<&'a str> {
        let index = self.names.iter().position(|known| known == name)?;
        self.values[index].first().copied()
    }
}

/// Turns `"\u00e9"` into `"é"`, which a model reads better.
fn with_plain_letters(token: &str) -> String {
    match serde_json::from_str::<String>(token) {
        Ok(text) => Value::String(text).to_string(),
        Err(_) => token.to_owned(),
    }
}

/// Splits any text into strings, punctuation and bare words, each with its offset.
fn tokens(text: &str) -> Vec<(usize, &str)> {
    let mut tokens = Vec::new();
    let mut rest = text.trim_start_matches(WHITESPACE);
    while !rest.is_empty() {
        let length = if rest.starts_with('"') {
            string_length(rest)
        } else if rest.starts_with(PUNCTUATION) {
            1
        } else {
            let is_end =
                |sign: char| sign == '"' || PUNCTUATION.contains(&sign) || WHITESPACE.contains(&sign);
            rest.find(is_end).unwrap_or(rest.len())
        };
        tokens.push((text.len() - rest.len(), &rest[..length]));
        rest = rest[length..].trim_start_matches(WHITESPACE);
    }
    tokens
}

/// With both quotes; a string that is not closed takes the whole text.
fn string_length(text: &str) -> usize {
    let mut is_escaped = false;
    for (at, byte) in text.bytes().enumerate().skip(1) {
        if byte == b'"' && !is_escaped {
            return at + 1;
        }
        is_escaped = byte == b'\\' && !is_escaped;
    }
    text.len()
}

/// Fails with the column at which the text stops being one object.
fn check(text: &str, tokens: &[(usize, &str)]) -> Result<(), usize> {
    if !matches!(tokens.first(), Some((_, "{"))) {
        return Err(1);
    }
    let mut strict = text.to_owned();
    for (at, token) in tokens {
        if NOT_FINITE.contains(token) {
            // A number of the same length keeps the columns.
            strict.replace_range(*at..*at + token.len(), &"1".repeat(token.len()));
        }
    }
    match serde_json::from_str::<IgnoredAny>(&strict) {
        Ok(_) => Ok(()),
        Err(error) => Err(error.column()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_reach_the_prompt_with_all_their_digits() {
        for (value, expected) in [
            ("123456789012345678901234567890", "123456789012345678901234567890"),
            ("1.10", "1.10"),
            ("1E400", "1E400"),
            ("-Infinity", "-Infinity"),
            ("NaN", ""),
            ("null", ""),
            (r#""NaN, \"}\\""#, r#"NaN, "}\"#),
            (r#"{"z": [NaN, 0.10], "a": "caf\u00e9"}"#, r#"{"z":[NaN,0.10],"a":"café"}"#),
        ] {
            let line = format!(r#" {{"t": 0, "cut": "\ud83d", "\u0074" : {value}, "e": []}} "#);
            let object = Object::parse(&line).unwrap();
            assert_eq!(object.names, ["t", "cut", "e"]);
            assert_eq!(object.text(0).unwrap(), expected);
            assert!(object.text(1).unwrap_err().to_string().contains("`cut` has half"));
        }
    }

    #[test]
    fn anything_but_one_object_is_refused() {
        for line in [
            "[1]",
            "NaN",
            "{NaN: 1}",
            r#"{"a": nan}"#,
            r#"{"a": 1NaN}"#,
            r#"{"a": 1}{"a": 2}"#,
            r#"{"a": "é"#,
            r#"{"a": 1]}"#,
        ] {
            assert!(Object::parse(line).is_err(), "{line}");
        }
    }
}
