//! The settings with which a request's chats are rendered. A prewarming renders a further chat with them.

use std::sync::Arc;

use pomona_common::{Class, Effort, ModelRecord};
use pomona_text::{Message, ModelText};

use super::{ResolvedPrompt, Target, begins_turn, resolve_one};
use crate::pipeline::image_files::ImageFiles;
use crate::request::completion::{CompletionRequest, Prompt};

pub(in crate::pipeline) struct Renderer {
    pub(super) text: Arc<ModelText>,
    pub(super) model: ModelRecord,
    pub(super) usable_context: u32,
    pub(super) default_effort: Option<Effort>,
    pub(super) class: Class,
    pub(super) shows_schemas: bool,
    pub(super) files: Option<ImageFiles>,
    /// The request's messages with the places of `files`, which the request itself has lost.
    pub(super) with_images: Option<Vec<Message>>,
}

impl Renderer {
    pub(super) fn target(&self, request: &CompletionRequest) -> Target<'_> {
        let Self { usable_context, default_effort, class, shows_schemas, .. } = *self;
        let (text, model, begins_turn) = (&*self.text, &self.model, begins_turn(request));
        Target { text, model, usable_context, default_effort, class, begins_turn, shows_schemas }
    }

    /// The messages that the engine got for a resolved request.
    pub(in crate::pipeline) fn messages_of<'a>(&'a self, request: &'a CompletionRequest) -> &'a [Message] {
        self.with_images.as_deref().unwrap_or(request.messages())
    }

    /// Resolves a chat that begins with [these](Self::messages_of); `None` if a request with it would be refused.
    pub(in crate::pipeline) fn render(
        &self,
        request: &CompletionRequest,
        chat: &Prompt,
    ) -> Option<ResolvedPrompt> {
        let files = self.files.as_ref().filter(|_| self.with_images.is_some());
        resolve_one(self.target(request), request, chat, files).ok()
    }

    pub(in crate::pipeline) fn count_tokens(&self, text: &str) -> Option<usize> {
        Some(self.text.encode(text).ok()?.len())
    }
}
