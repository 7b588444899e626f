//! Formats in which models write tool calls.

use pomona_grammar::{
    ArgumentTags, Schema, call, call_or_text, calls_in_text, keyword_call, tagged_call, text_without_calls,
};
use serde_json::{Value, json};

use crate::calls::envelope::{GRANITE_LIST, NEMOTRON_LIST};
use crate::calls::mistral::{ARGUMENTS, CALL_ID, CALLS};
use crate::calls::{CLOSE, OPEN, gemma, python, tags};
use crate::channels::{self, Channels};
use crate::conversation::RequiredTool;
use crate::reasoning;

/// What precedes the tools in LFM2's templates. The older ones show no calls.
const LFM_DEFINITIONS: &str = "List of tools: ";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallFormat {
    /// JSON in `<tool_call>` tags.
    Tagged,
    /// A tag for each argument, in `<tool_call>` tags.
    Functions,
    /// JSON as the whole answer.
    Bare,
    /// Mistral's format, which is `[TOOL_CALLS]name[ARGS]{…}`.
    Marked,
    /// A message on a channel of its own.
    Channels,
    /// A name and arguments in braces.
    Braces,
    /// GLM's tags for each key and each value, in `<tool_call>` tags.
    KeyValue,
    /// Muse-Glimmer's message to the tool, with a tag for each argument.
    Recipients,
    /// LFM2's `[name(key=value)]`.
    Python,
    /// A list of JSON objects behind this mark.
    Listed(&'static str),
}

impl CallFormat {
    /// The format that a chat template has. `special`: texts of the model's special tokens.
    pub(crate) fn of(template: &str, knows_tools: bool, special: &[String]) -> Self {
        // A grammar holds no special token, so a model could not end a value with one. JSON needs none.
        let has_key_tags =
            template.contains(tags::KEY_VALUE[0]) && !any_is_special(&tags::KEY_VALUE, special);
        let list = [GRANITE_LIST, NEMOTRON_LIST[0]].into_iter().find(|mark| template.contains(mark));
        if template.contains(channels::FINAL) {
            CallFormat::Channels
        } else if template.contains(tags::ATEM_CALLS) && template.contains(channels::MESSAGE) {
            CallFormat::Recipients
        } else if template.contains(gemma::OPEN) && template.contains(gemma::CLOSE) {
            CallFormat::Braces
        } else if knows_tools && template.contains(OPEN) && template.contains(tags::FUNCTION) {
            CallFormat::Functions
        } else if knows_tools && template.contains(OPEN) && has_key_tags {
            CallFormat::KeyValue
        } else if !knows_tools || template.contains(OPEN) {
            CallFormat::Tagged
        } else if template.contains(CALLS) && template.contains(ARGUMENTS) {
            CallFormat::Marked
        } else if template.contains(python::OPEN) || template.contains(LFM_DEFINITIONS) {
            CallFormat::Python
        } else {
            list.map_or(CallFormat::Bare, CallFormat::Listed)
        }
    }

    pub(crate) fn channels(self) -> Option<&'static Channels> {
        match self {
            CallFormat::Channels => Some(&channels::HARMONY),
            CallFormat::Recipients => Some(&channels::RECIPIENTS),
            _ => None,
        }
    }

    /// Special tokens that are a part of calls or reasoning.
    pub(crate) fn marks(self, template: &str, special: &[String]) -> Vec<&'static str> {
        const THINK: reasoning::Tags = reasoning::MISTRAL;
        let mut marks = match (self, self.channels()) {
            (_, Some(channels)) => channels.special_tokens.to_vec(),
            (CallFormat::Braces, None) => gemma::SPECIAL_TOKENS.to_vec(),
            (CallFormat::Python, None) => vec![python::OPEN, python::CLOSE],
            (CallFormat::Listed(mark), None) => vec![mark, NEMOTRON_LIST[1]],
            // Mistral's older templates have no `[ARGS]`, and some know no tools.
            _ => vec![CALLS, ARGUMENTS, CALL_ID, THINK.open, THINK.close],
        };
        // Most vocabularies have these as ordinary tokens.
        let usual = [reasoning::OPEN, reasoning::CLOSE, OPEN, CLOSE].into_iter().chain(tags::KEY_VALUE);
        // A model that was tuned to reason may have kept a plain template.
        let think = [reasoning::OPEN, reasoning::CLOSE];
        let has_think_tokens = think.iter().all(|tag| any_is_special(&[*tag], special));
        let is_written = |tag: &&str| template.contains(*tag) || (has_think_tokens && think.contains(tag));
        marks.extend(usual.filter(|tag| is_written(tag) && any_is_special(&[*tag], special)));
        marks
    }

    /// The beginning of an answer that has to be a call.
    pub(crate) fn start(self, tool: &RequiredTool) -> String {
        match tool {
            RequiredTool::Any => self.before_name(),
            RequiredTool::Named(name) => self.before_name() + &self.before_arguments(name),
        }
    }

    /// What may follow [`CallFormat::start`].
    pub(crate) fn grammar_after_start(self, tool: &RequiredTool, tools: &[Value]) -> String {
        match tool {
            RequiredTool::Any => self.calls("", tools),
            RequiredTool::Named(name) => {
                let tool = tools.iter().find(|tool| tool["function"]["name"] == name.as_str());
                let arguments = tool.map_or(&Value::Null, |tool| &tool["function"]["parameters"]);
                self.forms(&[(String::new(), arguments)])
            }
        }
    }

    /// Returns the grammar of a complete call.
    pub(crate) fn grammar(self, tools: &[Value]) -> String {
        self.calls(&self.before_name(), tools)
    }

    /// Any answer with valid calls. `None` for formats with special tokens, which no text holds.
    pub(crate) fn grammar_in_text(self, tools: &[Value]) -> Option<String> {
        let names = names(tools);
        match self {
            CallFormat::Tagged | CallFormat::Functions => {
                let form = self.calls(self.before_name().trim_start_matches(OPEN).trim_start(), tools);
                Some(calls_in_text(&form, [OPEN, CLOSE], "\n", reasoning::OPEN, &names))
            }
            CallFormat::KeyValue => {
                let form = tagged_call(&self.named("", tools), ArgumentTags::KeyValue, "");
                Some(calls_in_text(&form, [OPEN, CLOSE], "", reasoning::OPEN, &names))
            }
            CallFormat::Bare => Some(call_or_text(&self.grammar(tools), &names)),
            CallFormat::Marked
            | CallFormat::Channels
            | CallFormat::Braces
            | CallFormat::Recipients
            | CallFormat::Python
            | CallFormat::Listed(_) => None,
        }
    }

    /// Any answer that calls none of these tools. `None` for formats with special tokens.
    pub(crate) fn grammar_without_calls(self, tools: &[Value]) -> Option<String> {
        let is_text = matches!(
            self,
            CallFormat::Tagged | CallFormat::Functions | CallFormat::KeyValue | CallFormat::Bare
        );
        is_text.then(|| text_without_calls(OPEN, &names(tools)))
    }

    /// The mark with which every call begins, if there is one.
    pub(crate) fn opening_mark(self) -> Option<&'static str> {
        match self {
            CallFormat::Tagged | CallFormat::Functions | CallFormat::KeyValue => Some(OPEN),
            CallFormat::Marked => Some(CALLS),
            CallFormat::Braces => Some(gemma::OPEN),
            CallFormat::Python => Some(python::OPEN),
            CallFormat::Listed(mark) => Some(mark),
            CallFormat::Bare | CallFormat::Channels | CallFormat::Recipients => None,
        }
    }

    /// The end of a call.
    pub(crate) fn after_arguments(self) -> &'static str {
        match self {
            CallFormat::Tagged | CallFormat::Bare => "}",
            CallFormat::Functions => tags::FUNCTION_END,
            CallFormat::KeyValue => CLOSE,
            CallFormat::Recipients => "</atem:invoke>\n</atem:function_calls>",
            CallFormat::Python => ")]",
            CallFormat::Listed(_) => "}]",
            CallFormat::Marked | CallFormat::Channels | CallFormat::Braces => "",
        }
    }

    fn calls(self, start: &str, tools: &[Value]) -> String {
        self.forms(&self.named(start, tools))
    }

    /// Returns the text before each tool's arguments, and their schema.
    fn named<'a>(self, start: &str, tools: &'a [Value]) -> Vec<(String, &'a Value)> {
        let tools = tools.iter().map(|tool| {
            let function = &tool["function"];
            let name = function["name"].as_str().unwrap_or_default();
            (start.to_owned() + &self.before_arguments(name), &function["parameters"])
        });
        tools.collect()
    }

    /// One of some calls: of each the text before its arguments, and their schema.
    fn forms(self, calls: &[(String, &Value)]) -> String {
        let end = self.after_arguments();
        match self {
            CallFormat::Functions => tagged_call(calls, ArgumentTags::Parameter, end),
            CallFormat::KeyValue => tagged_call(calls, ArgumentTags::KeyValue, end),
            CallFormat::Recipients => tagged_call(calls, ArgumentTags::Atem, end),
            CallFormat::Python => keyword_call(calls, end),
            _ => {
                let calls = calls.iter().map(|(before, schema)| (before.clone(), parameters(schema)));
                call(&calls.collect::<Vec<_>>(), end)
            }
        }
    }

    fn before_name(self) -> String {
        let text = match self {
            CallFormat::Tagged => "<tool_call>\n{\"name\": \"",
            CallFormat::Functions => "<tool_call>\n<function=",
            CallFormat::Bare => "{\"name\": \"",
            CallFormat::Marked => CALLS,
            CallFormat::Channels => channels::TO_TOOL,
            CallFormat::Braces => "<|tool_call>call:",
            CallFormat::KeyValue => OPEN,
            CallFormat::Recipients => " to=",
            CallFormat::Python => "<|tool_call_start|>[",
            CallFormat::Listed(mark) => return format!("{mark}[{{\"name\": \""),
        };
        text.to_owned()
    }

    fn before_arguments(self, name: &str) -> String {
        let quoted = json!(name).to_string();
        match self {
            CallFormat::Tagged | CallFormat::Listed(_) => format!("{}, \"arguments\": ", &quoted[1..]),
            CallFormat::Bare => format!("{}, \"parameters\": ", &quoted[1..]),
            CallFormat::Functions => format!("{name}>\n"),
            CallFormat::Marked => format!("{name}{ARGUMENTS}"),
            CallFormat::Channels => format!("{name}{}", channels::BEFORE_ARGUMENTS),
            CallFormat::Braces | CallFormat::KeyValue => name.to_owned(),
            CallFormat::Recipients => {
                format!("{name}{}{}\n<atem:invoke name=\"{name}\">\n", channels::MESSAGE, tags::ATEM_CALLS)
            }
            CallFormat::Python => format!("{name}("),
        }
    }
}

/// Whether tags of reasoning and calls are text for a model with these special tokens.
pub(crate) fn tags_are_text(reasoning: Option<reasoning::Tags>, special: &[String]) -> bool {
    let tags = [reasoning::OPEN, reasoning::CLOSE, OPEN, CLOSE, gemma::OPEN];
    let close = reasoning.map(|tags| tags.close);
    ![&tags[..], &tags::KEY_VALUE[..], close.as_slice()].into_iter().any(|tags| any_is_special(tags, special))
}

fn names(tools: &[Value]) -> Vec<&str> {
    tools.iter().filter_map(|tool| tool["function"]["name"].as_str()).collect()
}

fn any_is_special(tags: &[&str], special: &[String]) -> bool {
    special.iter().any(|token| tags.contains(&token.as_str()))
}

/// Clients write schemas for tools more freely than for answers.
fn parameters(schema: &Value) -> Schema<'_> {
    Schema { schema, is_lenient: true }
}
