//! Prompts with images. An image's index is its position among all images of a conversation's messages.

mod layout;

use std::collections::BTreeSet;

use pomona_common::vision::{ImageSize, VisionSpec};

use crate::boundaries::EncodedChat;
use crate::conversation::{Conversation, Message, PlacedImage, Rendered, TOKEN_SEPARATOR};
use crate::image_tags;
use crate::jinja::TemplateError;
use crate::{ModelText, TextError};
use layout::Layout;

/// The tokens of one image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageTokens {
    /// The size at which the tower sees it.
    pub size: ImageSize,
    /// As many as [`VisionSpec::tokens`] gives for that size.
    pub ids: Vec<u32>,
}

impl ModelText {
    /// As [`ModelText::render_chat`], with a short tag in the text for each image.
    ///
    /// # Errors
    /// As there.
    pub fn render_chat_with_images(
        &self,
        conversation: &Conversation<'_>,
    ) -> Result<Rendered, TemplateError> {
        let template = self.template.as_ref().map_err(Clone::clone)?;
        template.render(&Conversation {
            messages: &self.as_tagged_messages(conversation.messages),
            ..*conversation
        })
    }

    /// As [`ModelText::encode_chat`], for a text of [`ModelText::render_chat_with_images`]. No boundary lies within an image.
    ///
    /// # Errors
    /// As [`ModelText::encode_with_images`], or `images` does not have one entry for each of the conversation's.
    pub fn encode_chat_with_images(
        &self,
        conversation: &Conversation<'_>,
        text: &str,
        spec: &VisionSpec,
        images: &[ImageTokens],
    ) -> Result<EncodedChat, TextError> {
        let counts = conversation.messages.iter().map(|message| message.images.len());
        if counts.sum::<usize>() != images.len() {
            return Err(TextError::ImageTokens);
        }
        let messages = || self.as_tagged_messages(conversation.split_continued().0);
        self.encode_with_boundaries(conversation, messages, text, |text| {
            self.encode_with_images(text, spec, images)
        })
    }

    /// Tokenises a text of [`ModelText::render_chat_with_images`], or its end, without looking for boundaries.
    ///
    /// # Errors
    /// As [`ModelText::encode`], or an image's ids do not fit its size.
    pub fn encode_with_images(
        &self,
        text: &str,
        spec: &VisionSpec,
        images: &[ImageTokens],
    ) -> Result<EncodedChat, TextError> {
        let (mut encoded, mut before, mut placed) = (EncodedChat::default(), "", BTreeSet::new());
        for (piece, index) in image_tags::split(text) {
            let after = if index.is_some() { layout::padding(spec) } else { "" };
            encoded.ids.extend(self.encode(&[before, piece, after].concat())?);
            let Some(index) = index else { break };
            before = after;
            // A template may repeat a message. Placing each image once bounds the prompt.
            if let Some(image) = images.get(index)
                && placed.insert(index)
            {
                let (start, end) = self.push_image(&mut encoded.ids, spec, image)?;
                encoded.images.push(PlacedImage { index, start, end });
            }
        }
        Ok(encoded)
    }

    fn as_tagged_messages(&self, messages: &[Message]) -> Vec<Message> {
        let (mut tagged, mut first) = (Vec::with_capacity(messages.len()), 0);
        for message in messages {
            tagged.push(self.as_plain_message(message, self.as_tagged_text(message, first)));
            first += message.images.len();
        }
        tagged
    }

    /// The plain text of a message, with tags from the index `first` on.
    fn as_tagged_text(&self, message: &Message, first: usize) -> String {
        let (mut pieces, mut from) = (Vec::new(), 0);
        for image in &message.images {
            let at = message.content.floor_char_boundary(image.at).max(from);
            pieces.push(self.as_plain_text(&message.content[from..at]));
            from = at;
        }
        let last = self.as_plain_text(&message.content[from..]);
        if pieces.is_empty() {
            return last;
        }
        // Gemma 4's template joins the texts of a result, which must not make a special token of two halves.
        let joined = pieces.concat() + &last;
        let spells_token = self.special.as_ref().is_some_and(|special| special.is_match(&joined));
        let mut text = String::with_capacity(joined.len());
        for (nth, piece) in pieces.iter().enumerate() {
            text.push_str(piece);
            text.extend(spells_token.then_some(TOKEN_SEPARATOR));
            text.push_str(&image_tags::tag(first + nth));
        }
        text + &last
    }

    /// Appends an image to a prompt, and returns the positions of its first id and after its last.
    fn push_image(
        &self,
        prompt: &mut Vec<u32>,
        spec: &VisionSpec,
        image: &ImageTokens,
    ) -> Result<(u32, u32), TextError> {
        if image.ids.is_empty() || image.ids.len() != spec.tokens(image.size) as usize {
            return Err(TextError::ImageTokens);
        }
        let Layout { runs, closing } = Layout::of(spec, image.size);
        let (mut ids, mut start) = (image.ids.iter().copied(), None);
        for (text, length) in runs {
            prompt.extend(self.encode(&text)?);
            start = start.or(Some(prompt.len()));
            prompt.extend(ids.by_ref().take(length as usize));
        }
        let end = prompt.len();
        prompt.extend(self.encode(closing)?);
        Ok((start.unwrap_or(end) as u32, end as u32))
    }
}
