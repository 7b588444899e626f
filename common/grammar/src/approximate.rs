//! Rewrites a JSON schema to the closest one that a grammar can enforce.

use serde_json::{Map, Value, json};

use crate::subschemas::{Fields, each, target};

/// Formats that restrict a text; others tell a reader what it is for, such as `password`.
const FORMATS: [&str; 10] =
    ["date", "date-time", "duration", "email", "hostname", "ipv4", "ipv6", "time", "uri", "uuid"];

/// Keywords that a grammar ignores, or keeps to only in some schemas.
const INEXACT: [&str; 13] = [
    "contains",
    "dependencies",
    "dependentRequired",
    "dependentSchemas",
    "else",
    "if",
    "maxContains",
    "maxProperties",
    "minContains",
    "minProperties",
    "not",
    "oneOf",
    "then",
];

/// Copies of the schema of a record's values, together.
const MAX_COPIED_BYTES: usize = 16 * 1024;

const LOOK_AROUNDS: [&str; 4] = ["(?=", "(?!", "(?<=", "(?<!"];

pub(crate) struct Approximation {
    pub(crate) schema: Value,
    /// Whether each answer that it allows matches the original.
    pub(crate) is_exact: bool,
}

/// Unless `is_lenient`, only drops what restricts nothing: the grammar's compiler refuses the rest.
pub(crate) fn approximate(original: &Value, is_lenient: bool) -> Approximation {
    let (mut schema, mut is_exact) = (original.clone(), true);
    each(&mut schema, &mut |fields| {
        fields.retain(|keyword, value| !restricts_nothing(keyword, value));
        if is_lenient {
            is_exact &= !fields.keys().any(|keyword| INEXACT.contains(&keyword.as_str()));
            is_exact &= !loosen(fields, original);
        }
    });
    Approximation { schema, is_exact }
}

fn restricts_nothing(keyword: &str, value: &Value) -> bool {
    match (keyword, value) {
        ("format", Value::String(format)) => !FORMATS.contains(&format.as_str()),
        ("uniqueItems", value) => *value == false,
        // zod writes it for records.
        ("propertyNames", value) => [json!({ "type": "string" }), json!({}), json!(true)].contains(value),
        _ => false,
    }
}

/// Replaces what the grammar's compiler does not know; returns whether there was any.
fn loosen(fields: &mut Fields, root: &Value) -> bool {
    let mut is_changed = fields.shift_remove("uniqueItems").is_some();
    if let Some(pattern) = fields.get("pattern").and_then(Value::as_str) {
        let regular = regular(pattern);
        is_changed |= regular.as_deref() != Some(pattern);
        match regular {
            Some(regular) => fields.insert("pattern".to_owned(), regular.into()),
            None => fields.shift_remove("pattern"),
        };
    }
    if let Some(names) = fields.shift_remove("propertyNames") {
        let referred = names["$ref"].as_str().and_then(|reference| target(root, reference));
        restrict_names(fields, referred.unwrap_or(&names));
        is_changed = true;
    }
    is_changed
}

/// Turns the listed or patterned keys of a record into properties.
fn restrict_names(fields: &mut Fields, names: &Value) {
    if fields.contains_key("properties") || fields.contains_key("patternProperties") {
        return;
    }
    let listed = names["enum"].as_array().into_iter().flatten();
    let listed = listed.chain(names.get("const")).filter_map(Value::as_str);
    let listed: Vec<String> = listed.map(str::to_owned).collect();
    let (keyword, keys) = match names["pattern"].as_str().and_then(regular) {
        _ if !listed.is_empty() => ("properties", listed),
        Some(pattern) => ("patternProperties", vec![pattern]),
        None => return,
    };
    let values = fields.get("additionalProperties").unwrap_or(&Value::Bool(true));
    // Copies for many keys, or of records within records, would grow without bound.
    let text = values.to_string();
    if text.contains("propertyNames") || text.len() * keys.len() > MAX_COPIED_BYTES {
        return;
    }
    let properties: Map<String, Value> = keys.into_iter().map(|key| (key, values.clone())).collect();
    fields.insert(keyword.to_owned(), properties.into());
    fields.insert("additionalProperties".to_owned(), false.into());
}

/// The pattern without look-arounds and word boundaries, so that it matches more. `None` if it has a back-reference.
fn regular(pattern: &str) -> Option<String> {
    let mut kept = String::new();
    // Open groups within a look-around, itself included.
    let (mut skipped_groups, mut is_in_class) = (0usize, false);
    let mut letters = pattern.char_indices();
    while let Some((at, letter)) = letters.next() {
        let (mut is_kept, mut escaped) = (skipped_groups == 0, None);
        match letter {
            '\\' => {
                escaped = letters.next().map(|(_, letter)| letter);
                match escaped {
                    _ if is_in_class || !is_kept => {}
                    Some('1'..='9' | 'k') => return None,
                    Some('b' | 'B') => is_kept = false,
                    _ => {}
                }
            }
            '[' => is_in_class = true,
            ']' => is_in_class = false,
            _ if is_in_class => {}
            '(' if !is_kept || LOOK_AROUNDS.iter().any(|start| pattern[at..].starts_with(start)) => {
                skipped_groups += 1;
                is_kept = false;
            }
            ')' if !is_kept => skipped_groups -= 1,
            _ => {}
        }
        if is_kept {
            kept.push(letter);
            kept.extend(escaped);
        }
    }
    Some(kept)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn approximation_drops_only_non_regular_pattern_features() {
        for (pattern, kept) in [
            (r"^(?!\.)(?!.*\.\.)[a-z.]+$", Some("^[a-z.]+$")),
            (r"^(?=(a|[)])\))b(?<!c)(?:d)$", Some("^b(?:d)$")),
            (r"[(?=]\(?=é\\b", Some(r"[(?=]\(?=é\\b")),
            (r"\bword\b", Some("word")),
            (r"(a)\1", None),
        ] {
            assert_eq!(regular(pattern).as_deref(), kept, "{pattern}");
        }
    }

    #[test]
    fn keyword_like_names_and_data_are_preserved() {
        let schema = json!({ "properties": {
            "not": { "const": { "format": "x", "uniqueItems": true } }, "propertyNames": { "type": "string" },
        } });
        let approximation = approximate(&schema, true);
        assert!(approximation.is_exact);
        assert_eq!(approximation.schema, schema);
    }
}
