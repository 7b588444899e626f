//! Calls whose arguments have a tag each.

use serde_json::Value;

use crate::source::{Schema, one_of, quoted};
use crate::subschemas::{is_required, standalone};
use crate::text_type::may_be_text;

/// The tags around an argument.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ArgumentTags {
    /// Qwen 3 Coder's `<parameter=key>`, with the value on lines of its own.
    Parameter,
    /// GLM's `<arg_key>` and `<arg_value>`. Families differ in their line breaks, so each is optional.
    KeyValue,
    /// Muse-Glimmer's `<atem:parameter name="key">`.
    Atem,
}

const OPTIONAL_BREAK: &str = r#""\n"?"#;

impl ArgumentTags {
    /// The grammar of what precedes a value.
    fn before_value(self, key: &str) -> String {
        match self {
            Self::Parameter => quoted(&format!("<parameter={key}>\n")),
            Self::KeyValue => {
                let key = quoted(&format!("<arg_key>{key}</arg_key>"));
                format!("{OPTIONAL_BREAK} {key} {OPTIONAL_BREAK} {}", quoted("<arg_value>"))
            }
            Self::Atem => quoted(&format!("<atem:parameter name=\"{key}\">")),
        }
    }

    fn after_value(self) -> &'static str {
        match self {
            Self::Parameter => "\n</parameter>\n",
            Self::KeyValue => "</arg_value>",
            Self::Atem => "</atem:parameter>\n",
        }
    }
}

/// Builds the grammar of a call that ends with `end`. Each tool is the text before its arguments, and their schema.
pub fn tagged_call(tools: &[(String, &Value)], tags: ArgumentTags, end: &str) -> String {
    let rules = tools.iter().enumerate().map(|(i, (before, schema))| {
        let (mut body, mut rules) = (quoted(before), String::new());
        let properties = schema["properties"].as_object().into_iter().flatten();
        for (j, (name, property)) in properties.enumerate() {
            body.push_str(&format!(" argument_{i}_{j}{}", if is_required(schema, name) { "" } else { "?" }));
            let tag = tags.before_value(name);
            rules.push_str(&format!("argument_{i}_{j}: {tag} value_{i}_{j}\n"));
            rules.push_str(&value(&format!("value_{i}_{j}"), property, schema, tags));
        }
        if tags == ArgumentTags::KeyValue {
            body.extend([" ", OPTIONAL_BREAK]);
        }
        (body, rules)
    });
    one_of(rules, end)
}

/// A value with its closing tag: text as it is, the rest as JSON.
fn value(rule: &str, schema: &Value, root: &Value, tags: ArgumentTags) -> String {
    let end = quoted(tags.after_value());
    let is_text = may_be_text(schema, root);
    let texts = schema["enum"].as_array().into_iter().flatten().chain(schema.get("const"));
    let texts: Vec<String> = texts.filter_map(Value::as_str).map(quoted).collect();
    if is_text && texts.is_empty() {
        return format!("{rule}[lazy]: /(?s:.*)/ {end}\n");
    }
    if is_text {
        return format!("{rule}: ({}) {end}\n", texts.join(" | "));
    }
    let json = Schema { schema: &standalone(schema, root), is_lenient: true };
    format!("{rule}: json_{rule} {end}\njson_{rule}: {}\n", json.rule())
}
