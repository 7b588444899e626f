//! Starts passes whose sequences have images: features take the place of embeddings.

#[cfg(test)]
mod tests;

use std::ops::Range;

use mlx_rs::Array;
use mlx_rs::error::Exception;
use mlx_rs::ops::{concatenate, zeros_dtype};
use pomona_common::vision::is_image_id;

use super::Decoder;
use crate::pass::layout::ImageLayout;
use crate::pass::{Feed, Pass, Span};
use crate::runtime::ops;

/// The images of one feed's sequence.
#[derive(Debug, Clone)]
pub struct FeedImages<'a> {
    pub layout: &'a ImageLayout,
    /// One for each of [`ImageLayout::images_in`] the feed's tokens.
    pub features: Vec<ImageFeatures<'a>>,
}

/// A tower's results for a whole image, each `[tokens, hidden]`.
#[derive(Debug, Clone, Copy)]
pub struct ImageFeatures<'a> {
    /// In place of the scaled embeddings.
    pub rows: &'a Array,
    /// Added to the results of the first layers, one each (Meng et al., "DeepStack", 2024).
    pub deepstack: &'a [Array],
}

impl Decoder {
    /// As [`Decoder::begin`], with the images of each feed. Text after an image needs them too, for its positions.
    ///
    /// # Errors
    /// Features are missing, a feed splits an image whose tokens see each other, or MLX fails.
    pub fn begin_with_images(&self, feeds: Vec<Feed>, images: &[FeedImages<'_>]) -> Result<Pass, Exception> {
        self.begin_with_drafts(feeds, images, &[])
    }

    /// As [`Decoder::begin_with_images`]. The `drafts` of a feed replace its last tokens, and may still be computing.
    pub(crate) fn begin_with_drafts(
        &self,
        feeds: Vec<Feed>,
        images: &[FeedImages<'_>],
        drafts: &[Option<&Array>],
    ) -> Result<Pass, Exception> {
        if images.len() != feeds.len() {
            return Err(Exception::custom("a feed without the layout of its images"));
        }
        let (mut spans, tokens) = self.padded(&feeds);
        let mut parts = Vec::new();
        for ((feed, span), images) in feeds.iter().zip(&mut spans).zip(images) {
            span.rope_lag = images.layout.rope_lag(span.start);
            parts.extend(images.parts_of(feed)?);
        }
        let pad = self.config.pad_token_id;
        let looked_up = tokens.iter().map(|token| if is_image_id(*token) { pad } else { *token });
        let mut looked_up = Array::from_iter(looked_up, &[tokens.len() as i32]);
        let mut first = 0;
        for (span, drafts) in spans.iter().zip(drafts) {
            if let Some(drafts) = drafts {
                let end = first + span.len as i32;
                looked_up = ops::slice_update(&looked_up, drafts, &[end - drafts.dim(0)], &[end])?;
            }
            first += span.padded_len as i32;
        }
        if parts.is_empty() {
            return self.begin_with(spans, &looked_up);
        }
        let splice = Splice::new(&tokens, parts)?;
        let x = splice.apply(&self.embed(&looked_up)?, |features| features.rows)?;
        let mut pass = self.begin_from(spans, &looked_up, x)?;
        let zeros = zeros_dtype(pass.x.shape(), pass.x.dtype())?;
        for layer in 0..splice.deepstack_layers {
            pass.deepstack.push(splice.apply(&zeros, |features| &features.deepstack[layer])?);
        }
        let sequences = || pass.spans.iter().zip(images);
        let blocks = sequences().map(|(span, images)| blocks_of(span, images.layout));
        let blocks = blocks.collect::<Result<_, _>>()?;
        if let Some(sections) = self.config.mrope_sections {
            let mut positions = Vec::with_capacity(tokens.len());
            for (span, images) in sequences() {
                let indexes = span.start..span.start + span.padded_len;
                positions.extend(indexes.map(|index| images.layout.position(index)));
            }
            let rotations = self.ropes.iter().map(|rope| rope.mrope_rotation(&positions, sections));
            pass.rotations = rotations.collect::<Result<_, _>>()?;
        }
        pass.blocks = blocks;
        pass.bidirectional_layers = self.config.bidirectional_images;
        Ok(pass)
    }
}

/// The rows of one image's features that a feed takes.
struct Part<'a> {
    features: ImageFeatures<'a>,
    rows: Range<u32>,
}

impl<'a> FeedImages<'a> {
    /// The rows for the image ids of a feed, in their order.
    fn parts_of(&self, feed: &Feed) -> Result<Vec<Part<'a>>, Exception> {
        let tokens = feed.start..feed.start + feed.tokens.len() as u32;
        if self.layout.images_in(tokens.clone()).len() != self.features.len() {
            return Err(Exception::custom("an image without its features"));
        }
        let mut parts = Vec::new();
        for (rows, features) in self.layout.feature_rows(tokens).zip(&self.features) {
            let mut arrays = features.deepstack.iter().chain([features.rows]);
            if !arrays.all(|array| array.ndim() == 2 && array.dim(0) as u32 == rows.total) {
                return Err(Exception::custom("features of an image of another size"));
            }
            if !rows.taken.is_empty() {
                parts.push(Part { features: *features, rows: rows.taken });
            }
        }
        let image_ids = feed.tokens.iter().filter(|token| is_image_id(**token)).count();
        if parts.iter().map(|part| part.rows.len()).sum::<usize>() == image_ids {
            Ok(parts)
        } else {
            Err(Exception::custom("a feed does not match the layout of its images"))
        }
    }
}

