//! The places of a sequence's images in its KV row, and the rope positions that follow from them.
//!
//! All of it follows from the prompt, so nothing is stored with the KV: cached, fetched and batched rows need no care.

#[cfg(test)]
mod tests;

use std::ops::Range;

use pomona_common::request::PromptImage;
use pomona_common::vision::{VisionFamily, VisionSpec, is_image_id};
use pomona_store::DecoderConfig;
use pomona_store::config::BidirectionalLayers;

/// The images of one sequence. The default has none.
#[derive(Debug, Clone, Default)]
pub struct ImageLayout {
    images: Vec<Image>,
    is_bidirectional: bool,
}

#[derive(Debug, Clone)]
struct Image {
    /// From its first image id to after its last.
    tokens: Range<u32>,
    /// Indexes of the text tokens between its rows or tiles.
    separators: Vec<u32>,
    /// Tokens in a row, with M-RoPE.
    columns: Option<u32>,
    /// Rope lag of the text after it.
    lag_after: u32,
}

/// The rows of an image's features that some tokens take.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FeatureRows {
    pub(crate) taken: Range<u32>,
    /// Rows of the whole image.
    pub(crate) total: u32,
}

/// A prompt whose images do not fit its tokens or its model. Images are numbered from 1.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum LayoutError {
    #[error("image {0} lies outside the prompt, or overlaps the one before it")]
    Misplaced(usize),
    #[error("image {0} does not have the tokens that its size needs")]
    WrongTokens(usize),
    #[error("image {number} has {tokens} tokens, and this model takes {max}")]
    TooLarge { number: usize, tokens: u32, max: u32 },
    #[error("the prompt has tokens of an image that the request does not have")]
    StrayTokens,
    #[error("mrope_section in the model's config.json is not a list of three numbers")]
    NoSections,
}

impl ImageLayout {
    /// Checks and records where a prompt has its images. It does not compare their ids with their files.
    ///
    /// # Errors
    /// The first image that does not fit.
    pub fn new(
        prompt: &[u32],
        images: &[PromptImage],
        spec: &VisionSpec,
        config: &DecoderConfig,
    ) -> Result<Self, LayoutError> {
        let has_mrope = matches!(spec.family, VisionFamily::Qwen { .. });
        if has_mrope && config.mrope_sections.is_none() && !images.is_empty() {
            return Err(LayoutError::NoSections);
        }
        let mut layout = Self {
            images: Vec::with_capacity(images.len()),
            is_bidirectional: config.bidirectional_images != BidirectionalLayers::None,
        };
        let (mut text_start, mut lag, mut image_ids) = (0, 0, 0);
        for (image, number) in images.iter().zip(1..) {
            let tokens = image.start..image.end;
            if tokens.start < text_start || tokens.is_empty() || tokens.end as usize > prompt.len() {
                return Err(LayoutError::Misplaced(number));
            }
            let size = image.size();
            let count = spec.tokens(size);
            let is_text = |index: &u32| !is_image_id(prompt[*index as usize]);
            let separators: Vec<u32> = tokens.clone().filter(is_text).collect();
            let allows_separators = !has_mrope && !layout.is_bidirectional;
            if tokens.len() - separators.len() != count as usize
                || !(allows_separators || separators.is_empty())
            {
                return Err(LayoutError::WrongTokens(number));
            }
            if count > config.max_image_tokens() {
                return Err(LayoutError::TooLarge { number, tokens: count, max: config.max_image_tokens() });
            }
            let grid = has_mrope.then(|| spec.grid(size));
            lag += grid.map_or(0, |(rows, columns)| count - rows.max(columns));
            text_start = tokens.end;
            image_ids += count as usize;
            layout.images.push(Image {
                tokens,
                separators,
                columns: grid.map(|(_, columns)| columns),
                lag_after: lag,
            });
        }
        if prompt.iter().filter(|token| is_image_id(**token)).count() == image_ids {
            Ok(layout)
        } else {
            Err(LayoutError::StrayTokens)
        }
    }

    /// Indexes of the images that overlap these tokens.
    pub fn images_in(&self, tokens: Range<u32>) -> Range<usize> {
        let first = self.ended_before(tokens.start);
        if tokens.is_empty() {
            first..first
        } else {
            first..self.images.partition_point(|image| image.tokens.start < tokens.end)
        }
    }

    /// Tokens that see each other. No step may begin or end inside them, and so no checkpoint or reused prefix.
    pub fn unsplittable(&self) -> impl Iterator<Item = Range<u32>> {
        let images = self.images.iter().filter(|_| self.is_bidirectional);
        images.map(|image| image.tokens.clone())
    }

    /// The KV index of a text token less its rope position. With M-RoPE an image takes as many positions as its longer side.
    pub fn rope_lag(&self, index: u32) -> u32 {
        let earlier = &self.images[..self.ended_before(index)];
        earlier.last().map_or(0, |image| image.lag_after)
    }

    /// The rope position of a token in time, rows and columns. The three differ only in images, with M-RoPE.
    pub fn position(&self, index: u32) -> [u32; 3] {
        let lag = self.rope_lag(index);
        let next = self.images.get(self.ended_before(index));
        match next.map(|image| (image.tokens.start, image.columns)) {
            Some((start, Some(columns))) if start <= index => {
                let (corner, nth) = (start - lag, index - start);
                [corner, corner + nth / columns, corner + nth % columns]
            }
            _ => [index - lag; 3],
        }
    }

    /// The rows that these tokens take from each of [`ImageLayout::images_in`].
    pub(crate) fn feature_rows(&self, tokens: Range<u32>) -> impl Iterator<Item = FeatureRows> {
        let (start, end) = (tokens.start, tokens.end);
        self.images[self.images_in(tokens)].iter().map(move |image| FeatureRows {
            taken: image.ids_before(start)..image.ids_before(end),
            total: image.ids_before(u32::MAX),
        })
    }

    /// Number of images that lie wholly before a token.
    fn ended_before(&self, index: u32) -> usize {
        self.images.partition_point(|image| image.tokens.end <= index)
    }
}

impl Image {
    /// Number of its image ids before a token.
    fn ids_before(&self, index: u32) -> u32 {
        let index = index.clamp(self.tokens.start, self.tokens.end);
        let separators = self.separators.partition_point(|separator| *separator < index);
        index - self.tokens.start - separators as u32
    }
}
