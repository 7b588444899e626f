//! Tools of a response: functions, functions in namespaces, and custom tools that take plain text.

use std::collections::BTreeMap;

use pomona_common::{Failure, limits};
use serde_json::{Map, Value, json};

use crate::request::fields::{boolean, list, missing, out_of_range, unknown_type};
use crate::request::tools::{ToolChoice, Tools, function, hosted_only};

/// Searches and images that OpenAI's servers make: clients offer them beside their own tools, and do without.
const HOSTED: [&str; 4] = ["web_search", "image_generation", "tool_search", "local_shell"];
/// Argument of a custom tool, for the model.
const INPUT: &str = "input";

/// A tool as its client knows it.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ClientTool {
    pub(crate) name: String,
    pub(crate) namespace: Option<String>,
    /// Whether it takes plain text instead of JSON.
    pub(crate) is_custom: bool,
}

impl ClientTool {
    /// The text for a custom tool in a model's arguments.
    pub(crate) fn input(arguments: &Value) -> String {
        match &arguments[INPUT] {
            Value::String(text) => text.clone(),
            _ => arguments.to_string(),
        }
    }

    /// Arguments in which the text for a custom tool came.
    pub(crate) fn arguments(input: &Value) -> Value {
        json!({ INPUT: input })
    }
}

/// Decodes the text for a custom tool from arguments that are still arriving.
#[derive(Debug, Default)]
pub(crate) struct InputDecoder {
    /// JSON that is not decoded yet.
    held: String,
    has_begun: bool,
}

impl InputDecoder {
    /// Arguments that stay undecodable for so long have another form, or the text has ended.
    const MAX_HELD_BYTES: usize = 4096;

    /// Adds JSON, and returns more of the text. Its last part may never come.
    pub(crate) fn push(&mut self, json: &str) -> String {
        if self.held.len() > Self::MAX_HELD_BYTES {
            return String::new();
        }
        self.held.push_str(json);
        if !self.has_begun {
            let opening = ["{", &format!("\"{INPUT}\""), ":", "\""];
            let held = self.held.as_str();
            let rest = opening.iter().try_fold(held, |rest, token| rest.trim_start().strip_prefix(token));
            let Some(rest) = rest else {
                return String::new();
            };
            (self.held, self.has_begun) = (rest.to_owned(), true);
        }
        // Half an escape waits for its rest.
        let text: Option<String> = serde_json::from_str(&format!("\"{}\"", self.held)).ok();
        text.inspect(|_| self.held.clear()).unwrap_or_default()
    }
}

/// The client's tools by the names that the model knows.
pub(crate) type ClientTools = BTreeMap<String, ClientTool>;

/// The name that a model knows a tool by: the only one that all templates and servers take.
pub(crate) fn full_name(namespace: Option<&str>, name: &str) -> String {
    match namespace {
        Some(namespace) => format!("{namespace}__{name}"),
        None => name.to_owned(),
    }
}

