//! Files and recordings in a message, in the forms of all protocols. A text file is read. Any other file is refused if a
//! user has just sent it, and otherwise becomes a note.

use std::ops::Range;

use percent_encoding::percent_decode_str;
use pomona_common::Failure;
use pomona_common::plain_text::{self, NotText, UTF_8};
use pomona_text::Message;
use serde_json::Value;

use crate::request::fields::{shown, unsupported};
use crate::request::images;

/// Claude Code joins a refused message with the next one. Only an error with these words makes it drop the file, and
/// without them its conversation would be stuck.
pub(crate) const DROP_THE_FILE: &str = "does not support PDF input";

const RECORDING_WORDS: [&str; 2] = ["audio", "video"];
const FILE_WORDS: [&str; 4] = ["file", "document", "upload", "pdf"];
/// Fields in which parts have a file's bytes, as a `data:` URL or in base64.
const DATA_FIELDS: [&str; 5] = ["file_data", "data", "base64", "file_url", "url"];

/// A file that no model here reads.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Unread {
    /// The file's name in quotes, or its kind.
    subject: String,
    cause: Cause,
}

#[derive(Debug, Clone, PartialEq, thiserror::Error)]
enum Cause {
    #[error("it is a PDF")]
    Pdf,
    #[error("it is sound or video")]
    Recording,
    #[error("its {0}")]
    Bytes(#[from] NotText),
    #[error("URLs and uploaded files are never fetched")]
    Reference,
    #[error("its data is not base64")]
    Encoding,
    #[error("its type `{0}` is unknown on this route")]
    Type(String),
}

impl Unread {
    pub(crate) fn refusal(&self, field: &str) -> Failure {
        let Self { subject, cause } = self;
        let text = format!(
            "{subject} cannot be read: {cause}. Pomona reads text files, and {DROP_THE_FILE}, recordings or \
             other files: send the content as text, as a UTF-8 file in base64, or as images to a model with `vision`"
        );
        unsupported(field, &text)
    }
}

/// The text of a part's file, or a note and the unread file. `None` if the part holds no file.
pub(crate) fn read(part: &Value) -> Option<(String, Option<Unread>)> {
    let kind = part["type"].as_str()?;
    let is_named = |words: &[&str]| words.iter().any(|word| kind.contains(word));
    // The file is described in the part itself, under its type, or in its `source`.
    let places = [part, &part[kind], &part["source"]];
    let field =
        |names: &[&str]| names.iter().find_map(|name| places.iter().find_map(|place| place[*name].as_str()));
    let (name, data) = (field(&["filename", "title"]), field(&DATA_FIELDS));

    let (what, label, text) = if is_named(&RECORDING_WORDS) {
        ("A recording", None, Err(Cause::Recording))
    } else if is_named(&FILE_WORDS) {
        ("A document", name, data.map_or(Err(Cause::Reference), text_of))
    } else if data.is_some() || is_named(&["image"]) {
        ("An item", Some(kind), Err(Cause::Type(shown(kind))))
    } else {
        return None;
    };

    Some(match text {
        Ok(text) => (titled(name, &text), None),
        Err(cause) => {
            let subject = name.map_or_else(|| "an attachment".to_owned(), |name| format!("`{name:.100}`"));
            (note(what, label), Some(Unread { subject, cause }))
        }
    })
}

/// Stands in for what no model here reads. `what` has its article.
pub(crate) fn note(what: &str, name: Option<&str>) -> String {
    let name = name.map(|name| format!(" ({})", shown(name))).unwrap_or_default();
    format!("[{what}{name}, which this model cannot read]")
}

/// A document's text below its name, by which a question may refer to it.
pub(crate) fn titled(name: Option<&str>, text: &str) -> String {
    match name.filter(|name| !name.is_empty()) {
        Some(name) => format!("{name}:\n{text}"),
        None => text.to_owned(),
    }
}

/// The bytes decide, because clients often name the wrong media type.
fn text_of(data: &str) -> Result<String, Cause> {
    let url = data.split_once(',').map(|(head, data)| (head.trim().to_ascii_lowercase(), data));
    let bytes = match url.filter(|(head, _)| head.starts_with("data:")) {
        Some((head, data)) if !head.ends_with(";base64") => percent_decode_str(data).collect(),
        Some((_, data)) => images::from_base64(data).ok_or(Cause::Encoding)?,
        None if data.contains("://") => return Err(Cause::Reference),
        None => images::from_base64(data).ok_or(Cause::Encoding)?,
    };
    // A PDF may consist of ASCII alone.
    if bytes.trim_ascii_start().starts_with(b"%PDF-") {
        return Err(Cause::Pdf);
    }
    Ok(plain_text::decode(&bytes, UTF_8)?.into_owned())
}

/// Indexes of the messages whose files a user has just sent: the last question, and the messages right before it that
/// hold nothing but files. A client repeats older files in every turn, so their refusal would end its conversation.
pub(crate) fn just_sent(messages: &[Message], has_only_files: impl Fn(usize) -> bool) -> Range<usize> {
    // Claude Code puts a system message after the user's.
    let question = images::before_answer(messages).iter().rposition(|message| message.role != "system");
    let Some(last) = question.filter(|last| messages[*last].role == "user") else {
        return 0..0;
    };
    let before = (0..last).rev().find(|at| messages[*at].role != "user" || !has_only_files(*at));
    match before {
        // Results in chats have text only, so agents send a tool's files in a user message after it.
        Some(at) if messages[at].role == "tool" => 0..0,
        _ => before.map_or(0, |at| at + 1)..last + 1,
    }
}
