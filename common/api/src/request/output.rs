//! Structured output, by the names of OpenAI, vLLM and llama-server.

use pomona_common::failure::InvalidCode;
use pomona_common::{Failure, limits};
use pomona_grammar::{Schema, check_validation, choice, needs_validation, regex};
use serde_json::{Map, Value, json};

use crate::request::fields::{asks, missing, out_of_range, shown, unsupported, wrong_type};

/// Required format of the answers.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Output {
    /// In the syntax of `pomona_grammar`.
    pub(crate) grammar: String,
    /// The same as `response_format` of a chat, where that can say it.
    pub(crate) format: Option<Value>,
    /// Field that asked for it.
    pub(crate) field: String,
    /// What the client has said about the format, beside its schema.
    pub(crate) description: Option<String>,
}

/// The fields of OpenAI and Anthropic, whose models see the schema. vLLM, llama-server and Ollama only mask tokens, so
/// their clients write it into the prompt themselves.
const SHOWN_FIELDS: [&str; 4] = ["response_format", "text.format", "output_config.format", "output_format"];

impl Output {
    /// The schema, if the client expects the model to see it.
    pub(crate) fn shown_schema(&self) -> Option<&Value> {
        let schema = &self.format.as_ref()?["json_schema"]["schema"];
        (schema.is_object() && SHOWN_FIELDS.contains(&self.field.as_str())).then_some(schema)
    }

    fn of_grammar(field: &str, grammar: String) -> Self {
        Self { grammar, format: None, field: field.to_owned(), description: None }
    }

    fn of_schema(field: &str, schema: &Value) -> Result<Self, Failure> {
        if !schema.is_object() {
            return Err(wrong_type(field, "a JSON schema"));
        }
        let json_schema = json!({ "name": "answer", "schema": schema });
        Ok(Self {
            grammar: grammar(schema),
            format: Some(json!({ "type": "json_schema", "json_schema": json_schema })),
            field: field.to_owned(),
            description: None,
        })
    }
}

/// Output format of a chat or completion.
pub(crate) fn output(fields: &Map<String, Value>) -> Result<Option<Output>, Failure> {
    let mut found = of_format("response_format", fields.get("response_format").unwrap_or(&Value::Null))?;
    let nested = fields.get("structured_outputs").and_then(Value::as_object);
    for (prefix, fields) in [("guided_", Some(fields)), ("", nested)] {
        for kind in ["json", "choice", "regex"] {
            let name = format!("{prefix}{kind}");
            let value = fields.and_then(|fields| fields.get(&name));
            if let Some(value) = value.filter(|value| !value.is_null()) {
                found = Some(of_kind(&name, kind, value)?);
            }
        }
    }
    let is_unknown = |name: &&String| !KNOWN.contains(&name.as_str());
    let unknown = nested.and_then(|fields| fields.keys().filter(is_unknown).find(|name| asks(fields, name)));
    if let Some(other) = unknown {
        let name = format!("structured_outputs.{}", shown(other));
        return Err(unsupported(&name, &format!("`{name}` is not supported")));
    }
    if let Some(schema) = fields.get("json_schema").filter(|schema| !schema.is_null()) {
        found = Some(Output::of_schema("json_schema", schema)?);
    }
    Ok(found)
}

const KNOWN: [&str; 3] = ["json", "choice", "regex"];

/// Output format of fields like `response_format`.
pub(crate) fn of_format(at: &str, format: &Value) -> Result<Option<Output>, Failure> {
    // Chats have it one level deeper than responses, messages and llama-server's `json_object`.
    let schema = [&format["json_schema"]["schema"], &format["schema"]];
    let schema = schema.into_iter().find(|schema| !schema.is_null());
    match (format, format["type"].as_str()) {
        (Value::Null, _) | (_, Some("text")) => Ok(None),
        // An empty schema would allow other values than objects.
        (_, Some("json_object")) if schema.is_none_or(|schema| *schema == json!({})) => Ok(Some(Output {
            grammar: grammar(&Value::Null),
            format: Some(json!({ "type": "json_object" })),
            field: at.to_owned(),
            description: None,
        })),
        (_, Some("json_object" | "json_schema")) => {
            let schema = schema.ok_or_else(|| missing(&format!("{at}.schema")))?;
            let description =
                format["json_schema"]["description"].as_str().or(format["description"].as_str());
            Ok(Some(Output { description: description.map(str::to_owned), ..Output::of_schema(at, schema)? }))
        }
        _ => Err(out_of_range(at, "of type text, json_object or json_schema")),
    }
}

