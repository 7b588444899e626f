//! Tools of a request.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use pomona_common::failure::InvalidCode;
use pomona_common::{Failure, limits};
use pomona_text::{Message, RequiredTool};
use serde_json::{Value, json};

use crate::request::fields::{out_of_range, shown, too_many};

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Tools {
    /// The tools that the answer may call, as OpenAI's chats define them. Other servers get only these.
    pub(crate) definitions: Arc<[Value]>,
    /// All tools of the request. The choice of one turn must not change the start of an engine's prompt.
    pub(crate) offered: Arc<[Value]>,
    /// Names of the offered tools that an engine's prompt defines only where a message refers to them.
    pub(crate) deferred: BTreeSet<String>,
    /// Whether the client's choice rules out every call but those of `definitions`.
    pub(crate) is_restricted: bool,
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

        let offered: Arc<[Value]> = definitions.into();
        let definitions = match &choice {
            ToolChoice::Among(names, _) => {
                let is_allowed = |tool: &&Value| names.iter().any(|name| name == name_of(tool));
                offered.iter().filter(is_allowed).cloned().collect()
            }
            _ => offered.clone(),
        };
        for tool in definitions.iter() {
            let function = &tool["function"];
            if function["parameters"]["type"].as_str().is_some_and(|kind| kind != "object") {
                let name = shown(function["name"].as_str().unwrap_or_default());
                return Err(out_of_range(
                    "tools",
                    &format!("functions with an object schema as `parameters`; `{name}` has another type"),
                ));
            }
        }

        let is_restricted = !offered.is_empty() && matches!(choice, ToolChoice::None | ToolChoice::Among(..));
        let required = match choice {
            // Some clients send a choice without tools.
            _ if definitions.is_empty() => None,
            ToolChoice::Auto | ToolChoice::Among(_, false) => None,
            ToolChoice::None => return Ok(Self { offered, is_restricted, ..Self::default() }),
            ToolChoice::Required | ToolChoice::Among(_, true) => Some(RequiredTool::Any),
            ToolChoice::Named(name) if definitions.iter().any(|tool| name_of(tool) == name) => {
                Some(RequiredTool::Named(name))
            }
            ToolChoice::Named(_) => return Err(out_of_range(field, "a function that is in `tools`")),
        };
        Ok(Self { definitions, offered, is_restricted, required, is_single, ..Self::default() })
    }

    /// Names of the only tools whose calls reach the client; `None` if all do, so that an agent can correct a wrong name.
    pub(crate) fn allowed_names(&self) -> Option<BTreeSet<String>> {
        let names = self.definitions.iter().map(|tool| name_of(tool).to_owned());
        self.is_restricted.then(|| names.collect())
    }

    /// The definitions at the start of an engine's prompt.
    pub(crate) fn listed(&self) -> Cow<'_, [Value]> {
        if self.deferred.is_empty() {
            Cow::Borrowed(&self.offered)
        } else {
            self.offered.iter().filter(|tool| !self.is_deferred(tool)).cloned().collect()
        }
    }

    /// The messages for an engine, with the definition of each deferred tool behind the text that refers to it.
    pub(crate) fn define_deferred<'a>(&self, messages: &'a [Message]) -> Result<Cow<'a, [Message]>, Failure> {
        let deferred = self.offered.iter().filter(|tool| self.is_deferred(tool));
        let definitions: BTreeMap<&str, String> =
            deferred.map(|tool| (name_of(tool), tool["function"].to_string())).collect();

        let (mut defined, mut bytes) = (Cow::Borrowed(messages), 0);
        for (nth, message) in messages.iter().enumerate() {
            for definition in message.tool_references.iter().filter_map(|name| definitions.get(name.as_str()))
            {
                // A reference has a few bytes, and a definition may have megabytes.
                bytes += definition.len();
                if bytes > limits::PROMPT_TEXT_BYTES {
                    let most = limits::PROMPT_TEXT_BYTES >> 20;
                    return Err(out_of_range(
                        "messages",
                        &format!("referring to at most {most} MiB of tools"),
                    ));
                }
                defined.to_mut()[nth].content.extend(["\n\n", definition]);
            }
        }
        Ok(defined)
    }

    fn is_deferred(&self, tool: &Value) -> bool {
        self.deferred.contains(name_of(tool))
    }
}

fn name_of(tool: &Value) -> &str {
    tool["function"]["name"].as_str().unwrap_or_default()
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