pub(crate) fn tools(fields: &Map<String, Value>) -> Result<(Tools, ClientTools), Failure> {
    let mut definitions = Vec::new();
    let mut known = ClientTools::new();
    let offered = list(fields, "tools", limits::TOOLS)?;
    for (i, tool) in offered.iter().enumerate() {
        let at = format!("tools[{i}]");
        if tool["type"] != "namespace" {
            define(&mut definitions, &mut known, &at, (None, tool))?;
            continue;
        }
        let namespace = tool["name"].as_str();
        let namespace = namespace.ok_or_else(|| missing(&format!("{at}.name")))?;
        for tool in tool["tools"].as_array().into_iter().flatten() {
            define(&mut definitions, &mut known, &at, (Some(namespace), tool))?;
        }
    }
    let field = "tool_choice";
    let choice = match fields.get(field) {
        None | Some(Value::Null) => ToolChoice::Auto,
        Some(Value::String(choice)) => match choice.as_str() {
            "auto" => ToolChoice::Auto,
            "none" => ToolChoice::None,
            "required" => ToolChoice::Required,
            _ => return Err(out_of_range(field, "auto, none, required or a function")),
        },
        Some(choice) => match (choice["type"].as_str(), choice["name"].as_str()) {
            (Some("function" | "custom"), Some(name)) => {
                ToolChoice::Named(full_name(choice["namespace"].as_str(), name))
            }
            (Some("allowed_tools"), _) => {
                let tools = choice["tools"].as_array().into_iter().flatten();
                let name = |tool: &Value| Some(full_name(tool["namespace"].as_str(), tool["name"].as_str()?));
                ToolChoice::Among(tools.filter_map(name).collect(), choice["mode"] == "required")
            }
            _ => return Err(out_of_range(field, "auto, none, required or a function")),
        },
    };
    let candidates = match &choice {
        ToolChoice::None => &[],
        ToolChoice::Among(names, _) if names.is_empty() => {
            fields[field]["tools"].as_array().map_or(&[][..], Vec::as_slice)
        }
        _ if definitions.is_empty() => offered,
        _ => &[],
    };
    // A search for tools, where there are none, adds nothing to an answer.
    let is_missed =
        |kind: &&str| is_hosted(kind) && (*kind != "tool_search" || choice == ToolChoice::Required);
    if let Some(kind) = candidates.iter().filter_map(|tool| tool["type"].as_str()).find(is_missed) {
        return Err(hosted_only(kind));
    }
    let is_single = boolean(fields, "parallel_tool_calls")? == Some(false);
    Ok((Tools::new(definitions, choice, is_single, field)?, known))
}

fn is_hosted(kind: &str) -> bool {
    HOSTED.iter().any(|known| kind.starts_with(known))
}

fn define(
    definitions: &mut Vec<Value>,
    known: &mut ClientTools,
    at: &str,
    (namespace, tool): (Option<&str>, &Value),
) -> Result<(), Failure> {
    let kind = tool["type"].as_str().ok_or_else(|| missing(&format!("{at}.type")))?;
    let custom = json!({
        "type": "object",
        "properties": { INPUT: { "type": "string" } },
        "required": [INPUT],
    });
    let (is_custom, parameters) = match kind {
        "function" => (false, &tool["parameters"]),
        "custom" => (true, &custom),
        kind if is_hosted(kind) => return Ok(()),
        other => return Err(unknown_type(&format!("{at}.type"), "tools", Some(other))),
    };
    let name = tool["name"].as_str().filter(|name| !name.is_empty());
    let name = name.ok_or_else(|| missing(&format!("{at}.name")))?;
    let full = full_name(namespace, name);
    definitions.push(function(&full, tool, parameters));
    known.insert(
        full,
        ClientTool { name: name.to_owned(), namespace: namespace.map(str::to_owned), is_custom },
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hosted_tool_is_refused_by_name_unless_the_client_has_tools_of_its_own() {
        let (search, own) = (json!({ "type": "web_search" }), json!({ "type": "function", "name": "read" }));
        let only = |tool: &Value| json!({ "type": "allowed_tools", "mode": "auto", "tools": [tool] });
        for (offered, choice, is_refused) in [
            (json!([search]), Value::Null, true),
            (json!([search]), json!("required"), true),
            (json!([{ "type": "tool_search" }, search]), json!("auto"), true),
            (json!([search, own]), only(&search), true),
            (json!([search]), json!("none"), false),
            (json!([search, own]), Value::Null, false),
            (json!([search, own]), only(&own), false),
            (json!([{ "type": "tool_search" }]), Value::Null, false),
        ] {
            let fields = json!({ "tools": offered, "tool_choice": choice });
            let refusal = tools(fields.as_object().unwrap()).err().map(|failure| failure.to_string());
            assert_eq!(
                refusal.map(|text| text.contains("`web_search`")),
                is_refused.then_some(true),
                "{fields}"
            );
        }
    }
}