fn of_kind(name: &str, kind: &str, value: &Value) -> Result<Output, Failure> {
    match (kind, value) {
        ("json", Value::String(text)) => {
            let schema: Value = serde_json::from_str(text).map_err(|_| wrong_type(name, "a JSON schema"))?;
            Output::of_schema(name, &schema)
        }
        ("json", schema) => Output::of_schema(name, schema),
        ("regex", Value::String(pattern)) if !pattern.is_empty() => {
            Ok(Output::of_grammar(name, regex(pattern)))
        }
        ("choice", Value::Array(texts)) if texts.len() > limits::GUIDED_CHOICES => {
            let most = limits::GUIDED_CHOICES;
            Err(out_of_range(
                name,
                &format!("a list of at most {most} texts: join more with `|` in `guided_regex`"),
            ))
        }
        ("choice", Value::Array(texts)) if !texts.is_empty() => {
            let texts = texts.iter().map(|text| text.as_str().map(str::to_owned));
            let texts: Option<Vec<String>> = texts.collect();
            let texts = texts.ok_or_else(|| wrong_type(name, "a list of strings"))?;
            if texts.iter().any(String::is_empty) {
                return Err(out_of_range(name, "texts that are not empty"));
            }
            Ok(Output::of_grammar(name, choice(&texts)))
        }
        _ => Err(wrong_type(name, "a schema, a regular expression, or a list of strings")),
    }
}

/// The grammar for the schema of an answer; `null` is any object.
fn grammar(schema: &Value) -> String {
    pomona_grammar::json(Schema { schema, is_lenient: needs_validation(schema) })
}

/// Refuses a schema that is too large, or that needs validation and does not allow it.
pub(crate) fn prepare(output: &Output) -> Result<(), Failure> {
    let (field, bytes, most) = (&output.field, output.grammar.len(), limits::SCHEMA_BYTES);
    if bytes > most {
        let text = format!("`{field}` is {bytes} bytes, over the limit of {most}");
        return Err(Failure::invalid(field, InvalidCode::InvalidValue, text));
    }
    approximated(output).map_or(Ok(()), check_validation).map_err(|error| {
        let text = format!("cannot enforce `{field}`: {error}");
        Failure::invalid(field, InvalidCode::Unsupported, text)
    })
}

/// The schema, if its grammar only approximates it.
pub(crate) fn approximated(output: &Output) -> Option<&Value> {
    let schema = &output.format.as_ref()?["json_schema"]["schema"];
    needs_validation(schema).then_some(schema)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_structured_output_spellings_parse() -> Result<(), Failure> {
        let schema = json!({ "type": "object", "properties": { "a": { "type": "integer" } } });
        let parse = |fields: &Value| output(fields.as_object().unwrap_or(&Map::new()));
        for fields in [
            json!({ "response_format": { "type": "json_schema", "json_schema": { "name": "n", "schema": schema } } }),
            json!({ "response_format": { "type": "json_object", "schema": schema } }),
            json!({ "response_format": { "type": "json_object", "json_schema": { "schema": schema } } }),
            json!({ "guided_json": schema }),
            json!({ "guided_json": schema.to_string() }),
            json!({ "structured_outputs": { "json": schema, "grammar": null } }),
            json!({ "json_schema": schema }),
        ] {
            let found = parse(&fields)?.map(|output| output.grammar);
            assert_eq!(found, Some(grammar(&schema)), "{fields}");
        }
        assert_eq!(parse(&json!({ "response_format": { "type": "text" } }))?, None);
        for empty in [json!({}), Value::Null] {
            let any = parse(&json!({ "response_format": { "type": "json_object", "schema": empty } }))?;
            assert_eq!(any.map(|output| output.grammar), Some(grammar(&Value::Null)));
        }
        let one = parse(&json!({ "guided_choice": ["a"] }))?;
        assert_eq!(one.map(|output| output.grammar), Some(choice(&["a".to_owned()])));
        for fields in [
            json!({ "response_format": { "type": "xml" } }),
            json!({ "response_format": { "type": "json_schema" } }),
            json!({ "structured_outputs": { "grammar": "a" } }),
            json!({ "response_format": { "type": "json_object", "schema": "a" } }),
            json!({ "guided_json": 5 }),
            json!({ "guided_choice": [""] }),
        ] {
            assert!(parse(&fields).is_err(), "{fields}");
        }
        Ok(())
    }
}
