//! Files that Pillow wrote (`make_files.py`), and the resized images of transformers' processors.
#![allow(clippy::unwrap_used, reason = "a test")]

use std::path::Path;

use pomona_common::vision::{Detail, ImageSize, VisionFamily, VisionSpec};
use pomona_image::{ImageError, Pixels, inspect, prepare, validate};

/// Size of the images with a colour in each quarter.
const SIZE: ImageSize = ImageSize { width: 48, height: 32 };
const COLOURS: [[u8; 3]; 4] = [[255, 0, 0], [0, 255, 0], [0, 0, 255], [0, 0, 0]];
/// Keeps small images at their size.
const UNSCALED: VisionFamily = VisionFamily::Pixtral { cell: 1, longest_side: 1000 };
/// Largest error of a lossy file's sample.
const LOSS: u8 = 8;

fn read(path: &str) -> Vec<u8> {
    std::fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).unwrap()
}

fn file(name: &str) -> Vec<u8> {
    read(&format!("tests/files/{name}"))
}

fn oracle(name: &str) -> Vec<u8> {
    read(&format!("../../node/engine/tests/vision/{name}.png"))
}

fn spec(family: VisionFamily) -> VisionSpec {
    VisionSpec { family, image_token: 7 }
}

fn prepared(file: &[u8], family: VisionFamily) -> Vec<Pixels> {
    let spec = spec(family);
    prepare(file, &spec, spec.resized(validate(file).unwrap(), Detail::Auto)).unwrap()
}

fn pixel(image: &Pixels, x: u32, y: u32) -> &[u8] {
    &image.rgb[(y * image.size.width + x) as usize * 3..][..3]
}

fn distances<'a>(own: &'a [u8], other: &'a [u8]) -> impl Iterator<Item = u8> + 'a {
    assert_eq!(own.len(), other.len());
    own.iter().zip(other).map(|(own, other)| own.abs_diff(*other))
}

fn assert_quarters(name: &str, expected: [[u8; 3]; 4]) {
    let file = file(name);
    assert_eq!((inspect(&file), validate(&file)), (Ok(SIZE), Ok(SIZE)), "{name}");
    let image = prepared(&file, UNSCALED).remove(0);
    assert_eq!(image.size, SIZE, "{name}");
    let found = [(8, 8), (40, 8), (8, 24), (40, 24)].map(|(x, y)| pixel(&image, x, y)).concat();
    let is_exact = name.ends_with(".png") || name.ends_with(".gif");
    let worst = distances(&found, expected.as_flattened()).max().unwrap();
    assert!(worst <= if is_exact { 0 } else { LOSS }, "{name}: {found:?}");
}

/// Another filter differs by more than 0.4 on average.
fn assert_resized_alike(own: &Pixels, name: &str) {
    let expected = prepared(&oracle(name), UNSCALED).remove(0);
    assert_eq!(own.size, expected.size, "{name}");
    let worst = distances(&own.rgb, &expected.rgb).max().unwrap();
    let sum: f64 = distances(&own.rgb, &expected.rgb).map(f64::from).sum();
    let mean = sum / own.rgb.len() as f64;
    assert!(worst <= 3 && mean < 0.05, "{name}: at most {worst}, {mean} on average");
}

#[test]
fn every_format_gives_the_same_colours() {
    let names = [
        "rgb.png",
        "palette.png",
        "rgb.jpg",
        "progressive.jpg",
        "restarts.jpg",
        "thumbnail.jpg",
        "cmyk.jpg",
        "lossy.webp",
        "lossless.webp",
    ];
    for name in names {
        assert_quarters(name, COLOURS);
    }
}

#[test]
fn animations_give_their_first_frame() {
    for name in ["animated.gif", "animated.png", "animated.webp"] {
        assert_quarters(name, COLOURS);
    }
}

#[test]
fn greys_keep_their_level_at_any_depth() {
    for name in ["grey.png", "grey.jpg", "grey16.png"] {
        assert_quarters(name, [[0; 3], [64; 3], [128; 3], [255; 3]]);
    }
}

