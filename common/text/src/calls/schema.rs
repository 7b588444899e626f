//! Types that a tool's schema allows for a value whose text does not show its type.

use pomona_grammar::may_be_text;
use serde_json::Value;

/// Subschemas that one lookup visits at most; references may form circles.
const MAX_VISITS: usize = 256;

/// The alternatives of a schema, with references and combinators resolved.
#[derive(Debug)]
pub(super) struct Types<'a> {
    root: &'a Value,
    schemas: Vec<&'a Value>,
}

impl<'a> Types<'a> {
    /// Those of a tool's arguments.
    pub(super) fn of(root: &'a Value) -> Self {
        Self::resolve(root, vec![root])
    }

    fn resolve(root: &'a Value, mut schemas: Vec<&'a Value>) -> Self {
        let mut next = 0;
        while let Some(&schema) = schemas.get(next) {
            let path = schema["$ref"].as_str().and_then(|path| path.strip_prefix('#'));
            let lists = ["anyOf", "oneOf", "allOf"].map(|name| schema[name].as_array());
            let inner = path.and_then(|path| root.pointer(path)).into_iter();
            let inner = inner.chain(lists.into_iter().flatten().flatten());
            schemas.extend(inner.take(MAX_VISITS.saturating_sub(schemas.len())));
            next += 1;
        }
        Self { root, schemas }
    }

    /// Those of an object's member, or without a key of an array's items.
    pub(super) fn child(&self, key: Option<&str>) -> Self {
        let children = self.schemas.iter().filter_map(|&schema| match key {
            Some(key) => schema["properties"].get(key).or(schema.get("additionalProperties")),
            None => schema.get("items"),
        });
        Self::resolve(self.root, children.collect())
    }

    /// Whether a property has this name; `None` if the schema lists no properties.
    pub(super) fn declares(&self, key: &str) -> Option<bool> {
        let lists = self.schemas.iter().filter_map(|schema| schema["properties"].as_object());
        lists.map(|properties| properties.contains_key(key)).max()
    }

    pub(super) fn requires(&self, key: &str) -> bool {
        let lists = self.schemas.iter().filter_map(|schema| schema["required"].as_array());
        lists.flatten().any(|name| name == key)
    }

    /// Whether the schema names this type, or has a constant of it.
    pub(super) fn allows(&self, kind: &str) -> bool {
        self.names().any(|name| name == kind)
    }

    pub(super) fn is_unknown(&self) -> bool {
        self.names().next().is_none()
    }

    pub(super) fn is_only_text(&self) -> bool {
        !self.is_unknown() && self.names().all(|name| name == "string")
    }

    /// Whether any text is a string as it stands.
    pub(super) fn is_free_text(&self) -> bool {
        self.is_unquoted() && self.constants().next().is_none()
    }

    /// Whether grammars write its strings without quotes.
    fn is_unquoted(&self) -> bool {
        self.schemas.first().is_some_and(|schema| may_be_text(schema, self.root))
    }

    /// Whether a text without quotes is a string, although it also reads as `value`.
    pub(super) fn prefers_text(&self, text: &str, value: &Value) -> bool {
        if self.constants().any(|constant| constant == text) {
            return true;
        }
        let kind = type_of(value);
        let fits = self.allows(kind) || (kind == "integer" && self.allows("number"));
        match value {
            _ if !self.allows("string") => false,
            Value::Array(_) | Value::Object(_) => !fits,
            Value::String(_) if self.constants().any(|constant| constant == value) => false,
            Value::String(_) => self.is_unquoted(),
            // As a number, `1.10` would lose a digit.
            _ => !fits || serde_json::to_string(value).is_ok_and(|written| written != text),
        }
    }

    fn constants(&self) -> impl Iterator<Item = &'a Value> {
        let of =
            |&schema: &&'a Value| schema["enum"].as_array().into_iter().flatten().chain(schema.get("const"));
        self.schemas.iter().flat_map(of)
    }

    fn names(&self) -> impl Iterator<Item = &'a str> {
        let named = self.schemas.iter().flat_map(|&schema| {
            let listed = schema["type"].as_array().into_iter().flatten();
            let names = listed.chain([&schema["type"]]).filter_map(Value::as_str);
            names.chain((schema["nullable"] == true).then_some("null"))
        });
        named.chain(self.constants().map(|constant| type_of(constant)))
    }
}

fn type_of(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(number) if number.is_f64() => "number",
        Value::Number(_) => "integer",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}
