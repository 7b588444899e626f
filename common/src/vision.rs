//! Sizes and token counts of images for each family of vision models.
//!
//! Endpoints and engines compute them independently, and prompts are cached by them. So a size depends only on the model,
//! the image and its [`Detail`].

mod sizing;
#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

use crate::limits;

/// Marks the ids that stand for an image's tokens. No vocabulary reaches it.
pub const IMAGE_ID_BIT: u32 = 1 << 31;
/// Fewest tokens of an image. Each id has 31 bits of the image's hash, so no reused prefix may end within this many.
pub const MIN_IMAGE_TOKENS: u32 = 8;

pub fn is_image_id(token: u32) -> bool {
    token & IMAGE_ID_BIT != 0
}

/// Sides in pixels.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ImageSize {
    pub width: u32,
    pub height: u32,
}

impl ImageSize {
    pub fn pixels(self) -> u64 {
        u64::from(self.width) * u64::from(self.height)
    }
}

/// OpenAI's `detail` of an image, which selects its budget of tokens.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Detail {
    #[default]
    Auto,
    Low,
    High,
}

/// The facts about a vision model that an endpoint needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VisionSpec {
    pub family: VisionFamily,
    /// The tokenizer's placeholder, whose places in a prompt get image ids.
    pub image_token: u32,
}

/// A way to turn pixels into tokens. `cell` is the side of one decoder token in pixels.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VisionFamily {
    /// Keeps an image's size within a range of areas.
    Qwen { cell: u32 },
    /// Scales an image to fill a budget of tokens.
    Gemma4 {
        cell: u32,
        /// The model's default budget.
        tokens: u32,
        /// The largest budget that its position table and sliding windows allow.
        max_tokens: u32,
    },
    /// Stretches an image to one square.
    Gemma3 { side: u32, tokens: u32 },
    /// Keeps an image's size up to a longest side.
    Pixtral { cell: u32, longest_side: u32 },
    /// Cuts an image into square tiles, and adds a global tile with all of it.
    SmolVlm { tile_side: u32, tile_tokens: u32 },
}

impl VisionSpec {
    /// Whether every image gets a size that the spec accepts, within the limits. Specs come from peers and from `config.json`.
    pub fn is_valid(&self) -> bool {
        let (units, has_enough_tokens) = match self.family {
            VisionFamily::Qwen { cell } => (self.max_tokens(), cell > 0),
            VisionFamily::Gemma4 { cell, tokens, max_tokens } => {
                // Rounding down to whole rows leaves at least half of a budget.
                let fewest = tokens.min(max_tokens) / 2;
                (max_tokens, cell > 0 && fewest >= MIN_IMAGE_TOKENS)
            }
            VisionFamily::Gemma3 { side, tokens } => (1, side > 0 && tokens >= MIN_IMAGE_TOKENS),
            VisionFamily::Pixtral { cell, .. } => {
                (self.max_tokens(), cell > 0 && self.max_units() >= MIN_IMAGE_TOKENS)
            }
            VisionFamily::SmolVlm { tile_side, tile_tokens } => {
                (self.max_units().pow(2), tile_side > 0 && tile_tokens >= MIN_IMAGE_TOKENS)
            }
        };
        let pixels = u64::from(self.unit()).pow(2).saturating_mul(u64::from(units));
        has_enough_tokens
            && pixels <= limits::IMAGE_PIXELS
            && self.max_tokens() <= limits::IMAGE_TOKENS
            && !is_image_id(self.image_token)
    }

    /// The size at which the tower sees an image.
    pub fn resized(&self, original: ImageSize, detail: Detail) -> ImageSize {
        let unit = self.unit();
        let (rows, columns) = match self.family {
            VisionFamily::Qwen { .. } => sizing::qwen(original, unit, detail),
            VisionFamily::Gemma4 { tokens, max_tokens, .. } => {
                sizing::gemma4(original, unit, tokens.min(max_tokens), max_tokens, detail)
            }
            VisionFamily::Gemma3 { .. } => (1, 1),
            VisionFamily::Pixtral { longest_side, .. } => {
                sizing::pixtral(original, unit, longest_side, detail)
            }
            VisionFamily::SmolVlm { .. } => sizing::smolvlm(original, unit, detail),
        };
        ImageSize { width: columns.saturating_mul(unit), height: rows.saturating_mul(unit) }
    }

    /// Image ids of a resized image, without the text tokens between its rows or tiles.
    pub fn tokens(&self, resized: ImageSize) -> u32 {
        let (rows, columns) = self.grid(resized);
        let cells = rows.saturating_mul(columns);
        match self.family {
            VisionFamily::Gemma3 { tokens, .. } => tokens,
            VisionFamily::SmolVlm { tile_tokens, .. } => cells.saturating_add(1).saturating_mul(tile_tokens),
            VisionFamily::Qwen { .. } | VisionFamily::Gemma4 { .. } | VisionFamily::Pixtral { .. } => cells,
        }
    }

    /// Rows and columns of a resized image's tokens. For SmolVLM they count tiles, and `(0, 0)` is the global tile alone.
    pub fn grid(&self, resized: ImageSize) -> (u32, u32) {
        match (self.family, self.units(resized)) {
            (VisionFamily::Gemma3 { tokens, .. }, _) => (tokens.isqrt(), tokens.isqrt()),
            (VisionFamily::SmolVlm { .. }, (1, 1)) => (0, 0),
            (_, units) => units,
        }
    }

    /// Whether the tower can take a size that a peer has chosen.
    pub fn accepts(&self, resized: ImageSize) -> bool {
        let (rows, columns) = self.units(resized);
        let is_whole = |side: u32| side > 0 && side.is_multiple_of(self.unit());
        is_whole(resized.width)
            && is_whole(resized.height)
            && rows.max(columns) <= self.max_units()
            && (MIN_IMAGE_TOKENS..=self.max_tokens()).contains(&self.tokens(resized))
    }

    /// Most image ids of one image, at any detail.
    pub fn max_tokens(&self) -> u32 {
        let square = self.max_units().saturating_pow(2);
        match self.family {
            VisionFamily::Qwen { .. } => sizing::QWEN_HIGH_TOKENS,
            VisionFamily::Gemma4 { max_tokens, .. } => max_tokens,
            VisionFamily::Gemma3 { tokens, .. } => tokens,
            VisionFamily::Pixtral { .. } => square,
            VisionFamily::SmolVlm { tile_tokens, .. } => (square + 1).saturating_mul(tile_tokens),
        }
    }

    /// Pixels of which both resized sides are multiples.
    fn unit(&self) -> u32 {
        let (VisionFamily::Qwen { cell: unit }
        | VisionFamily::Gemma4 { cell: unit, .. }
        | VisionFamily::Gemma3 { side: unit, .. }
        | VisionFamily::Pixtral { cell: unit, .. }
        | VisionFamily::SmolVlm { tile_side: unit, .. }) = self.family;
        unit.max(1)
    }

    /// Height and width in units.
    fn units(&self, resized: ImageSize) -> (u32, u32) {
        (resized.height / self.unit(), resized.width / self.unit())
    }

    /// Longest side in units.
    fn max_units(&self) -> u32 {
        match self.family {
            VisionFamily::Qwen { .. } => sizing::QWEN_HIGH_TOKENS,
            VisionFamily::Gemma4 { max_tokens, .. } => max_tokens,
            VisionFamily::Gemma3 { .. } => 1,
            VisionFamily::Pixtral { longest_side, .. } => longest_side.div_ceil(self.unit()),
            VisionFamily::SmolVlm { .. } => sizing::SMOLVLM_TILES,
        }
    }
}