#[test]
fn transparency_is_put_on_white() {
    for name in ["alpha.png", "alpha.webp", "transparent.png", "transparent.gif"] {
        assert_quarters(name, [[255, 0, 0], [127, 255, 127], [0, 0, 255], [255; 3]]);
    }
    assert_quarters("grey_alpha.png", [[0; 3], [64; 3], [128; 3], [255; 3]]);
}

#[test]
fn every_exif_orientation_is_turned_upright() {
    for orientation in 2..=8 {
        assert_quarters(&format!("exif{orientation}.png"), COLOURS);
    }
    assert_quarters("exif6.jpg", COLOURS);
    assert_quarters("exif6.webp", COLOURS);
}

#[test]
fn a_turned_photo_is_resized_to_its_upright_size() {
    let [turned, upright] =
        ["exif6.png", "rgb.png"].map(|name| prepared(&file(name), VisionFamily::Qwen { cell: 32 }).remove(0));
    assert_eq!(turned.size, upright.size);
    assert!(distances(&turned.rgb, &upright.rgb).map(usize::from).sum::<usize>() < upright.rgb.len());
}

#[test]
fn resizing_matches_transformers() {
    let families = [
        ("qwen3_5", VisionFamily::Qwen { cell: 32 }),
        ("gemma4", VisionFamily::Gemma4 { cell: 48, tokens: 70, max_tokens: 85 }),
        ("gemma3", VisionFamily::Gemma3 { side: 168, tokens: 16 }),
        ("mistral3", VisionFamily::Pixtral { cell: 28, longest_side: 280 }),
    ];
    for (model, family) in families {
        for name in ["a", "b"] {
            let own = prepared(&oracle(&format!("{model}/{name}")), family);
            assert_eq!(own.len(), 1);
            assert_resized_alike(&own[0], &format!("{model}/{name}.resized"));
        }
    }
}

#[test]
fn tiles_come_row_by_row_before_the_global_one() {
    let family = VisionFamily::SmolVlm { tile_side: 96, tile_tokens: 9 };
    let file = oracle("smolvlm/a.resized");
    let whole = prepared(&file, UNSCALED).remove(0);
    let tiles = prepared(&file, family);
    assert_eq!(tiles.len(), 3 * 4 + 1);
    for (x, y) in (0..384u32).flat_map(|x| (0..288u32).map(move |y| (x, y))) {
        let tile = &tiles[(y / 96 * 4 + x / 96) as usize];
        assert_eq!(pixel(tile, x % 96, y % 96), pixel(&whole, x, y));
    }
    assert_resized_alike(&tiles[12], "smolvlm/a.global");
}

#[test]
fn an_image_of_one_tile_is_only_the_global_one() {
    let file = oracle("circle");
    let family = VisionFamily::SmolVlm { tile_side: 512, tile_tokens: 64 };
    assert!(prepared(&file, family) == prepared(&file, UNSCALED));
}

#[test]
fn a_size_that_the_model_cannot_take_is_refused() {
    let result = prepare(&file("rgb.png"), &spec(VisionFamily::Qwen { cell: 32 }), SIZE);
    assert_eq!(result, Err(ImageError::WrongSize { width: 48, height: 32 }));
}

#[test]
fn a_file_that_is_cut_in_its_pixels_is_damaged() {
    // Name, format, and the bytes after the last pixel that may be missing.
    let cases = [
        ("rgb.png", "PNG", 24),
        ("rgb.jpg", "JPEG", 0),
        ("progressive.jpg", "JPEG", 0),
        ("thumbnail.jpg", "JPEG", 0),
        ("lossy.webp", "WebP", 0),
        ("lossless.webp", "WebP", 0),
        ("transparent.gif", "GIF", 8),
    ];
    for (name, format, trailer) in cases {
        let file = file(name);
        for length in 12..file.len() - trailer {
            assert_eq!(validate(&file[..length]), Err(ImageError::Damaged { format }), "{name}: {length}");
        }
    }
}

