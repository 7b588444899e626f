//! Measures what a body will take in memory, before it is parsed.

use pomona_common::failure::InvalidCode;
use pomona_common::{Failure, limits};
use serde_json::Value;

/// Copies of a text that exist at once: as JSON value, message, body for another server, and frames.
const COPIES: usize = 8;
/// Bytes of a parsed value with its key, spare capacity and copies.
const VALUE_BYTES: usize = 384;
/// Bytes on top for an object or array: the smallest one has room for several values.
const CONTAINER_BYTES: usize = 1024;
/// Largest body of the first tier: an agent's conversation without images.
pub(super) const ORDINARY: Size = Size { bytes: 2 * 1024 * 1024, values: 64 * 1024, containers: 16 * 1024 };

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Size {
    pub(crate) bytes: usize,
    /// JSON values.
    pub(crate) values: usize,
    /// Objects and arrays among `values`.
    pub(crate) containers: usize,
}

impl Size {
    /// Bytes at the peak of its way through an endpoint.
    pub(super) const fn memory(self) -> usize {
        COPIES * self.bytes + VALUE_BYTES * self.values + CONTAINER_BYTES * self.containers
    }

    pub(super) fn exceeds(self, other: Self) -> bool {
        self.bytes > other.bytes || self.values > other.values || self.containers > other.containers
    }

    /// Measures a body, and refuses one that is too deep or has too many values. Other faults are left to the parser.
    pub(super) fn of_body(body: &[u8]) -> Result<Self, Failure> {
        let invalid = |message: String| Failure::invalid("", InvalidCode::InvalidJson, message);
        let text = std::str::from_utf8(body).map_err(|_| invalid("the body is not UTF-8".to_owned()))?;
        let (depth, size) = scan(text);
        if depth > limits::JSON_DEPTH {
            let most = limits::JSON_DEPTH;
            return Err(invalid(format!("the body is nested {depth} levels deep, and the limit is {most}")));
        }
        for (count, most, what) in [
            (size.values, limits::JSON_VALUES, "values"),
            (size.containers, limits::JSON_CONTAINERS, "objects and arrays"),
        ] {
            if count > most {
                let message = format!("the body has {count} JSON {what}, and the limit is {most}");
                return Err(Failure::invalid("", InvalidCode::BodyTooLarge, message));
            }
        }
        Ok(size)
    }

    pub(crate) fn of_value(value: &Value) -> Self {
        let mut size = Self::default();
        size.add_value(value);
        size
    }

    pub(super) fn add_text(&mut self, text: &str) {
        self.bytes += text.len();
        self.values += 1;
    }

    pub(super) fn add_value(&mut self, value: &Value) {
        self.add_text(value.as_str().unwrap_or_default());
        self.containers += usize::from(value.is_array() || value.is_object());
        for item in value.as_array().into_iter().flatten() {
            self.add_value(item);
        }
        for (name, field) in value.as_object().into_iter().flatten() {
            self.bytes += name.len();
            self.add_value(field);
        }
    }
}

/// The depth of a JSON text, and its size or slightly more.
fn scan(text: &str) -> (usize, Size) {
    let (mut depth, mut deepest, mut commas, mut containers) = (0usize, 0, 0, 0);
    let (bytes, mut at) = (text.as_bytes(), 0);
    while at < bytes.len() {
        at += 1;
        match bytes[at - 1] {
            b'"' => {
                let string = until_quote(&text[at..]);
                at += string.len() + 1;
                // It may be parsed in its turn, as the arguments of a call are.
                if string.trim_start().starts_with(['{', '[', '\\']) {
                    commas += occurrences(string, ',');
                    containers += occurrences(string, '[') + occurrences(string, '{');
                }
            }
            b'[' | b'{' => {
                depth += 1;
                deepest = deepest.max(depth);
                containers += 1;
            }
            b']' | b'}' => depth = depth.saturating_sub(1),
            b',' => commas += 1,
            _ => {}
        }
    }
    let size = Size { bytes: text.len(), values: 1 + commas + containers, containers };
    (deepest, size)
}

/// The text before the first quote that is not escaped.
pub(super) fn until_quote(text: &str) -> &str {
    let is_escaped = |at: usize| text[..at].bytes().rev().take_while(|byte| *byte == b'\\').count() % 2 == 1;
    let mut quotes = text.match_indices('"').map(|(at, _)| at);
    &text[..quotes.find(|at| !is_escaped(*at)).unwrap_or(text.len())]
}

/// Counts an ASCII character in the source of a JSON string, plain or escaped.
fn occurrences(string: &str, mark: char) -> usize {
    let is_mark = |at: &usize| {
        let code = string.get(at + 1..at + 6).and_then(|code| code.strip_prefix('u'));
        code.is_some_and(|code| u32::from_str_radix(code, 16) == Ok(mark.into()))
    };
    let escapes = string.match_indices('\\').map(|(at, _)| at);
    string.matches(mark).count() + escapes.filter(is_mark).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_counted_in_json_and_in_arguments_but_not_in_prose() {
        for (text, depth, values) in [
            (r#"{"a": [1, 2], "b": {"c": null}}"#, 2, 6),
            (r#"["é, [b] {c} \" [, \\", 1]"#, 1, 3),
            (r#"{"arguments": " {\"a\": [1, 2]}"}"#, 1, 5),
            (r#"{"arguments": "\u005B1\u002c2]"}"#, 1, 4),
            (r#"]]["cut"#, 1, 2),
            ("\"", 0, 1),
        ] {
            let (found, size) = scan(text);
            assert_eq!((found, size.values), (depth, values), "{text}");
        }
    }

    #[test]
    fn size_errors_report_size_and_limit() {
        let nested = |depth: usize| "[".repeat(depth) + &"]".repeat(depth);
        assert!(Size::of_body(nested(limits::JSON_DEPTH).as_bytes()).is_ok());
        let flat = format!("[{}0]", "0,".repeat(limits::JSON_VALUES));
        let lists = format!("[{}0]", "[],".repeat(limits::JSON_CONTAINERS));
        for (body, found, most) in [
            (lists, limits::JSON_CONTAINERS + 1, limits::JSON_CONTAINERS),
            (nested(200), 200, limits::JSON_DEPTH),
            (flat, limits::JSON_VALUES + 2, limits::JSON_VALUES),
        ] {
            let message = Size::of_body(body.as_bytes()).unwrap_err().to_string();
            assert!(
                message.contains(&format!(" {found} ")) && message.ends_with(&most.to_string()),
                "{message}"
            );
        }
    }
}