/// Puts features at the image ids of a pass by one gather, however many separators lie between them.
struct Splice<'a> {
    parts: Vec<Part<'a>>,
    /// The row of each token, among those of the pass followed by those of the parts.
    sources: Array,
    deepstack_layers: usize,
}

impl<'a> Splice<'a> {
    fn new(tokens: &[u32], parts: Vec<Part<'a>>) -> Result<Self, Exception> {
        let mut layers = parts.iter().map(|part| part.features.deepstack.len());
        let deepstack_layers = layers.next().unwrap_or(0);
        if layers.any(|layers| layers != deepstack_layers) {
            return Err(Exception::custom("features of different towers"));
        }
        let count = tokens.len() as i32;
        let mut sources: Vec<i32> = (0..count).collect();
        let of_images = sources.iter_mut().zip(tokens).filter(|(_, token)| is_image_id(**token));
        for ((source, _), row) in of_images.zip(count..) {
            *source = row;
        }
        Ok(Self { parts, sources: Array::from_slice(&sources, &[count]), deepstack_layers })
    }

    /// `text`, `[tokens, hidden]`, with rows of the `selected` features at the image ids.
    fn apply(
        &self,
        text: &Array,
        selected: impl Fn(ImageFeatures<'a>) -> &'a Array,
    ) -> Result<Array, Exception> {
        let mut rows = vec![text.clone()];
        for part in &self.parts {
            let all = selected(part.features);
            let (first, end) = (part.rows.start as i32, part.rows.end as i32);
            rows.push(ops::slice(all, &[first, 0], &[end, all.dim(1)])?.as_dtype(text.dtype())?);
        }
        concatenate(&rows, 0)?.take_axis(&self.sources, 0)
    }
}

/// The tokens of a span that see each other.
fn blocks_of(span: &Span, layout: &ImageLayout) -> Result<Vec<Range<u32>>, Exception> {
    let (start, end) = (span.start, span.start + span.len);
    let overlaps = |block: &Range<u32>| block.start < end && start < block.end && block.len() > 1;
    let blocks: Vec<Range<u32>> = layout.unsplittable().filter(overlaps).collect();
    if blocks.iter().all(|block| start <= block.start && block.end <= end) {
        Ok(blocks)
    } else {
        Err(Exception::custom("a step splits an image whose tokens see each other"))
    }
}
