//! Finds values in JSON text without building them: a parsed value can take forty times its text.
//!
//! `serde_json` checks the syntax. Its `raw_value` feature is avoided because it gives one object key a special
//! meaning in every request that the program parses.

use std::borrow::Cow;

use serde::de::IgnoredAny;

/// Follows strings and nesting across the pieces of a stream.
#[derive(Default)]
pub(crate) struct Nesting {
    depth: usize,
    in_string: bool,
    is_escaped: bool,
}

impl Nesting {
    /// Position of the `:`, `,`, `]` or `}` that ends the current key or value.
    pub(crate) fn find_delimiter(&mut self, bytes: &[u8]) -> Option<usize> {
        for (position, byte) in bytes.iter().enumerate() {
            match byte {
                _ if self.is_escaped => self.is_escaped = false,
                b'"' => self.in_string = !self.in_string,
                _ if self.in_string => self.is_escaped = *byte == b'\\',
                b':' | b',' | b']' | b'}' if self.depth == 0 => return Some(position),
                b'[' | b'{' => self.depth += 1,
                b']' | b'}' => self.depth -= 1,
                _ => {}
            }
        }
        None
    }
}

pub(crate) fn check_syntax(text: &str) -> serde_json::Result<()> {
    serde_json::from_str::<IgnoredAny>(text).map(drop)
}

/// Decodes the text of a string value.
pub(crate) fn string(value: &str) -> Option<String> {
    serde_json::from_str(value).ok()
}

/// The text of the named members of a valid object. Null counts as absent, and the last of equal keys wins.
pub(crate) fn members<'a, const N: usize>(object: &'a str, names: [&str; N]) -> [Option<&'a str>; N] {
    let mut rest = object.strip_prefix('{').unwrap_or_default();
    let mut next = || {
        let text = rest;
        let end = Nesting::default().find_delimiter(text.as_bytes())?;
        rest = &text[end + 1..];
        Some(text[..end].trim_ascii())
    };
    let mut found = [None; N];
    while let (Some(key), Some(value)) = (next(), next()) {
        let key = string(key).unwrap_or_default();
        if let Some(position) = names.iter().position(|name| *name == key) {
            found[position] = (value != "null").then_some(value);
        }
    }
    found
}

/// Counts the elements of a valid array that is not empty.
pub(crate) fn count_elements(array: &str) -> u64 {
    let mut rest = array.strip_prefix('[').unwrap_or_default().as_bytes();
    let mut count = 0;
    while let Some(end) = Nesting::default().find_delimiter(rest) {
        rest = &rest[end + 1..];
        count += 1;
    }
    count
}

/// Rewrites valid JSON so that no reader finds a line break in it; Python's `splitlines` also breaks at Unicode's.
pub(crate) fn single_line(text: &str) -> Cow<'_, str> {
    let mut text = Cow::Borrowed(text);
    for (line_break, replacement) in
        [('\n', " "), ('\r', " "), ('\u{85}', r"\u0085"), ('\u{2028}', r"\u2028"), ('\u{2029}', r"\u2029")]
    {
        if text.contains(line_break) {
            text = Cow::Owned(text.replace(line_break, replacement));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_are_found_past_strings_and_nested_values() {
        let object =
            r#"{ "s" : "\\\",}:\\" , "x":{"a":[1,{"b":"]"}]}, "\u0061":1, "n":null, "s2":0, "s2":[] }"#;
        assert_eq!(
            members(object, ["s", "a", "b", "n", "s2"]),
            [Some(r#""\\\",}:\\""#), Some("1"), None, None, Some("[]")]
        );
        assert_eq!(members("{ }", ["a"]), [None]);
    }
}
