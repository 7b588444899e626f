//! Images of a conversation: their files, and the notes that replace those which a model does not get.

use std::ops::Range;

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use pomona_common::Failure;
use pomona_common::failure::InvalidCode;
use pomona_common::vision::Detail;
use pomona_image::ImageError;
use pomona_text::{Image, Message};
use serde_json::Value;

/// Stands for the address of an image that a client names by the id of an uploaded file.
pub(crate) const UPLOADED: &str = "file-id:";
/// Takes the place of an image's data in a body that was too large. No base64 has it.
pub(crate) const LEFT_OUT: &str = "(left out)";
pub(crate) const NOTE: &str = "[An image, which this model cannot read]";

/// Why a vision model cannot get an image, with the remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Unreadable {
    #[error(
        "URLs and paths are never fetched: send the file itself in base64, as `data:image/png;base64,...`"
    )]
    Address,
    #[error("uploaded files are not read: send the file itself in base64 instead of its `file_id`")]
    Uploaded,
    #[error("its data is not base64: send the whole file in base64, and not its URL or path")]
    Encoding,
    #[error(transparent)]
    File(#[from] ImageError),
}

/// Reads OpenAI's `detail`. Clients send other words too, which mean the default.
pub(crate) fn detail(value: &Value) -> Detail {
    match value.as_str() {
        Some("low") => Detail::Low,
        Some("high" | "original") => Detail::High,
        _ => Detail::Auto,
    }
}

/// Decodes a `data:` URL. Its media type is ignored, since clients often name the wrong one.
pub(crate) fn file(url: &str) -> Result<Vec<u8>, Unreadable> {
    if url == UPLOADED {
        return Err(Unreadable::Uploaded);
    }
    let (head, data) = url.split_once(',').ok_or(Unreadable::Address)?;
    let head = head.trim().to_ascii_lowercase();
    if !head.starts_with("data:") {
        return Err(Unreadable::Address);
    }
    if !head.ends_with(";base64") {
        // Most often an SVG, for which the inspection has a remedy.
        return Ok(data.into());
    }
    from_base64(data).ok_or(Unreadable::Encoding)
}

pub(crate) fn from_base64(data: &str) -> Option<Vec<u8>> {
    let plain = STANDARD_NO_PAD.decode(data.trim_end_matches('='));
    plain.or_else(|_| STANDARD_NO_PAD.decode(standard_alphabet(data))).ok()
}

/// Accepts the line breaks of the `base64` command, and the alphabet for URLs.
fn standard_alphabet(data: &str) -> Vec<u8> {
    let digit = |byte: u8| match byte {
        b'-' => Some(b'+'),
        b'_' => Some(b'/'),
        b'=' | b' ' | b'\r' | b'\n' => None,
        other => Some(other),
    };
    data.bytes().filter_map(digit).collect()
}

/// All images in order. An image's index is its place here.
pub(crate) fn all(messages: &[Message]) -> impl Iterator<Item = &Image> {
    messages.iter().flat_map(|message| &message.images)
}

/// Indexes of the images that a user has just sent.
pub(crate) fn just_sent(messages: &[Message]) -> Range<usize> {
    let sent = super::just_sent::messages(messages, |at| !messages[at].content.trim().is_empty());
    all(&messages[..sent.start]).count()..all(&messages[..sent.end]).count()
}

/// Refuses an image that a user has just sent to a text-only model.
pub(crate) fn check_for_text_model(messages: &[Message]) -> Result<(), Failure> {
    if just_sent(messages).is_empty() {
        return Ok(());
    }
    Err(unsupported(
        "this model reads text only, and the last message has an image: leave it out, or use a model that \
         `/v1/models` lists with `vision`",
    ))
}

fn unsupported(text: &str) -> Failure {
    Failure::invalid("messages", InvalidCode::Unsupported, text)
}

/// Replaces the images for which `note` has a text, given their index. Returns their number.
pub(crate) fn replace(messages: &mut [Message], note: impl Fn(usize, &Image) -> Option<String>) -> u32 {
    let (mut index, mut replaced) = (0, 0);
    for message in messages.iter_mut().filter(|message| !message.images.is_empty()) {
        let (mut text, mut from) = (String::new(), 0);
        for mut image in std::mem::take(&mut message.images) {
            text.push_str(&message.content[from..image.at]);
            from = image.at;
            if let Some(note) = note(index, &image) {
                text.push_str(&note);
                replaced += 1;
            } else {
                image.at = text.len();
                message.images.push(image);
            }
            index += 1;
        }
        message.content = text + &message.content[from..];
    }
    replaced
}

