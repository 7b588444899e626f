//! Simpler definitions of tools, for templates that read schemas and fail on valid ones. Grammars keep the originals.

use serde_json::{Map, Value, json};

use crate::python_json::python_json;

/// Simplifies each tool that the template does not take as little as possible. `None` if it takes them all.
pub(super) fn simpler(tools: &[Value], takes: impl Fn(&[Value]) -> bool) -> Option<Vec<Value>> {
    if tools.is_empty() || takes(tools) {
        return None;
    }
    let takes = |tool: &Value| takes(std::slice::from_ref(tool));
    let simplified = |tool: &Value| {
        let mut tool = tool.clone();
        for simplify in [complete, flatten, as_strings] {
            if takes(&tool) {
                break;
            }
            if let Some(function) = tool.get_mut("function").and_then(Value::as_object_mut) {
                simplify(function);
            }
        }
        tool
    };
    Some(tools.iter().map(simplified).collect())
}

/// Adds the optional fields that templates count on.
fn complete(function: &mut Map<String, Value>) {
    describe(function);
    let Some(parameters) = object_at(function, "parameters") else {
        return;
    };
    parameters.insert("type".into(), "object".into());
    if !parameters.get("required").is_some_and(Value::is_array) {
        parameters.insert("required".into(), json!([]));
    }
    for property in properties(function).filter_map(Value::as_object_mut) {
        describe(property);
        // gpt-oss's template joins these defaults to a text.
        if (property.contains_key("enum") || property.contains_key("oneOf"))
            && let Some(default) = property.get_mut("default").filter(|default| !default.is_string())
        {
            *default = python_json(default).into();
        }
    }
}

/// Leaves each parameter a type and a description, which quotes the rest of its schema.
fn flatten(function: &mut Map<String, Value>) {
    for property in properties(function) {
        let description = property.as_object_mut().and_then(|schema| schema.shift_remove("description"));
        let description = description.as_ref().and_then(Value::as_str).unwrap_or_default();
        let description = format!("{description} JSON schema: {}", python_json(property));
        let kind = property["type"].as_str().unwrap_or("any");
        *property = json!({ "type": kind, "description": description.trim_start() });
    }
}

/// Some templates fail on all but the basic types. The description still has the schema.
fn as_strings(function: &mut Map<String, Value>) {
    for property in properties(function) {
        if !matches!(property["type"].as_str(), Some("number" | "integer" | "boolean")) {
            property["type"] = "string".into();
        }
    }
}

fn properties(function: &mut Map<String, Value>) -> impl Iterator<Item = &mut Value> {
    let properties = object_at(function, "parameters").and_then(|schema| object_at(schema, "properties"));
    properties.into_iter().flat_map(Map::values_mut)
}

fn describe(schema: &mut Map<String, Value>) {
    let description = schema.entry("description").or_insert(Value::Null);
    match description {
        Value::String(_) => {}
        Value::Null => *description = "".into(),
        _ => *description = python_json(description).into(),
    }
}

/// The object at `key`; an empty one replaces anything else.
fn object_at<'a>(fields: &'a mut Map<String, Value>, key: &str) -> Option<&'a mut Map<String, Value>> {
    let value = fields.entry(key).or_insert(Value::Null);
    if !value.is_object() {
        *value = json!({});
    }
    value.as_object_mut()
}
