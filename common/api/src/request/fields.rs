//! Fields of a request's body: typed, in every form that clients write them.

use pomona_common::failure::InvalidCode;
use pomona_common::{Failure, limits};
use serde_json::{Map, Value};

/// The body as a JSON object.
pub fn object(body: &[u8]) -> Result<Map<String, Value>, Failure> {
    let invalid = |message: String| Failure::invalid("", InvalidCode::InvalidJson, message);
    // Editors on Windows begin files with a byte-order mark.
    let body = body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(body);
    if std::str::from_utf8(body).is_err() {
        return Err(invalid("the body is not UTF-8".into()));
    }
    let value: Value = json(body).map_err(|error| invalid(format!("the body is not valid JSON: {error}")))?;
    if depth(&value) > limits::JSON_DEPTH {
        return Err(invalid(format!("the body is nested deeper than {}", limits::JSON_DEPTH)));
    }
    match value {
        Value::Object(fields) if fields.len() <= limits::JSON_OBJECT_KEYS => Ok(fields),
        Value::Object(fields) => {
            let (count, most) = (fields.len(), limits::JSON_OBJECT_KEYS);
            Err(invalid(format!("the body has {count} fields, and the limit is {most}")))
        }
        _ => Err(invalid("the body is not a JSON object".into())),
    }
}

/// Parses JSON. A lone surrogate, which JavaScript leaves when it cuts an emoji, becomes U+FFFD.
pub(crate) fn json(text: &[u8]) -> Result<Value, serde_json::Error> {
    serde_json::from_slice(text).or_else(|error| match without_lone_surrogates(text) {
        Some(text) => serde_json::from_slice(&text),
        None => Err(error),
    })
}

/// `None` if the text has none.
fn without_lone_surrogates(text: &[u8]) -> Option<Vec<u8>> {
    const REPLACEMENT: &[u8] = b"\\ufffd";
    let unit = |at: usize| {
        let digits = text.get(at..at + REPLACEMENT.len())?.strip_prefix(b"\\u")?;
        u16::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()
    };
    let (mut repaired, mut at) = (None, 0);
    while let Some(skipped) = text.get(at..).and_then(|rest| rest.iter().position(|byte| *byte == b'\\')) {
        at += skipped;
        let end = at + REPLACEMENT.len();
        at = match (unit(at), unit(end)) {
            (Some(0xd800..=0xdbff), Some(0xdc00..=0xdfff)) => end + REPLACEMENT.len(),
            (Some(0xd800..=0xdfff), _) => {
                repaired.get_or_insert_with(|| text.to_vec())[at..end].copy_from_slice(REPLACEMENT);
                end
            }
            _ => at + 2,
        };
    }
    repaired
}

/// `serde_json` bounds the recursion at 128.
fn depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
        Value::Object(fields) => 1 + fields.values().map(depth).max().unwrap_or(0),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => 0,
    }
}

pub fn text(fields: &Map<String, Value>, name: &str) -> Result<Option<String>, Failure> {
    match fields.get(name) {
        None | Some(Value::Null) => Ok(None),
        Some(Value::String(text)) => Ok(Some(text.clone())),
        Some(_) => Err(wrong_type(name, "a string")),
    }
}

pub(crate) fn boolean(fields: &Map<String, Value>, name: &str) -> Result<Option<bool>, Failure> {
    match fields.get(name) {
        None | Some(Value::Null) => Ok(None),
        Some(Value::Bool(value)) => Ok(Some(*value)),
        Some(_) => Err(wrong_type(name, "true or false")),
    }
}

/// A list with at most so many items; empty when it is missing.
pub(crate) fn list<'a>(
    fields: &'a Map<String, Value>,
    name: &str,
    most: usize,
) -> Result<&'a [Value], Failure> {
    match fields.get(name) {
        None | Some(Value::Null) => Ok(&[]),
        Some(Value::Array(items)) if items.len() <= most => Ok(items),
        Some(Value::Array(items)) => Err(too_many(name, items.len(), most)),
        Some(_) => Err(wrong_type(name, "a list")),
    }
}

