//! Walks over the subschemas of a JSON schema, and follows its references.

use serde_json::{Map, Value, json};

pub(crate) type Fields = Map<String, Value>;

/// Keywords whose values are instances.
const DATA: [&str; 5] = ["const", "default", "dependentRequired", "enum", "examples"];
/// Keywords whose values map names to schemas.
const MAPS: [&str; 6] =
    ["$defs", "definitions", "dependencies", "dependentSchemas", "patternProperties", "properties"];

/// Visits each subschema before those within it. Unknown keywords are entered too: references may lead there.
pub(crate) fn each(schema: &mut Value, visit: &mut impl FnMut(&mut Fields)) {
    match schema {
        Value::Array(items) => items.iter_mut().for_each(|item| each(item, visit)),
        Value::Object(fields) => {
            visit(fields);
            for (keyword, value) in fields {
                match value {
                    _ if DATA.contains(&keyword.as_str()) => {}
                    Value::Object(named) if MAPS.contains(&keyword.as_str()) => {
                        named.values_mut().for_each(|one| each(one, visit));
                    }
                    value => each(value, visit),
                }
            }
        }
        _ => {}
    }
}

pub(crate) fn is_required(schema: &Value, property: &str) -> bool {
    let required = schema["required"].as_array();
    required.is_some_and(|required| required.iter().any(|one| one == property))
}

/// The subschemas directly below a keyword.
pub(crate) fn below<'a>(keyword: &str, value: &'a Value) -> Vec<&'a Value> {
    match value {
        _ if DATA.contains(&keyword) => Vec::new(),
        Value::Object(named) if MAPS.contains(&keyword) => named.values().collect(),
        Value::Array(items) => items.iter().collect(),
        value => vec![value],
    }
}

/// The target of a reference within `root`: a JSON pointer as the fragment of a URI.
pub(crate) fn target<'a>(root: &'a Value, reference: &str) -> Option<&'a Value> {
    root.pointer(&percent_encoding::percent_decode_str(reference.strip_prefix('#')?).decode_utf8().ok()?)
}

/// A part of `root` as a schema of its own, with everything that it refers to. A reference without a target allows any
/// value.
pub(crate) fn standalone(part: &Value, root: &Value) -> Value {
    let mut targets: Vec<&Value> = Vec::new();
    let mut schema = relinked(part, root, &mut targets);
    let mut definitions = Map::new();
    while let Some(next) = targets.get(definitions.len()).copied() {
        definitions.insert(definitions.len().to_string(), relinked(next, root, &mut targets));
    }
    if !definitions.is_empty() {
        schema["$defs"] = definitions.into();
    }
    schema
}

/// A copy whose references name their positions in `targets`.
fn relinked<'a>(part: &Value, root: &'a Value, targets: &mut Vec<&'a Value>) -> Value {
    let mut part = part.clone();
    each(&mut part, &mut |fields| {
        fields.retain(|keyword, _| !["$defs", "definitions", "$id"].contains(&keyword.as_str()));
        let Some(reference) = fields.get("$ref").and_then(Value::as_str) else {
            return;
        };
        let Some(found) = target(root, reference) else {
            fields.shift_remove("$ref");
            return;
        };
        let known = targets.iter().position(|known| std::ptr::eq(*known, found));
        let at = known.unwrap_or_else(|| {
            targets.push(found);
            targets.len() - 1
        });
        fields["$ref"] = json!(format!("#/$defs/{at}"));
    });
    part
}
