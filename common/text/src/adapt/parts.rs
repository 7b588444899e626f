//! Messages whose content is a list of parts, the form in which templates take images.

use serde::Serialize;
use serde_json::{Value, json};

use crate::conversation::Message;
use crate::image_tags;

/// A message as a template reads it.
#[derive(Serialize)]
#[serde(untagged)]
pub(super) enum Turn<'a> {
    Text(&'a Message),
    Parts(Value),
}

impl<'a> Turn<'a> {
    /// Leaves the tags of images in the text.
    pub(super) fn of_text(message: &'a Message, needs_parts: bool) -> Self {
        if needs_parts {
            Self::of_parts(message, vec![text_part(&message.content)])
        } else {
            Self::Text(message)
        }
    }

    /// Gives each image a part of its own.
    pub(super) fn of_images(message: &'a Message, needs_parts: bool) -> Self {
        let pieces = image_tags::split(&message.content);
        if pieces.len() == 1 {
            return Self::of_text(message, needs_parts);
        }
        let mut parts = Vec::new();
        for (text, image) in pieces {
            if !text.is_empty() {
                parts.push(text_part(text));
            }
            // The index keeps messages distinct: Mistral's template finds the last question by equality.
            parts.extend(image.map(|index| json!({ "type": "image", "image": index })));
        }
        Self::of_parts(message, parts)
    }

    fn of_parts(message: &Message, parts: Vec<Value>) -> Self {
        let mut turn = json!(message);
        turn["content"] = parts.into();
        Self::Parts(turn)
    }
}

fn text_part(text: &str) -> Value {
    json!({ "type": "text", "text": text })
}

/// Replaces the marks in a prompt by the tags of these images. `None` if their numbers differ, because marks do not say which
/// image is missing.
pub(super) fn with_tags(prompt: &str, mark: &str, images: &[usize]) -> Option<String> {
    let mut pieces = prompt.split(mark);
    let mut tagged = pieces.next()?.to_owned();
    for index in images {
        tagged.push_str(&image_tags::tag(*index));
        tagged.push_str(pieces.next()?);
    }
    pieces.next().is_none().then_some(tagged)
}