/// Replaces the images that the body had no room for. Returns the number of notes.
///
/// # Errors
/// A user has just sent one of them.
pub(crate) fn replace_left_out(messages: &mut [Message]) -> Result<u32, Failure> {
    let is_left_out = |image: &Image| image.url.ends_with(LEFT_OUT);
    if all(messages).skip(just_sent(messages).start).any(is_left_out) {
        let text = "the images of the last message are too large: scale them down, or send fewer at once";
        return Err(Failure::invalid("messages", InvalidCode::BodyTooLarge, text));
    }
    Ok(replace(messages, |_, image| is_left_out(image).then(|| NOTE.to_owned())))
}

/// Prepares a conversation for a model that reads text only. Returns the number of notes.
pub(crate) fn replace_all(messages: &mut [Message]) -> u32 {
    replace(messages, |_, _| Some(NOTE.to_owned()))
}

/// Prepares a conversation for another program's server, which knows no uploads of ours. Returns the number of notes.
///
/// # Errors
/// A user has just sent an upload.
pub(crate) fn replace_uploaded(messages: &mut [Message]) -> Result<u32, Failure> {
    if all(messages).skip(just_sent(messages).start).any(|image| image.url == UPLOADED) {
        return Err(unsupported(&format!("the last message has an image, but {}", Unreadable::Uploaded)));
    }
    Ok(replace(messages, |_, image| (image.url == UPLOADED).then(|| NOTE.to_owned())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::conversation::Content;

    fn with_images(role: &str, urls: &[&str]) -> Message {
        let mut content = Content::from(String::from("é"));
        for url in urls {
            content.push_image((*url).to_owned(), Detail::Auto);
            content.text.push('.');
        }
        Message { images: content.images, ..Message::new(role, content.text) }
    }

    #[test]
    fn base64_is_read_as_tools_write_it() {
        for url in [
            "data:image/png;base64,+/+/AA==",
            "DATA:image/jpg;charset=utf-8;BASE64,+/+/AA",
            "data:;base64,-_-_\r\nAA==\n",
        ] {
            assert_eq!(file(url), Ok(vec![0xfb, 0xff, 0xbf, 0]), "{url}");
        }
        for (url, expected) in [
            ("https://example.invalid/a,b.png", Unreadable::Address),
            ("/tmp/a.png", Unreadable::Address),
            (UPLOADED, Unreadable::Uploaded),
            ("data:image/png;base64,a.png", Unreadable::Encoding),
        ] {
            assert_eq!(file(url), Err(expected), "{url}");
        }
    }

    #[test]
    fn a_note_moves_the_images_after_it() {
        let mut messages = [with_images("user", &["a"]), with_images("user", &["b", "c"])];
        let replaced = replace(&mut messages, |index, _| (index == 1).then(|| "[b]".to_owned()));
        assert_eq!((replaced, messages[1].content.as_str()), (1, "é[b].."));
        let kept: Vec<_> = all(&messages).map(|image| (image.url.as_str(), image.at)).collect();
        assert_eq!(kept, [("a", "é".len()), ("c", "é[b].".len())]);
    }

    #[test]
    fn a_text_model_refuses_only_the_files_of_the_last_user_message() {
        let user = |urls: &[&str]| with_images("user", urls);
        for (messages, is_refused) in [
            (vec![user(&["a"])], true),
            (vec![user(&["a"]), user(&[UPLOADED, "b"])], true),
            (vec![user(&["a"]), user(&[UPLOADED])], true),
            (vec![user(&["a"]), Message::new("assistant", "It shows")], true),
            (vec![user(&["a"]), Message::new("system", "Be brief.")], true),
            (vec![Message { content: String::new(), ..user(&["a"]) }, user(&[])], true),
            (vec![user(&["a"]), user(&[])], false),
            (vec![with_images("tool", &["a"])], false),
            (vec![with_images("tool", &[]), user(&["a"])], false),
        ] {
            assert_eq!(check_for_text_model(&messages).is_err(), is_refused, "{messages:?}");
        }
    }
}
