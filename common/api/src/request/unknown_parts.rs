//! Reads the items, blocks and parts that a protocol does not read itself: files, and unknown types. Clients add types all
//! the time, and one in a history must not end its conversation.

use pomona_common::Failure;
use serde_json::Value;

use crate::request::attachments;
use crate::request::conversation::{Content, joined};
use crate::request::fields::wrong_type;

/// Fields in which the known types have their text, or their parts.
const TEXT_FIELDS: [&str; 6] = ["text", "content", "summary", "output", "stdout", "stderr"];

/// The text of a part or of its file, or else a note in its place. `what` is the protocol's word for such parts.
///
/// # Errors
/// The part has no type at all.
pub(crate) fn read(at: &str, what: &str, part: &Value) -> Result<Content, Failure> {
    if !part["type"].is_string() {
        return Err(wrong_type(at, &format!("{what} with a `type`")));
    }

    let mut texts = Vec::new();
    collect_texts(part, &mut texts);
    // Beside a text, a URL only says where that is from.
    let has_file =
        texts.is_empty() || [part, &part["file"]].iter().any(|place| place["file_data"].is_string());
    let mut content = Content::from(joined(texts.iter()));
    if has_file {
        let note = || (attachments::note("An item", part["type"].as_str()), None);
        content.append(Content::of_file(attachments::read(part).unwrap_or_else(note)));
    }
    Ok(content)
}

fn collect_texts<'a>(value: &'a Value, texts: &mut Vec<&'a str>) {
    match value {
        Value::String(text) if !text.trim().is_empty() => texts.push(text),
        Value::Array(parts) => parts.iter().for_each(|part| collect_texts(part, texts)),
        Value::Object(_) => TEXT_FIELDS.iter().for_each(|field| collect_texts(&value[*field], texts)),
        _ => {}
    }
}
