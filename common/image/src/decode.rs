//! Reads a file's header, holds it against the limits, and only then decodes.

use std::io::Cursor;
use std::panic::{AssertUnwindSafe, catch_unwind};

use image::codecs::gif::GifDecoder;
use image::codecs::jpeg::JpegDecoder;
use image::codecs::png::PngDecoder;
use image::codecs::webp::WebPDecoder;
use image::metadata::Orientation;
use image::{ColorType, ImageDecoder, ImageResult, Limits};
use pomona_common::limits::{IMAGE_ASPECT_RATIO, IMAGE_PIXELS};
use pomona_common::vision::ImageSize;

use crate::error::ImageError;
use crate::format::Format;
use crate::framing;

/// A PNG's profile and texts after decompression. Real ones have a few KiB.
const PNG_METADATA_BYTES: u64 = 32 * 1024 * 1024;

/// The size of an image after EXIF rotation, from its header alone.
///
/// # Errors
/// The format is not supported, the header is damaged, or the size exceeds the limits.
pub fn inspect(file: &[u8]) -> Result<ImageSize, ImageError> {
    let header = Header::read(file)?;
    Ok(turned(header.size, header.orientation))
}

/// The same size as [`inspect`], after decoding the image. Of an animation it decodes the first frame.
///
/// # Errors
/// As [`inspect`], or the pixels are damaged or incomplete.
pub fn validate(file: &[u8]) -> Result<ImageSize, ImageError> {
    let decoded = decode(file)?;
    Ok(turned(decoded.size, decoded.orientation))
}

/// An image as it is stored, before EXIF rotation.
pub(crate) struct Decoded {
    pub(crate) size: ImageSize,
    pub(crate) orientation: Orientation,
    pub(crate) colour: ColorType,
    pub(crate) samples: Vec<u8>,
}

pub(crate) fn decode(file: &[u8]) -> Result<Decoded, ImageError> {
    let Header { format, size, orientation, decoder } = Header::read(file)?;
    let is_whole = match format {
        Format::Jpeg => framing::jpeg_is_whole(file),
        Format::WebP => framing::webp_is_whole(file, size),
        Format::Png | Format::Gif => true,
    };
    if !is_whole {
        return Err(format.damaged());
    }
    let colour = decoder.color_type();
    let mut samples = vec![0; decoder.total_bytes() as usize];
    guarded(format, || decoder.read_image_boxed(&mut samples))?;
    Ok(Decoded { size, orientation, colour, samples })
}

/// Swaps the sides for a quarter turn, so it is its own inverse.
pub(crate) fn turned(size: ImageSize, orientation: Orientation) -> ImageSize {
    match orientation {
        Orientation::Rotate90
        | Orientation::Rotate270
        | Orientation::Rotate90FlipH
        | Orientation::Rotate270FlipH => ImageSize { width: size.height, height: size.width },
        Orientation::NoTransforms
        | Orientation::Rotate180
        | Orientation::FlipHorizontal
        | Orientation::FlipVertical => size,
    }
}

/// A header within the limits, and the decoder for the rest.
struct Header<'a> {
    format: Format,
    size: ImageSize,
    orientation: Orientation,
    decoder: Box<dyn ImageDecoder + 'a>,
}

impl<'a> Header<'a> {
    fn read(file: &'a [u8]) -> Result<Self, ImageError> {
        let format = Format::of(file)?;
        let mut decoder = guarded(format, || open(format, file))?;
        let (width, height) = decoder.dimensions();
        let size = ImageSize { width, height };
        if size.pixels() == 0 {
            return Err(format.damaged());
        }
        if size.pixels() > IMAGE_PIXELS {
            return Err(ImageError::TooLarge { width, height });
        }
        if width.max(height) > width.min(height) * IMAGE_ASPECT_RATIO {
            return Err(ImageError::TooThin { width, height });
        }
        let exif = guarded(format, || decoder.exif_metadata())?.unwrap_or_default();
        // Some writers of WebP and PNG keep the prefix that EXIF has in a JPEG.
        let exif = exif.strip_prefix(b"Exif\0\0").unwrap_or(&exif);
        let orientation = Orientation::from_exif_chunk(exif).unwrap_or(Orientation::NoTransforms);
        Ok(Self { format, size, orientation, decoder })
    }
}

fn open(format: Format, file: &[u8]) -> ImageResult<Box<dyn ImageDecoder + '_>> {
    let reader = Cursor::new(file);
    let mut decoder: Box<dyn ImageDecoder + '_> = match format {
        Format::Png => Box::new(PngDecoder::with_limits(reader, allocating(PNG_METADATA_BYTES))?),
        Format::Jpeg => Box::new(JpegDecoder::new(reader)?),
        Format::WebP => Box::new(WebPDecoder::new(reader)?),
        Format::Gif => Box::new(GifDecoder::new(reader)?),
    };
    // A GIF's frame may be larger than its header says.
    decoder.set_limits(allocating(4 * IMAGE_PIXELS))?;
    Ok(decoder)
}

fn allocating(bytes: u64) -> Limits {
    let mut limits = Limits::no_limits();
    limits.max_alloc = Some(bytes);
    limits
}

/// Runs a step of a decoder. A panic in one must cost only that image, not the engine that serves others.
fn guarded<T>(format: Format, step: impl FnOnce() -> ImageResult<T>) -> Result<T, ImageError> {
    match catch_unwind(AssertUnwindSafe(step)) {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(_)) | Err(_) => Err(format.damaged()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_of_a_decoder_is_a_damaged_file() {
        let result: Result<(), ImageError> = guarded(Format::Gif, || panic!("planted"));
        assert_eq!(result, Err(ImageError::Damaged { format: "GIF" }));
    }
}
