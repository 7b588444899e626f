//! The text that each family's processor in transformers puts around and among an image's tokens.

use pomona_common::vision::{ImageSize, VisionFamily, VisionSpec};

const SMOLVLM_SEPARATOR: &str = "<fake_token_around_image>";

/// An image in a prompt. It begins and ends with a special token or an image id, so it is tokenised by itself.
pub(super) struct Layout {
    /// Each run of image ids: the text before it, and its length.
    pub(super) runs: Vec<(String, u32)>,
    pub(super) closing: &'static str,
}

impl Layout {
    pub(super) fn of(spec: &VisionSpec, size: ImageSize) -> Self {
        let whole = |opening: &str| vec![(opening.to_owned(), spec.tokens(size))];
        let (rows, columns) = spec.grid(size);
        let (runs, closing) = match spec.family {
            VisionFamily::Qwen { .. } => (whole("<|vision_start|>"), "<|vision_end|>"),
            VisionFamily::Gemma4 { .. } => (whole("<|image>"), "<image|>"),
            VisionFamily::Gemma3 { .. } => (whole("<start_of_image>"), "<end_of_image>"),
            VisionFamily::Pixtral { .. } => {
                let breaks = (0..rows).map(|row| if row == 0 { "" } else { "[IMG_BREAK]" });
                (breaks.map(|text| (text.to_owned(), columns)).collect(), "[IMG_END]")
            }
            VisionFamily::SmolVlm { tile_tokens, .. } => {
                let tiles = tile_marks(rows, columns).into_iter();
                (tiles.map(|mark| (mark, tile_tokens)).collect(), SMOLVLM_SEPARATOR)
            }
        };
        Self { runs, closing }
    }
}

/// Text on both sides of an image, which is tokenised with its neighbours.
pub(super) fn padding(spec: &VisionSpec) -> &'static str {
    match spec.family {
        VisionFamily::Gemma3 { .. } => "\n\n",
        VisionFamily::Qwen { .. }
        | VisionFamily::Gemma4 { .. }
        | VisionFamily::Pixtral { .. }
        | VisionFamily::SmolVlm { .. } => "",
    }
}

/// The text before each of SmolVLM's tiles, and before its global one.
fn tile_marks(rows: u32, columns: u32) -> Vec<String> {
    let mut marks = Vec::new();
    for row in 1..=rows {
        for column in 1..=columns {
            let line_break = if row > 1 && column == 1 { "\n" } else { "" };
            marks.push(format!("{line_break}{SMOLVLM_SEPARATOR}<row_{row}_col_{column}>"));
        }
    }
    let empty_line = if marks.is_empty() { "" } else { "\n\n" };
    marks.push(format!("{empty_line}{SMOLVLM_SEPARATOR}<global-img>"));
    marks
}
