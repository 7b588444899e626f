//! Puts conversations together from what the protocols send.

use std::collections::BTreeMap;

use pomona_common::protocol::failure::InvalidCode;
use pomona_common::{Failure, limits};
use pomona_text::{Call, Image, Message, ToolCall};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::attribution;
use crate::fields::out_of_range;

const ID_CHARS: usize = 9;

/// Text and images of a message.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Content {
    pub(crate) text: String,
    pub(crate) images: Vec<Image>,
}

impl Content {
    /// Puts text before the rest.
    pub(crate) fn insert(&mut self, text: &str) {
        self.text.insert_str(0, text);
        self.images.iter_mut().for_each(|image| image.at += text.len());
    }

    /// Takes the first bytes of the text away.
    fn cut(&mut self, bytes: usize) {
        self.text.drain(..bytes);
        for image in &mut self.images {
            image.at = image.at.saturating_sub(bytes);
        }
    }

    pub(crate) fn push_image(&mut self, url: String) {
        let at = self.text.len();
        self.images.push(Image { at, url });
    }
}

impl From<String> for Content {
    fn from(text: String) -> Self {
        Self {
            text,
            images: Vec::new(),
        }
    }
}

/// A conversation that is being read.
#[derive(Debug, Default)]
pub(crate) struct Builder {
    messages: Vec<Message>,
    /// Names of the called tools, by the ids of the client's calls.
    calls: BTreeMap<String, String>,
}

impl Builder {
    /// Adds a message, unless nothing of it is for the model.
    pub(crate) fn push(&mut self, role: &str, mut content: Content) {
        if role == "system" {
            let kept = attribution::without(&content.text).len();
            if kept == 0 && !content.text.is_empty() {
                return;
            }
            content.cut(content.text.len() - kept);
        }
        self.messages.push(Message {
            images: content.images,
            ..Message::new(role, content.text)
        });
    }

    /// Begins an assistant's turn with its reasoning.
    pub(crate) fn begin_answer(&mut self, text: &str) {
        self.messages.push(Message {
            reasoning_content: text.to_owned(),
            ..Message::new("assistant", "")
        });
    }

    /// Adds an assistant's text, to the turn that was just begun.
    pub(crate) fn answer(&mut self, content: Content) {
        match self.messages.last_mut() {
            Some(last)
                if last.role == "assistant" && last.content.is_empty() && last.tool_calls.is_empty() =>
            {
                last.content = content.text;
            }
            _ => self.push("assistant", content),
        }
    }

    /// Adds a call to the assistant's turn.
    pub(crate) fn call(&mut self, id: &str, name: &str, arguments: Value) {
        if self.messages.last().is_none_or(|last| last.role != "assistant") {
            self.messages.push(Message::new("assistant", ""));
        }
        self.calls.insert(id.to_owned(), name.to_owned());
        if let Some(last) = self.messages.last_mut() {
            last.tool_calls.push(ToolCall {
                id: short_id(id),
                kind: "function",
                function: Call {
                    name: name.to_owned(),
                    arguments,
                },
            });
        }
    }

    /// Adds the result of a call.
    pub(crate) fn result(&mut self, at: &str, id: Option<&str>, content: Content) -> Result<(), Failure> {
        // Without an id, the results are in the order of the calls.
        let name = match id {
            Some(id) => Some(self.calls.get(id).cloned().ok_or_else(|| {
                let shown: String = id.chars().take(64).collect();
                let text =
                    format!("`{at}` is the result of a call `{shown}` that is not in the conversation");
                Failure::invalid(at, InvalidCode::InvalidValue, text)
            })?),
            None => None,
        };
        self.messages.push(Message {
            tool_call_id: id.map(short_id),
            name,
            images: content.images,
            ..Message::new("tool", content.text)
        });
        Ok(())
    }

