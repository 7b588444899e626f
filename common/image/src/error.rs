//! Reasons to refuse an image, each with its remedy.

use pomona_common::limits::{IMAGE_ASPECT_RATIO, IMAGE_PIXELS};

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ImageError {
    #[error("the image is empty; send the bytes of a PNG, JPEG, WebP or GIF file")]
    Empty,
    #[error("the file is not a PNG, JPEG, WebP or GIF image; convert it to one of these")]
    UnknownFormat,
    #[error("{format} files are not supported as images; {remedy}")]
    Unsupported { format: &'static str, remedy: &'static str },
    #[error("the {format} file is damaged or incomplete; save it again and send all of it")]
    Damaged { format: &'static str },
    #[error(
        "the image has {width} × {height} pixels, more than {} megapixels; scale it down",
        IMAGE_PIXELS / 1_000_000
    )]
    TooLarge { width: u32, height: u32 },
    #[error(
        "the image has {width} × {height} pixels, so one side is more than {} times the other; cut it into parts",
        IMAGE_ASPECT_RATIO
    )]
    TooThin { width: u32, height: u32 },
    /// The endpoint chose a size for other settings than the engine's.
    #[error(
        "the model cannot take an image resized to {width} × {height} pixels; update all machines to one version"
    )]
    WrongSize { width: u32, height: u32 },
}
