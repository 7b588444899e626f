//! Puts conversations together from what the protocols send.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use pomona_common::failure::InvalidCode;
use pomona_common::hex;
use pomona_common::vision::Detail;
use pomona_common::{Failure, limits};
use pomona_text::{Call, Image, Message, ToolCall};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::request::attachments::Unread;
use crate::request::fields::{self, out_of_range, too_many};
use crate::request::{attribution, just_sent};

const ID_CHARS: usize = 9;
/// Stands between two texts of one message, in every protocol.
const PART_SEPARATOR: &str = "\n\n";

/// Text and images of a message.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Content {
    pub(crate) text: String,
    pub(crate) images: Vec<Image>,
    /// See [`Message::tool_references`].
    pub(crate) tool_references: Vec<String>,
    /// The first of the files that notes stand for.
    pub(crate) unread: Option<Unread>,
    /// Whether the text is only that of files and their notes.
    pub(crate) is_of_files: bool,
}

impl Content {
    /// The text of a file, or its note.
    pub(crate) fn of_file((text, unread): (String, Option<Unread>)) -> Self {
        Self { text, unread, is_of_files: true, ..Self::default() }
    }

    fn has_words(&self) -> bool {
        !self.is_of_files && !self.text.trim().is_empty()
    }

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

    pub(crate) fn push_image(&mut self, url: String, detail: Detail) {
        let at = self.text.len();
        self.images.push(Image { at, url, detail });
    }

    pub(crate) fn push_text(&mut self, text: &str) {
        self.append(text.to_owned().into());
    }

    /// Adds a part. A blank line keeps two texts apart, unless an image lies between them.
    pub(crate) fn append(&mut self, mut more: Self) {
        self.is_of_files = !self.has_words() && !more.has_words();
        let ends_with_text = self.images.last().map_or(0, |image| image.at) < self.text.len();
        let begins_with_text = more.images.first().map_or(more.text.len(), |image| image.at) > 0;
        if ends_with_text && begins_with_text {
            self.text.push_str(PART_SEPARATOR);
        }

        self.unread = self.unread.take().or(more.unread);
        let offset = self.text.len();
        more.images.iter_mut().for_each(|image| image.at += offset);
        self.text.push_str(&more.text);
        self.images.append(&mut more.images);
        self.tool_references.append(&mut more.tool_references);
    }

    pub(crate) fn into_message(self, role: &str) -> Message {
        Message {
            images: self.images,
            tool_references: self.tool_references,
            ..Message::new(role, self.text)
        }
    }
}

impl From<String> for Content {
    fn from(text: String) -> Self {
        Self { text, ..Self::default() }
    }
}

/// Joins the texts of parts, as [`Content::append`] does.
pub(crate) fn joined(texts: impl Iterator<Item = impl AsRef<str>>) -> String {
    let mut content = Content::default();
    texts.for_each(|text| content.push_text(text.as_ref()));
    content.text
}

/// A conversation that is being read.
#[derive(Debug, Default)]
pub(crate) struct Builder {
    messages: Vec<Message>,
    /// Names of the called tools, by the ids of the client's calls.
    calls: BTreeMap<String, String>,
    /// Files that are not read, by the indexes of their messages.
    unread: BTreeMap<usize, Unread>,
    /// Indexes of the messages with other text than that of files.
    with_words: BTreeSet<usize>,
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
        let index = self.messages.len();
        self.unread.extend(content.unread.take().map(|file| (index, file)));
        self.with_words.extend(content.has_words().then_some(index));
        self.messages.push(content.into_message(role));
    }

    /// Begins an assistant's turn with its reasoning, or continues one that has no text yet or awaits results.
    pub(crate) fn begin_answer(&mut self, text: &str) {
        self.extend_answer(text, "");
    }

    /// Adds an assistant's text, to the turn that was just begun.
    pub(crate) fn answer(&mut self, content: Content) {
        self.extend_answer("", &content.text);
    }

    fn extend_answer(&mut self, reasoning: &str, text: &str) {
        let is_open = |last: &Message| {
            last.role == "assistant" && (last.content.is_empty() || !last.tool_calls.is_empty())
        };
        if !self.messages.last().is_some_and(is_open) {
            self.messages.push(Message::new("assistant", ""));
        }
        if let Some(last) = self.messages.last_mut() {
            for (whole, more) in [(&mut last.reasoning_content, reasoning), (&mut last.content, text)] {
                let separator = if whole.is_empty() || more.is_empty() { "" } else { PART_SEPARATOR };
                whole.extend([separator, more]);
            }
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
                function: Call { name: name.to_owned(), arguments: as_object(arguments) },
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
        self.messages.push(Message { tool_call_id: id.map(short_id), name, ..content.into_message("tool") });
        Ok(())
    }

    /// The conversation, with results right after their calls and in their order, since many templates do not name the
    /// call of a result. A file that a user has just sent, and that is not read, gets it refused.
    pub(crate) fn finish(mut self, field: &str) -> Result<Vec<Message>, Failure> {
        if self.messages.is_empty() {
            return Err(out_of_range(field, "a list with at least one message for the model"));
        }
        if self.messages.len() > limits::MESSAGES {
            return Err(too_many(field, self.messages.len(), limits::MESSAGES));
        }
        let sent = just_sent::messages(&self.messages, |at| self.with_words.contains(&at));
        if let Some((_, file)) = self.unread.range(sent).next() {
            return Err(file.refusal());
        }
        for turn in self.messages.chunk_by_mut(|_, next| next.role != "assistant") {
            if let [first, rest @ ..] = turn {
                order_results(&first.tool_calls, rest);
            }
        }
        Ok(self.messages)
    }
}

