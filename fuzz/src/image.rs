//! Image files, from their first bytes to a tower's pixels.

use pomona_common::limits::IMAGE_PIXELS;
use pomona_common::vision::{Detail, VisionFamily, VisionSpec};
use pomona_image::{inspect, prepare, validate};

/// Larger images reach no other code, and would take the fuzzer's time.
const DECODED_PIXELS: u64 = 1 << 20;
/// Each filter and the tiles, at sizes that are quick.
const FAMILIES: [VisionFamily; 3] = [
    VisionFamily::Qwen { cell: 2 },
    VisionFamily::Gemma3 { side: 12, tokens: 9 },
    VisionFamily::SmolVlm { tile_side: 12, tile_tokens: 9 },
];

/// A file that an endpoint has validated is one that an engine can prepare.
pub(crate) fn read(data: &[u8]) {
    let Ok(size) = inspect(data) else {
        return;
    };
    assert!((1..=IMAGE_PIXELS).contains(&size.pixels()));
    if size.pixels() > DECODED_PIXELS {
        return;
    }
    let Ok(validated) = validate(data) else {
        return;
    };
    assert_eq!(validated, size);
    for family in FAMILIES {
        let spec = VisionSpec { family, image_token: 0 };
        let images = prepare(data, &spec, spec.resized(size, Detail::Auto)).expect("a valid file");
        assert!(!images.is_empty());
        for image in images {
            assert_eq!(image.rgb.len() as u64, 3 * image.size.pixels());
        }
    }
}

/// A file for each path through the decoders.
pub(crate) fn seeds() -> Vec<Vec<u8>> {
    macro_rules! files {
        ($($name:literal),*) => {
            vec![$(include_bytes!(concat!("../../common/image/tests/files/", $name)).to_vec()),*]
        };
    }
    files![
        "alpha.png",
        "grey16.png",
        "transparent.png",
        "exif6.jpg",
        "progressive.jpg",
        "cmyk.jpg",
        "alpha.webp",
        "lossless.webp",
        "animated.webp",
        "animated.gif",
        "other.avif"
    ]
}