/// A number; some clients write it as text.
pub(crate) fn number(fields: &Map<String, Value>, name: &str) -> Result<Option<f32>, Failure> {
    let number = match fields.get(name) {
        None | Some(Value::Null) => return Ok(None),
        Some(Value::String(text)) => text.trim().parse().ok(),
        Some(value) => value.as_f64(),
    };
    let number = number.ok_or_else(|| wrong_type(name, "a number"))?;
    Ok(Some(number as f32))
}

/// An integer; some clients write it as text.
pub fn integer(fields: &Map<String, Value>, name: &str, min: i64, max: i64) -> Result<Option<i64>, Failure> {
    let value = match fields.get(name) {
        None | Some(Value::Null) => return Ok(None),
        Some(Value::Number(number)) => number.clone(),
        Some(Value::String(text)) => match text.trim().parse::<i64>() {
            Ok(number) => number.into(),
            Err(_) => return Err(wrong_type(name, "an integer")),
        },
        Some(_) => return Err(wrong_type(name, "an integer")),
    };
    // 4.0 is an integer to most clients' JSON libraries.
    let whole = value.as_f64().filter(|f| f.fract() == 0.0 && f.abs() < 9.0e15).map(|f| f as i64);
    match value.as_i64().or(whole) {
        Some(n) if (min..=max).contains(&n) => Ok(Some(n)),
        Some(_) => Err(out_of_range(name, &format!("between {min} and {max}"))),
        None if value.is_f64() && value.as_f64().is_some_and(|f| f.fract() != 0.0) => {
            Err(wrong_type(name, "an integer"))
        }
        None => Err(out_of_range(name, &format!("between {min} and {max}"))),
    }
}

/// Whether a field asks for something: `false`, `0`, `[]` and `""` ask for nothing.
pub(crate) fn asks(fields: &Map<String, Value>, name: &str) -> bool {
    match fields.get(name) {
        None | Some(Value::Null | Value::Bool(false)) => false,
        Some(Value::Array(items)) => !items.is_empty(),
        Some(Value::String(text)) => !text.is_empty(),
        Some(Value::Number(number)) => number.as_f64() != Some(0.0),
        Some(Value::Bool(true) | Value::Object(_)) => true,
    }
}

/// Refuses these fields by name: they would change the answer, and are not offered.
pub(crate) fn refuse(fields: &Map<String, Value>, names: &[&str]) -> Result<(), Failure> {
    match names.iter().find(|name| asks(fields, name)) {
        Some(name) => Err(unsupported(name, &format!("`{name}` is not supported"))),
        None => Ok(()),
    }
}

/// Refuses several answers in a protocol that has room for one.
pub(crate) fn refuse_choices(fields: &Map<String, Value>) -> Result<(), Failure> {
    if fields.get("n").is_some_and(|n| *n == 1) { Ok(()) } else { refuse(fields, &["n"]) }
}

pub fn unsupported(name: &str, message: &str) -> Failure {
    Failure::invalid(name, InvalidCode::Unsupported, message)
}

/// Refuses a tool whose `type` is not offered, or is missing.
pub(crate) fn unknown_type(name: &str, what: &str, kind: Option<&str>) -> Failure {
    match kind {
        Some(kind) => unsupported(name, &format!("{what} of type `{}` are not supported", shown(kind))),
        None => wrong_type(name, &format!("{what} with a `type`")),
    }
}

pub fn missing(name: &str) -> Failure {
    Failure::invalid(name, InvalidCode::MissingField, format!("`{name}` is missing"))
}

pub fn wrong_type(name: &str, expected: &str) -> Failure {
    Failure::invalid(name, InvalidCode::InvalidType, format!("`{name}` must be {expected}"))
}

pub fn out_of_range(name: &str, expected: &str) -> Failure {
    Failure::invalid(name, InvalidCode::InvalidValue, format!("`{name}` must be {expected}"))
}

pub(crate) fn too_many(name: &str, count: usize, most: usize) -> Failure {
    out_of_range(name, &format!("a list of at most {most}, not {count}"))
}

/// What a client wrote, short enough for a message.
pub fn shown(text: &str) -> String {
    text.chars().take(40).collect()
}