/// Pairs results with `calls`, and moves them to the front in that order. Some servers give all calls one id, and some
/// clients send none back.
fn order_results(calls: &[ToolCall], messages: &mut [Message]) {
    let mut unanswered: BTreeMap<&str, VecDeque<usize>> = BTreeMap::new();
    for (nth, call) in calls.iter().enumerate() {
        unanswered.entry(&call.id).or_default().push_back(nth);
    }
    let mut ranked = Vec::with_capacity(messages.len());
    let mut results = 0;
    for slot in messages.iter_mut() {
        let mut message = std::mem::replace(slot, Message::new("", ""));
        let mut rank = usize::MAX;
        if message.role == "tool" {
            let id = message.tool_call_id.as_ref().or(calls.get(results).map(|call| &call.id));
            if let Some(nth) = id.and_then(|id| unanswered.get_mut(id.as_str())?.pop_front()) {
                message.tool_call_id = Some(calls[nth].id.clone());
                message.name = Some(calls[nth].function.name.clone());
                rank = nth;
            }
            results += 1;
        }
        ranked.push((rank, message));
    }
    ranked.sort_by_key(|(rank, _)| *rank);
    for (slot, (_, message)) in messages.iter_mut().zip(ranked) {
        *slot = message;
    }
}

/// Arguments of a call in a history. What is no JSON stays text.
pub(crate) fn arguments(value: &Value) -> Value {
    match value {
        Value::String(text) => fields::json(text.as_bytes()).unwrap_or_else(|_| value.clone()),
        other => other.clone(),
    }
}

/// Templates and other servers take only objects. Broken arguments stay visible, so that the model sees its mistake.
pub(crate) fn as_object(value: Value) -> Value {
    match value {
        Value::Object(_) => value,
        Value::Null => json!({}),
        Value::String(text) if text.trim().is_empty() => json!({}),
        // Some models encode their arguments twice.
        other => match arguments(&other) {
            object @ Value::Object(_) => object,
            _ => json!({ "invalid_arguments": other }),
        },
    }
}

/// The id of a call for templates: those of Mistral take nine letters and digits only.
pub(crate) fn short_id(id: &str) -> String {
    if id.len() == ID_CHARS && id.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        return id.to_owned();
    }
    let mut hash = hex::encode(Sha256::digest(id));
    hash.truncate(ID_CHARS);
    hash
}

#[cfg(test)]
mod history_tests;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tool_results_are_sorted_in_call_order() -> Result<(), Failure> {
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
    fn conversation_with_an_image_is_accepted() -> Result<(), Failure> {
        let mut content = Content::from(String::from("See "));
        content.push_image("data:image/png;base64,AA==".into(), Detail::Auto);
        content.text.push_str(" here");
        content.insert("é ");
        let mut builder = Builder::default();
        builder.push("user", content);
        let mut messages = builder.finish("messages")?;
        assert_eq!(crate::request::images::replace_all(&mut messages), 1);
        assert!(messages[0].content.starts_with("é See [An image"), "{}", messages[0].content);
        assert!(messages[0].content.ends_with("] here"));
        Ok(())
    }

    #[test]
    fn tool_call_ids_are_valid_for_every_template() {
        assert_eq!(short_id("ffffff301"), "ffffff301");
        let foreign = short_id("call_a1b2-c3d4e5f6");
        assert!(foreign.len() == 9 && foreign != short_id("call_a1b2-c3d4e5f7"));
    }
}
