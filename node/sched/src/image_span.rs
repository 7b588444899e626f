//! The positions of images in a prompt, and where the prompt may be split around them.

use pomona_common::request::PromptImage;
use pomona_common::vision::{MIN_IMAGE_TOKENS, is_image_id};

/// The tokens of one image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ImageSpan {
    pub start: u32,
    pub end: u32,
    /// End of the range from `start` that must not be split: no prefill chunk, checkpoint or reused prefix may end
    /// inside it. Equals `end` if the image's tokens attend to each other bidirectionally.
    pub unsplit_end: u32,
}

impl ImageSpan {
    /// Builds the span of an image, marking its first `MIN_IMAGE_TOKENS` placeholder ids as unsplittable. Those ids
    /// encode the image's hash, so a cached prefix with only some of them could match a different image.
    pub(crate) fn of(image: &PromptImage, prompt: &[u32]) -> Self {
        let is_id = |at: &u32| prompt.get(*at as usize).is_some_and(|token| is_image_id(*token));
        let mut ids = (image.start..image.end.min(prompt.len() as u32)).filter(is_id);
        let last_needed = ids.nth(MIN_IMAGE_TOKENS as usize - 1);
        Self { start: image.start, end: image.end, unsplit_end: last_needed.map_or(image.end, |at| at + 1) }
    }
}

/// The image that forbids splitting the prompt at `position`, if any. `images` are in ascending order.
pub(crate) fn split_by(images: &[ImageSpan], position: u32) -> Option<&ImageSpan> {
    let begun = images.partition_point(|image| image.start < position);
    images[..begun].last().filter(|image| position < image.unsplit_end)
}

/// The last position up to `position` at which the prompt may be split without cutting into an image.
pub(crate) fn end_before(images: &[ImageSpan], position: u32) -> u32 {
    split_by(images, position).map_or(position, |image| image.start)
}
