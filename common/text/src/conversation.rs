//! Conversations, as chat templates read them.

use std::collections::BTreeSet;

use pomona_common::vision::Detail;
use serde::Serialize;
use serde_json::{Map, Value};

use crate::calls::Call;

/// Splits special tokens in users' texts. No text has this character.
pub(crate) const TOKEN_SEPARATOR: char = '\u{fdd0}';

/// One message of a conversation.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Message {
    /// `system`, `user`, `assistant` or `tool`.
    pub role: String,
    pub content: String,
    /// Reasoning before an assistant's text.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reasoning_content: String,
    /// The same under its older name; set for the template.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub thinking: String,
    /// Calls that the assistant made.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tool_calls: Vec<ToolCall>,
    /// The call that this message answers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tool_call_id: Option<String>,
    /// Name of the tool that answers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Images among its text, in order. Only [`crate::ModelText::render_chat_with_images`] reads them.
    #[serde(skip)]
    pub images: Vec<Image>,
    /// Names of the tools that it makes known, as the result of a search for tools does. No template reads them.
    #[serde(skip)]
    pub tool_references: Vec<String>,
}

/// An image in a message.
#[derive(Debug, Clone, PartialEq)]
pub struct Image {
    /// Bytes of the message's text before it.
    pub at: usize,
    /// Its address; most often a `data:` URL.
    pub url: String,
    pub detail: Detail,
}

/// An image's place in a tokenised prompt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PlacedImage {
    /// Its position among all images of the conversation's messages.
    pub index: usize,
    /// Position of its first image id.
    pub start: u32,
    /// Position after its last image id. Text tokens may lie between its rows or tiles.
    pub end: u32,
}

/// A call in a conversation.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ToolCall {
    /// Refers results to it.
    pub id: String,
    /// Always `function`, as in OpenAI's API.
    #[serde(rename = "type")]
    pub kind: &'static str,
    pub function: Call,
}

impl Message {
    /// A message of text.
    pub fn new(role: &str, content: impl Into<String>) -> Self {
        Self {
            role: role.to_owned(),
            content: content.into(),
            reasoning_content: String::new(),
            thinking: String::new(),
            tool_calls: Vec::new(),
            tool_call_id: None,
            name: None,
            images: Vec::new(),
            tool_references: Vec::new(),
        }
    }
}

/// Which tool an answer has to call.
#[derive(Debug, Clone, PartialEq)]
pub enum RequiredTool {
    /// Any of the request's tools.
    Any,
    Named(String),
}

/// A conversation to answer.
#[derive(Debug, Clone, Copy)]
pub struct Conversation<'a> {
    /// Its messages. The answer continues an assistant's text at the end.
    pub messages: &'a [Message],
    /// Definitions of tools for the template, as OpenAI's chats have them.
    pub tools: &'a [Value],
    /// The tools that the answer may call; `None` for those of `tools`. They change no token of the prompt's start.
    pub callable: Option<&'a [Value]>,
    /// Set when the answer has to be a call.
    pub required: Option<&'a RequiredTool>,
    /// More variables for the template.
    pub variables: &'a Map<String, Value>,
    /// Grammar of the answer, see `pomona_grammar`.
    pub grammar: Option<&'a str>,
}

impl<'a> Conversation<'a> {
    pub(crate) fn callable_tools(&self) -> &'a [Value] {
        self.callable.unwrap_or(self.tools)
    }

    /// Whether the prompt shows a tool that the answer must not call.
    pub(crate) fn forbids_a_tool(&self) -> bool {
        let name = |tool: &'a Value| tool["function"]["name"].as_str();
        let callable: BTreeSet<_> = self.callable_tools().iter().map(name).collect();
        self.tools.iter().any(|tool| !callable.contains(&name(tool)))
    }

    /// Messages for the template, and the text that the answer continues.
    pub(crate) fn split_continued(&self) -> (&'a [Message], &'a str) {
        match self.messages {
            [before @ .., last]
                if !before.is_empty() && last.role == "assistant" && last.tool_calls.is_empty() =>
            {
                (before, &last.content)
            }
            all => (all, ""),
        }
    }
}

/// A rendered conversation, ready for the answer.
#[derive(Debug, Clone, PartialEq)]
pub struct Rendered {
    pub text: String,
    /// State of the answer at the end of the prompt.
    pub start: AnswerStart,
    /// Grammar of the rest of the answer.
    pub grammar: Option<String>,
    /// Tokens that the answer must not have, because they begin a call.
    pub forbidden_tokens: Vec<u32>,
}

/// State of an answer at the end of its prompt.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct AnswerStart {
    /// Beginning of the answer that the prompt ends with.
    pub(crate) opening: String,
    /// Whether the answer has to be a call.
    pub(crate) is_call: bool,
    /// Whether the answer has a format of the client's, such as a JSON schema.
    pub(crate) is_typed: bool,
    /// Whether the prompt opens the reasoning.
    pub(crate) is_reasoning: bool,
    /// Whether the prompt ends with a part of the answer.
    pub is_begun: bool,
}
