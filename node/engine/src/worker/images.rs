//! Checks the images of a request: their ids against their files, and their places against the model.

use pomona_common::failure::InvalidCode;
use pomona_common::request::PromptImage;
use pomona_common::vision::{MIN_IMAGE_TOKENS, is_image_id};
use pomona_common::{CacheScope, Failure, ModelName, Request, Task};
use pomona_sched::ImageSpan;

use super::lane::Lane;
use crate::pass::layout::ImageLayout;

/// A request whose image ids are those of its files. Caches compare only ids, so no other request may reach them.
#[derive(Debug)]
pub struct VerifiedRequest(Box<Request>);

/// Identity of an image's features.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ImageKey {
    pub(crate) model: ModelName,
    scope: CacheScope,
    /// Its first ids, which are hashes of its file and size.
    ids: Vec<u32>,
}

/// The images of a sequence, in the order of its request. The default has none.
#[derive(Debug, Default)]
pub(crate) struct SequenceImages {
    pub(crate) layout: ImageLayout,
    pub(crate) keys: Vec<ImageKey>,
}

impl VerifiedRequest {
    /// Hashes all files of a request, which can take tens of milliseconds.
    pub(crate) fn new(request: Box<Request>) -> Result<Self, Failure> {
        let mut text_start = 0;
        for (image, number) in request.images.iter().zip(1..) {
            if image.start < text_start || !has_ids_of_its_file(image, &request.prompt) {
                return Err(invalid_image(number, "its tokens are not those of its file"));
            }
            text_start = image.end;
        }
        Ok(Self(request))
    }

    pub(crate) fn task(&self) -> &Task {
        &self.0.task
    }

    pub(crate) fn into_request(self) -> Request {
        *self.0
    }
}

fn has_ids_of_its_file(image: &PromptImage, prompt: &[u32]) -> bool {
    let tokens = tokens_of(image, prompt);
    let ids: Vec<u32> = ids_of(image, prompt).collect();
    ids.len() >= MIN_IMAGE_TOKENS as usize
        && (tokens.first(), tokens.last()) == (ids.first(), ids.last())
        && ids == pomona_image::image_ids(&pomona_image::digest(&image.file), image.size(), ids.len() as u32)
}

fn tokens_of<'a>(image: &PromptImage, prompt: &'a [u32]) -> &'a [u32] {
    let place = image.start as usize..image.end as usize;
    prompt.get(place).unwrap_or_default()
}

fn ids_of(image: &PromptImage, prompt: &[u32]) -> impl Iterator<Item = u32> {
    let tokens = tokens_of(image, prompt).iter().copied();
    tokens.filter(|token| is_image_id(*token))
}

/// Failure for the image with this number, from 1.
pub(crate) fn invalid_image(number: usize, reason: &str) -> Failure {
    Failure::invalid("messages", InvalidCode::InvalidValue, format!("image {number}: {reason}"))
}

impl SequenceImages {
    /// Checks the images of a verified request against its model; `lane` is `None` for an encoder.
    pub(crate) fn of(request: &Request, lane: Option<&Lane>) -> Result<Self, Failure> {
        if request.images.is_empty() {
            return Ok(Self::default());
        }
        let unsupported = |message: String| Failure::invalid("model", InvalidCode::Unsupported, message);
        let Some((lane, vision)) = lane.and_then(|lane| Some((lane, &lane.vision.as_ref()?.folder))) else {
            return Err(unsupported(format!("{} reads text only", request.model)));
        };
        if request.task == Task::Score {
            let message =
                "a prompt with images has no log-probabilities: remove `prompt_logprobs` or the images";
            return Err(unsupported(message.to_owned()));
        }
        let is_refused = |image: &PromptImage| !vision.spec.accepts(image.size());
        if let Some(index) = request.images.iter().position(is_refused) {
            return Err(invalid_image(index + 1, "this model does not take its size"));
        }
        let layout = ImageLayout::new(&request.prompt, &request.images, &vision.spec, &lane.decoder.config)
            .map_err(|error| {
            Failure::invalid("messages", InvalidCode::InvalidValue, error.to_string())
        })?;
        let key = |image: &PromptImage| ImageKey {
            model: request.model.clone(),
            scope: request.cache_scope(),
            ids: ids_of(image, &request.prompt).take(MIN_IMAGE_TOKENS as usize).collect(),
        };
        let keys = request.images.iter().map(key).collect();
        Ok(Self { layout, keys })
    }

    /// Marks the images whose tokens see each other as whole.
    pub(crate) fn keep_whole(&self, spans: &mut [ImageSpan]) {
        for tokens in self.layout.unsplittable() {
            for span in &mut spans[self.layout.images_in(tokens)] {
                span.unsplit_end = span.end;
            }
        }
    }
}
