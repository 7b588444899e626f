//! The pixels that a tower takes: upright, resized, and for SmolVLM cut into tiles.

use fast_image_resize::images::{TypedImage, TypedImageRef};
use fast_image_resize::pixels::U8x3;
use fast_image_resize::{FilterType, ResizeAlg, ResizeOptions, Resizer};
use image::metadata::Orientation;
use image::{DynamicImage, RgbImage};
use pomona_common::vision::{ImageSize, VisionFamily, VisionSpec};

use crate::colour::into_rgb;
use crate::decode::{Decoded, decode, turned};
use crate::error::ImageError;

const CHANNELS: usize = 3;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pixels {
    pub size: ImageSize,
    /// Red, green and blue of each pixel, row by row from the top.
    pub rgb: Vec<u8>,
}

/// Decodes a file to one image of the size `resized`; for SmolVLM to its tiles row by row, and then the global tile.
///
/// # Errors
/// As [`validate`](crate::validate), or the spec does not accept the size.
pub fn prepare(file: &[u8], spec: &VisionSpec, resized: ImageSize) -> Result<Vec<Pixels>, ImageError> {
    let wrong_size = ImageError::WrongSize { width: resized.width, height: resized.height };
    if !spec.accepts(resized) {
        return Err(wrong_size);
    }
    for_tower(decode(file)?, spec.family, resized).ok_or(wrong_size)
}

fn for_tower(decoded: Decoded, family: VisionFamily, resized: ImageSize) -> Option<Vec<Pixels>> {
    let filter = match family {
        VisionFamily::Qwen { .. } | VisionFamily::Gemma4 { .. } | VisionFamily::Pixtral { .. } => {
            FilterType::CatmullRom
        }
        VisionFamily::Gemma3 { .. } => FilterType::Bilinear,
        VisionFamily::SmolVlm { .. } => FilterType::Lanczos3,
    };
    let stored = Pixels { size: decoded.size, rgb: into_rgb(decoded.samples, decoded.colour) };
    // Rotating after the resize moves far fewer pixels of a photo.
    let whole = stored.resize(turned(resized, decoded.orientation), filter)?.rotate(decoded.orientation)?;
    let VisionFamily::SmolVlm { tile_side, .. } = family else {
        return Some(vec![whole]);
    };
    let tile = ImageSize { width: tile_side, height: tile_side };
    let mut tiles = if whole.size == tile { Vec::new() } else { whole.tiles(tile_side.max(1)) };
    tiles.push(whole.resize(tile, filter)?);
    Some(tiles)
}

impl Pixels {
    /// Resizes the rows first, as Pillow and torchvision do. The library's own order clips other values at sharp edges.
    fn resize(self, size: ImageSize, filter: FilterType) -> Option<Self> {
        let between = ImageSize { height: self.size.height, ..size };
        self.convolve(between, filter)?.convolve(size, filter)
    }

    fn convolve(self, size: ImageSize, filter: FilterType) -> Option<Self> {
        if size == self.size {
            return Some(self);
        }
        let source = TypedImageRef::<U8x3>::from_buffer(self.size.width, self.size.height, &self.rgb).ok()?;
        let mut rgb = vec![0; size.pixels() as usize * CHANNELS];
        let mut target = TypedImage::<U8x3>::from_buffer(size.width, size.height, &mut rgb).ok()?;
        let options = ResizeOptions::new().resize_alg(ResizeAlg::Convolution(filter));
        Resizer::new().resize_typed(&source, &mut target, &options).ok()?;
        Some(Self { size, rgb })
    }

    fn rotate(self, orientation: Orientation) -> Option<Self> {
        let mut image =
            DynamicImage::ImageRgb8(RgbImage::from_raw(self.size.width, self.size.height, self.rgb)?);
        image.apply_orientation(orientation);
        Some(Self { size: turned(self.size, orientation), rgb: image.into_bytes() })
    }

    /// Cuts an image whose sides are multiples of `side`.
    fn tiles(&self, side: u32) -> Vec<Self> {
        let size = ImageSize { width: side, height: side };
        let line_bytes = self.size.width as usize * CHANNELS;
        let tile_line_bytes = side as usize * CHANNELS;
        let mut tiles = Vec::new();
        for band in self.rgb.chunks_exact(line_bytes * side as usize) {
            for left in (0..line_bytes).step_by(tile_line_bytes) {
                let lines = band.chunks_exact(line_bytes);
                let parts: Vec<&[u8]> = lines.map(|line| &line[left..left + tile_line_bytes]).collect();
                tiles.push(Self { size, rgb: parts.concat() });
            }
        }
        tiles
    }
}
