//! JSON as Python's `json.dumps` writes it, which is what models were trained on.

use serde_json::{Number, Value};

use crate::conversation::TOKEN_SEPARATOR;

/// The arguments of `json.dumps`.
#[derive(Debug, Default)]
pub(crate) struct Style {
    pub(crate) ensure_ascii: bool,
    pub(crate) indent: Option<String>,
    /// After an item, and after a key.
    pub(crate) separators: Option<(String, String)>,
    pub(crate) sort_keys: bool,
}

/// Writes `value` on one line, with a space after commas and colons.
pub(crate) fn python_json(value: &Value) -> String {
    Style::default().dumps(value)
}

impl Style {
    pub(crate) fn dumps(&self, value: &Value) -> String {
        let mut out = String::new();
        self.write(&mut out, value, 0);
        out
    }

    fn write(&self, out: &mut String, value: &Value, depth: usize) {
        match value {
            Value::Null | Value::Bool(_) => out.push_str(&value.to_string()),
            Value::Number(number) => out.push_str(&number_text(number)),
            Value::String(text) => self.write_string(out, text),
            Value::Array(items) => {
                let items = items.iter().map(|item| (None, item)).collect();
                self.write_items(out, ['[', ']'], items, depth);
            }
            Value::Object(fields) => {
                let mut items: Vec<_> = fields.iter().map(|(key, item)| (Some(key), item)).collect();
                if self.sort_keys {
                    items.sort_by_key(|(key, _)| *key);
                }
                self.write_items(out, ['{', '}'], items, depth);
            }
        }
    }

    fn write_items(
        &self,
        out: &mut String,
        [open, close]: [char; 2],
        items: Vec<(Option<&String>, &Value)>,
        depth: usize,
    ) {
        let (after_item, after_key) = match (&self.separators, &self.indent) {
            (Some((item, key)), _) => (item.as_str(), key.as_str()),
            (None, Some(_)) => (",", ": "),
            (None, None) => (", ", ": "),
        };
        let new_line = |out: &mut String, depth: usize| {
            if let Some(indent) = &self.indent {
                out.push('\n');
                out.push_str(&indent.repeat(depth));
            }
        };
        out.push(open);
        let count = items.len();
        for (nth, (key, item)) in items.into_iter().enumerate() {
            new_line(out, depth + 1);
            if let Some(key) = key {
                self.write_string(out, key);
                out.push_str(after_key);
            }
            self.write(out, item, depth + 1);
            if nth + 1 < count { out.push_str(after_item) } else { new_line(out, depth) }
        }
        out.push(close);
    }

    fn write_string(&self, out: &mut String, text: &str) {
        let quoted = Value::from(text).to_string();
        if !self.ensure_ascii {
            return out.push_str(&quoted);
        }
        for character in quoted.chars() {
            if character <= '~' || character == TOKEN_SEPARATOR {
                out.push(character);
                continue;
            }
            for unit in character.encode_utf16(&mut [0; 2]) {
                out.push_str(&format!("\\u{unit:04x}"));
            }
        }
    }
}

/// Python has an exponent below 1e-4 and from 1e16, with a sign and at least two digits.
fn number_text(number: &Number) -> String {
    let Some(float) = number.as_f64().filter(|_| number.is_f64()) else {
        return number.to_string();
    };
    let text = format!("{float:?}");
    match text.split_once('e').map(|(digits, power)| (digits, power.parse::<i32>())) {
        Some((digits, Ok(power))) => format!("{digits}e{power:+03}"),
        _ => text,
    }
}
