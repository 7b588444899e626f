//! Detects text arguments.

use serde_json::Value;

/// Whether a value of this schema may be text: `anyOf` and references are how clients write optional arguments.
pub fn may_be_text(schema: &Value, root: &Value) -> bool {
    may_be(schema, root, 8)
}

fn may_be(schema: &Value, root: &Value, depth: u32) -> bool {
    if depth == 0 {
        return false;
    }
    let is_text = |kind: &Value| kind == "string";
    let kinds = schema["type"].as_array().into_iter().flatten();
    let choices = ["anyOf", "oneOf"].into_iter().filter_map(|one| schema[one].as_array());
    let reference = schema["$ref"].as_str().and_then(|path| path.strip_prefix('#'));
    let reference = reference.and_then(|path| root.pointer(path));
    is_text(&schema["type"])
        || kinds.into_iter().any(is_text)
        || choices.flatten().chain(reference).any(|one| may_be(one, root, depth - 1))
}
