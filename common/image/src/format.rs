//! Recognises a file by its first bytes. Clients' media types are often wrong.

use crate::error::ImageError;

/// Bytes in which an SVG's root element is looked for, after its declarations and comments.
const SVG_SEARCH_BYTES: usize = 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    Png,
    Jpeg,
    WebP,
    Gif,
}

impl Format {
    pub(crate) fn of(file: &[u8]) -> Result<Self, ImageError> {
        match file {
            [] => Err(ImageError::Empty),
            [0x89, b'P', b'N', b'G', ..] => Ok(Self::Png),
            [0xff, 0xd8, 0xff, ..] => Ok(Self::Jpeg),
            _ if file.starts_with(b"RIFF") && has(file, 8, b"WEBP") => Ok(Self::WebP),
            _ if file.starts_with(b"GIF87a") || file.starts_with(b"GIF89a") => Ok(Self::Gif),
            _ => Err(unsupported(file).unwrap_or(ImageError::UnknownFormat)),
        }
    }

    /// The error for a file of this format that cannot be decoded.
    pub(crate) fn damaged(self) -> ImageError {
        let format = match self {
            Self::Png => "PNG",
            Self::Jpeg => "JPEG",
            Self::WebP => "WebP",
            Self::Gif => "GIF",
        };
        ImageError::Damaged { format }
    }
}

/// Names the other formats that people attach.
fn unsupported(file: &[u8]) -> Option<ImageError> {
    const CONVERT: &str = "convert it to PNG or JPEG, on a Mac with `sips -s format jpeg FILE --out new.jpg`";
    let (format, remedy) = if has_brand(file, &[b"avif", b"avis"]) {
        ("AVIF", CONVERT)
    } else if has_brand(file, &[b"heic", b"heix", b"hevc", b"mif1", b"msf1"]) {
        ("HEIC", CONVERT)
    } else if file.starts_with(b"II*\0") || file.starts_with(b"MM\0*") {
        ("TIFF", CONVERT)
    } else if file.starts_with(b"BM") && has(file, 6, &[0; 4]) {
        ("BMP", CONVERT)
    } else if file.starts_with(b"%PDF-") {
        ("PDF", "send its text, or its pages as PNG or JPEG")
    } else if is_svg(file) {
        ("SVG", "send its source as text, or render it to PNG")
    } else {
        return None;
    };
    Some(ImageError::Unsupported { format, remedy })
}

fn has(file: &[u8], at: usize, bytes: &[u8]) -> bool {
    file.get(at..at + bytes.len()) == Some(bytes)
}

/// Whether the `ftyp` box of an ISO media file lists one of the brands.
fn has_brand(file: &[u8], brands: &[&[u8; 4]]) -> bool {
    let [0, 0, 0, length, b'f', b't', b'y', b'p', rest @ ..] = file else {
        return false;
    };
    let (words, _) = rest.as_chunks::<4>();
    let mut listed = words.iter().take(usize::from(length.saturating_sub(8)) / 4);
    listed.any(|word| brands.contains(&word))
}

fn is_svg(file: &[u8]) -> bool {
    let mut words = file.windows(4).take(SVG_SEARCH_BYTES);
    words.any(|word| word == b"<svg")
}
