//! Tools of a request.

use std::collections::BTreeSet;
use std::sync::Arc;

use pomona_common::failure::InvalidCode;
use pomona_common::{Failure, limits};
use pomona_text::RequiredTool;
use serde_json::{Value, json};

use crate::request::fields::{out_of_range, shown, too_many};

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Tools {
    /// Definitions for the model, as OpenAI's chats have them.
    pub(crate) definitions: Arc<[Value]>,
    /// Set when the answer has to be a call.
    pub(crate) required: Option<RequiredTool>,
    /// Only the first call counts.
    pub(crate) is_single: bool,
    /// Names of the tools whose calls a chat answers with raw text for arguments.
    pub(crate) raw: BTreeSet<String>,
}

/// Whether and which tools a client wants called.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum ToolChoice {
    Auto,
    /// One of some of the tools; it has to be called if the flag is set.
    Among(Vec<String>, bool),
    None,
    Required,
    Named(String),
}

impl Tools {
    /// `field` is where the choice was made.
    pub(crate) fn new(
        definitions: Vec<Value>,
        choice: ToolChoice,
        is_single: bool,
        field: &str,
    ) -> Result<Self, Failure> {
        if definitions.len() > limits::TOOLS {
            return Err(too_many("tools", definitions.len(), limits::TOOLS));
        }
        let mut definitions = definitions;
        if let ToolChoice::Among(names, _) = &choice {
            definitions.retain(|tool| names.iter().any(|name| tool["function"]["name"] == name.as_str()));
        }
        for tool in &definitions {
            let function = &tool["function"];
            if function["parameters"]["type"].as_str().is_some_and(|kind| kind != "object") {
                let name = shown(function["name"].as_str().unwrap_or_default());
                return Err(out_of_range(
                    "tools",
                    &format!("functions with an object schema as `parameters`; `{name}` has another type"),
                ));
            }
        }
        let name = |tool: &Value| tool["function"]["name"].as_str().unwrap_or_default().to_owned();
        let names: Vec<String> = definitions.iter().map(name).collect();
        let required = match choice {
            // Some clients send a choice without tools.
            _ if names.is_empty() => None,
            ToolChoice::Auto | ToolChoice::Among(_, false) => None,
            // What the model does not see it does not call.
            ToolChoice::None => return Ok(Self::default()),
            ToolChoice::Required | ToolChoice::Among(_, true) => Some(RequiredTool::Any),
            ToolChoice::Named(name) if names.contains(&name) => Some(RequiredTool::Named(name)),
            ToolChoice::Named(_) => return Err(out_of_range(field, "a function that is in `tools`")),
        };
        Ok(Self { definitions: definitions.into(), required, is_single, raw: BTreeSet::new() })
    }
}

/// Refuses a request that is left without tools, and whose answer a client would take for the output of a vendor's tool.
pub(crate) fn hosted_only(kind: &str) -> Failure {
    let text = format!(
        "the tool `{}` runs only on its vendor's servers, and the request has no other: leave it out, or offer a \
         function that the client runs",
        shown(kind)
    );
    Failure::invalid("tools", InvalidCode::Unsupported, text)
}

/// Arguments of a call as the text that OpenAI's protocols have.
pub(crate) fn arguments_text(arguments: &Value) -> String {
    match arguments {
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// A definition of `tool` as OpenAI's chats have it.
pub(crate) fn function(name: &str, tool: &Value, parameters: &Value) -> Value {
    let mut function = json!({ "name": name });
    let fields =
        [("description", &tool["description"]), ("parameters", parameters), ("strict", &tool["strict"])];
    for (field, value) in fields {
        if !value.is_null() && *value != false {
            function[field] = value.clone();
        }
    }
    json!({ "type": "function", "function": function })
}
