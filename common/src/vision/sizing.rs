//! Each family's rule for the rows and columns of an image. The arithmetic is that of transformers' processors, in `f64` as
//! there, so that the same sides round the same way.

use super::{Detail, ImageSize, MIN_IMAGE_TOKENS};

/// Qwen's published minimum of 256 × 256 pixels.
const QWEN_MIN_TOKENS: u32 = 64;
/// 512 × 512 pixels, which is OpenAI's low detail.
const QWEN_LOW_TOKENS: u32 = 256;
/// Keeps 1920 × 1080 unscaled. The tower's attention grows with the square of the tokens.
const QWEN_AUTO_TOKENS: u32 = 2048;
/// Keeps 2560 × 1600 unscaled.
pub(super) const QWEN_HIGH_TOKENS: u32 = 4096;
/// The larger budgets that Gemma 4 was trained with. Screenshots are unreadable at its default of 280.
const GEMMA4_BUDGETS: [u32; 2] = [560, 1120];
/// OpenAI's low detail.
const PIXTRAL_LOW_SIDE: u32 = 512;
/// Most tiles along a side, as published.
pub(super) const SMOLVLM_TILES: u32 = 4;

/// Rounds to whole cells, and scales only if their number is out of range.
pub(super) fn qwen(original: ImageSize, cell: u32, detail: Detail) -> (u32, u32) {
    let budget = match detail {
        Detail::Low => QWEN_LOW_TOKENS,
        Detail::Auto => QWEN_AUTO_TOKENS,
        Detail::High => QWEN_HIGH_TOKENS,
    };
    let (height, width) = sides(original);
    let cell = f64::from(cell);
    let area = |tokens: u32| f64::from(tokens) * cell * cell;
    let nearest = [height, width].map(|side| (side / cell).round_ties_even());
    let [rows, columns] = if nearest[0] * nearest[1] > f64::from(budget) {
        let shrink = (height * width / area(budget)).sqrt();
        [height, width].map(|side| (side / shrink / cell).floor())
    } else if nearest[0] * nearest[1] < f64::from(QWEN_MIN_TOKENS) {
        let grow = (area(QWEN_MIN_TOKENS) / (height * width)).sqrt();
        [height, width].map(|side| (side * grow / cell).ceil())
    } else {
        nearest
    };
    (count(rows, budget), count(columns, budget))
}

/// Fills a budget: by default the smallest one that does not shrink the image.
pub(super) fn gemma4(
    original: ImageSize,
    cell: u32,
    tokens: u32,
    max_tokens: u32,
    detail: Detail,
) -> (u32, u32) {
    let (height, width) = sides(original);
    let cell = f64::from(cell);
    let area = |budget: u32| f64::from(budget) * cell * cell;
    let budget = match detail {
        Detail::Low => tokens,
        Detail::Auto => {
            let mut budgets = [tokens].into_iter().chain(GEMMA4_BUDGETS);
            let sufficient = budgets.find(|&budget| area(budget) >= height * width);
            sufficient.map_or(max_tokens, |budget| budget.min(max_tokens))
        }
        Detail::High => max_tokens,
    };
    let factor = (area(budget) / (height * width)).sqrt();
    let cells = |side: f64| count((factor * side / cell).floor(), budget);
    (cells(height), cells(width))
}

/// Shrinks to the longest side and rounds up to whole cells. Icons grow until they have enough tokens.
pub(super) fn pixtral(original: ImageSize, cell: u32, longest_side: u32, detail: Detail) -> (u32, u32) {
    let longest_side = match detail {
        Detail::Low => longest_side.min(PIXTRAL_LOW_SIDE),
        Detail::Auto | Detail::High => longest_side,
    };
    let (height, width) = sides(original);
    let longer = height.max(width);
    let grid = |shrink: f64| {
        let cells = |side: f64| count((side / shrink).floor(), u32::MAX).div_ceil(cell);
        (cells(height), cells(width))
    };
    let is_enough = |(rows, columns): &(u32, u32)| rows.saturating_mul(*columns) >= MIN_IMAGE_TOKENS;
    let published = grid((longer / f64::from(longest_side)).max(1.0));
    let grown = (1..=MIN_IMAGE_TOKENS).map(|cells| grid(longer / (f64::from(cells) * f64::from(cell))));
    let mut grids = [published].into_iter().chain(grown);
    grids.find(is_enough).unwrap_or(published)
}

/// Scales the longer side to whole tiles, and stretches the other. The published processor scales every image up to the most
/// tiles, which costs 17 times the tokens for a small one; here only high detail does.
pub(super) fn smolvlm(original: ImageSize, tile_side: u32, detail: Detail) -> (u32, u32) {
    let (height, width) = sides(original);
    let (longer, shorter) = (height.max(width), height.min(width));
    let tile_side = f64::from(tile_side);
    let along = match detail {
        Detail::Low => 1,
        Detail::Auto => count((longer / tile_side).ceil(), SMOLVLM_TILES),
        Detail::High => SMOLVLM_TILES,
    };
    let scaled = (f64::from(along) * tile_side * shorter / longer).floor();
    let across = count((scaled / tile_side).ceil(), along);
    if width >= height { (across, along) } else { (along, across) }
}

/// Height and width, at least 1.
fn sides(size: ImageSize) -> (f64, f64) {
    (f64::from(size.height.max(1)), f64::from(size.width.max(1)))
}

/// A whole number between 1 and `most`.
fn count(value: f64, most: u32) -> u32 {
    (value as u32).min(most).max(1)
}