/// Phones append a video or a depth map to a photo.
#[test]
fn bytes_after_an_image_are_ignored() {
    for name in ["rgb.png", "rgb.jpg", "lossy.webp", "transparent.gif"] {
        let longer = [file(name), b"\0\0\0\x18ftypmp42".to_vec()].concat();
        assert_eq!(validate(&longer), Ok(SIZE), "{name}");
    }
}

#[test]
fn other_formats_are_named_with_a_remedy() {
    let cases = [
        ("HEIC", b"\0\0\0\x18ftypheic\0\0\0\0mif1heic".to_vec()),
        ("AVIF", file("other.avif")),
        ("TIFF", file("other.tiff")),
        ("BMP", file("other.bmp")),
        ("PDF", b"%PDF-1.7\n".to_vec()),
        ("SVG", b"<?xml version=\"1.0\"?>\n<svg width=\"1\"/>".to_vec()),
    ];
    for (format, file) in cases {
        let message = inspect(&file).unwrap_err().to_string();
        assert!(message.starts_with(format) && message.contains("PNG"), "{message}");
    }
    assert_eq!(inspect(b"BMW is a car maker"), Err(ImageError::UnknownFormat));
    assert_eq!(inspect(b"\0\0\0\x10ftypmp42\0\0\0\0heic"), Err(ImageError::UnknownFormat));
    assert_eq!(inspect(b""), Err(ImageError::Empty));
}

/// Replaces bytes at a distance from the first occurrence of a mark.
fn patched(name: &str, mark: &[u8], distance: usize, bytes: &[u8]) -> Vec<u8> {
    let mut file = file(name);
    let at = file.windows(mark.len()).position(|window| window == mark).unwrap() + distance;
    file[at..at + bytes.len()].copy_from_slice(bytes);
    file
}

/// None of these files has the pixels that it announces, so decoding would call them damaged.
#[test]
fn too_many_pixels_are_refused_by_the_header() {
    let files = [
        file("huge_header.png"),
        patched("rgb.jpg", b"\xff\xc0", 5, &[0x1f, 0x40, 0x1f, 0x41]),
        patched("animated.gif", b"GIF", 6, &[0x41, 0x1f, 0x40, 0x1f]),
        patched("exif6.webp", b"VP8X", 12, &[0x40, 0x1f, 0, 0x3f, 0x1f, 0]),
    ];
    let error = ImageError::TooLarge { width: 8001, height: 8000 };
    for file in files {
        assert_eq!(validate(&file), Err(error.clone()));
    }
    assert_eq!(error.to_string(), "the image has 8001 × 8000 pixels, more than 64 megapixels; scale it down");
    assert_eq!(inspect(&file("largest_header.png")).unwrap().pixels(), 64_000_000);
}

#[test]
fn a_frame_larger_than_its_header_says_is_damaged() {
    let cases = [
        ("WebP", patched("exif6.webp", b"VP8 ", 14, &[0xff, 0x3f, 0xff, 0x3f])),
        ("WebP", patched("animated.webp", b"VP8 ", 14, &[0xff, 0x3f, 0xff, 0x3f])),
        ("GIF", patched("animated.gif", b",\0\0\0\0", 5, &[0xff; 4])),
    ];
    for (format, file) in cases {
        assert_eq!(inspect(&file), Ok(SIZE));
        assert_eq!(validate(&file), Err(ImageError::Damaged { format }));
    }
}

#[test]
fn sides_may_differ_by_a_factor_of_200() {
    assert_eq!(inspect(&file("thin.png")), Err(ImageError::TooThin { width: 201, height: 1 }));
    let thinnest = prepared(&file("thinnest.png"), VisionFamily::Qwen { cell: 32 });
    assert_eq!(thinnest[0].size, ImageSize { width: 32, height: 114 * 32 });
}
