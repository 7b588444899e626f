//! Files and recordings in a message, in the forms of all protocols. A text file is read. Any other file is refused if a
//! user has just sent it, and otherwise becomes a note.

use percent_encoding::percent_decode_str;
use pomona_common::Failure;
use pomona_common::plain_text::{self, NotText, UTF_8};
use serde_json::{Map, Value};

use crate::request::fields::{asks, shown, unsupported};
use crate::request::images;

const RECORDING_WORDS: [&str; 2] = ["audio", "video"];
const FILE_WORDS: [&str; 5] = ["file", "document", "upload", "pdf", "resource"];
/// Fields in which parts have a file's bytes, as a `data:` URL or in base64.
const DATA_FIELDS: [&str; 6] = ["file_data", "data", "base64", "blob", "file_url", "url"];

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
    #[error("it is empty")]
    Empty,
    #[error("its data is not base64")]
    Encoding,
    #[error("its type `{0}` is unknown on this route")]
    Type(String),
    #[error("this route takes files only as parts of the `content`")]
    Field,
}

impl Unread {
    /// Claude Code joins a refused message with the next one. Only an error with the words "does not support PDF input"
    /// makes it drop the file, and without them its conversation would be stuck.
    pub(crate) fn refusal(&self) -> Failure {
        let Self { subject, cause } = self;
        let text = format!(
            "{subject} cannot be read: {cause}. Pomona reads text files, and does not support PDF input, recordings or \
             other files: send the content as text, as a UTF-8 file in base64, or as images to a model with `vision`"
        );
        // Under `messages` it would get Anthropic's words for a bad image.
        unsupported("content", &text)
    }
}

/// The text of a part's file, or a note and the unread file. `None` if the part holds no file.
pub(crate) fn read(part: &Value) -> Option<(String, Option<Unread>)> {
    let kind = part["type"].as_str()?;
    let is_named = |words: &[&str]| words.iter().any(|word| kind.contains(word));
    // The file is described in the part itself, under its type, or in its `source`.
    let places = [part, &part[kind], &part["source"]];
    let field = |names: &[&str]| {
        let texts = names.iter().flat_map(|name| places.map(|place| place[*name].as_str()));
        texts.flatten().find(|text| !text.is_empty())
    };
    let (name, data) = (field(&["filename", "title"]), field(&DATA_FIELDS));

    let (what, label, text) = if is_named(&RECORDING_WORDS) {
        ("A recording", None, Err(Cause::Recording))
    } else if is_named(&FILE_WORDS) {
        (
            "A document",
            name,
            data.map_or_else(|| field(&["text"]).map(str::to_owned).ok_or(Cause::Reference), text_of),
        )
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

/// A note and the unread files, where a chat's message lists them beside its content, as Ollama's and the Assistants
/// API's do.
pub(crate) fn beside_content(message: &Map<String, Value>) -> Option<(String, Option<Unread>)> {
    let name = ["images", "attachments"].into_iter().find(|name| asks(message, name))?;
    let unread = Unread { subject: format!("a message's `{name}`"), cause: Cause::Field };
    Some((note("An item", Some(name)), Some(unread)))
}

/// Stands in for what no model here reads. `what` has its article.
pub(crate) fn note(what: &str, name: Option<&str>) -> String {
    let name = name.map_or_default(|name| format!(" ({})", shown(name)));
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
    let text = plain_text::decode(&bytes, UTF_8);
    // A PDF may consist of ASCII alone.
    match text.as_deref().map_or(&bytes[..], str::as_bytes).trim_ascii_start() {
        [] => Err(Cause::Empty),
        start if start.starts_with(b"%PDF-") => Err(Cause::Pdf),
        _ => Ok(text?.into_owned()),
    }
}