    /// The conversation, with results in the order of their calls, since many templates do not name the call of a
    /// result.
    pub(crate) fn finish(mut self, field: &str) -> Result<Vec<Message>, Failure> {
        if self.messages.is_empty() || self.messages.len() > limits::MESSAGES {
            let text = format!("a list of 1 to {} messages for the model", limits::MESSAGES);
            return Err(out_of_range(field, &text));
        }
        let mut rest = self.messages.as_mut_slice();
        while let Some(at) = rest.iter().position(|message| !message.tool_calls.is_empty()) {
            let (calls, after) = rest[at..].split_at_mut(1);
            let count = after.iter().take_while(|message| message.role == "tool").count();
            let (results, after) = after.split_at_mut(count);
            let order = |result: &Message| {
                let mut calls = calls[0].tool_calls.iter();
                calls.position(|call| Some(&call.id) == result.tool_call_id.as_ref())
            };
            results.sort_by_key(|result| order(result).unwrap_or(usize::MAX));
            rest = after;
        }
        Ok(self.messages)
    }
}

/// Arguments of a call in a history. What is no JSON reaches the model as it is.
pub(crate) fn arguments(value: &Value) -> Value {
    match value {
        Value::String(text) => serde_json::from_str(text).unwrap_or_else(|_| json!(text)),
        Value::Null => json!({}),
        other => other.clone(),
    }
}

/// The id of a call for templates: those of Mistral take nine letters and digits only.
pub(crate) fn short_id(id: &str) -> String {
    if id.len() == ID_CHARS && id.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        return id.to_owned();
    }
    let mut hash = String::new();
    for byte in Sha256::digest(id).iter().take(ID_CHARS.div_ceil(2)) {
        hash.push_str(&format!("{byte:02x}"));
    }
    hash.truncate(ID_CHARS);
    hash
}

/// Prepares the conversation for a text-only model. An image that was just sent is refused; earlier ones and those of
/// tools are replaced by a note, so that an agent can continue.
pub(crate) fn without_images(messages: &mut [Message]) -> Result<(), Failure> {
    const NOTE: &str = "[An image, which this model cannot read]";
    let is_new = |message: &&Message| message.role == "user" && !message.images.is_empty();
    if messages.last().filter(is_new).is_some() {
        let text = "this model reads text only, and the last message has an image";
        return Err(Failure::invalid("messages", InvalidCode::Unsupported, text));
    }
    for message in messages {
        for image in std::mem::take(&mut message.images).iter().rev() {
            message.content.insert_str(image.at, NOTE);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_follow_the_order_of_their_calls() -> Result<(), Failure> {
        let mut builder = Builder::default();
        builder.push("user", String::from("Read both.").into());
        builder.begin_answer("Two files.");
        builder.call("toolu_1", "read", json!({ "path": "a" }));
        builder.call("toolu_2", "read", json!({ "path": "b" }));
        builder.result("m", Some("toolu_2"), String::from("text of b").into())?;
        builder.result("m", Some("toolu_1"), String::from("text of a").into())?;
        assert!(builder.result("m", Some("toolu_3"), Content::default()).is_err());
        builder.push("user", String::from("And?").into());
        let messages = builder.finish("messages")?;
        let texts: Vec<&str> = messages.iter().map(|message| message.content.as_str()).collect();
        assert_eq!(texts, ["Read both.", "", "text of a", "text of b", "And?"]);
        assert_eq!(messages[1].reasoning_content, "Two files.");
        assert_eq!(messages[1].tool_calls.len(), 2);
        assert_eq!(messages[2].name.as_deref(), Some("read"));
        Ok(())
    }

    #[test]
    fn an_agent_goes_on_after_an_image() -> Result<(), Failure> {
        let mut content = Content::from(String::from("See "));
        content.push_image("data:image/png;base64,AA==".into());
        content.text.push_str(" here");
        content.insert("é ");
        let mut builder = Builder::default();
        builder.push("user", content);
        let mut messages = builder.finish("messages")?;
        assert!(without_images(&mut messages.clone()).is_err(), "it was just sent");
        messages.push(Message::new("user", "Go on."));
        without_images(&mut messages)?;
        assert!(
            messages[0].content.starts_with("é See [An image"),
            "{}",
            messages[0].content
        );
        assert!(messages[0].content.ends_with("] here"));
        Ok(())
    }

    #[test]
    fn ids_of_calls_suit_every_template() {
        assert_eq!(short_id("ffffff301"), "ffffff301");
        let foreign = short_id("call_a1b2-c3d4e5f6");
        assert!(foreign.len() == 9 && foreign != short_id("call_a1b2-c3d4e5f7"));
    }
}
