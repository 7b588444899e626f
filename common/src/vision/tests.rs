use proptest::prelude::*;

use super::{Detail, ImageSize, VisionFamily, VisionSpec};

const QWEN: VisionFamily = VisionFamily::Qwen { cell: 32 };
const GEMMA4: VisionFamily = gemma4(280, 1120);
const GEMMA3: VisionFamily = VisionFamily::Gemma3 { side: 896, tokens: 256 };
const PIXTRAL: VisionFamily = pixtral(1540);
const SMOLVLM: VisionFamily = VisionFamily::SmolVlm { tile_side: 512, tile_tokens: 64 };
const PUBLISHED: [VisionFamily; 5] = [QWEN, GEMMA4, GEMMA3, PIXTRAL, SMOLVLM];
const DETAILS: [Detail; 3] = [Detail::Low, Detail::Auto, Detail::High];

const fn gemma4(tokens: u32, max_tokens: u32) -> VisionFamily {
    VisionFamily::Gemma4 { cell: 48, tokens, max_tokens }
}

const fn pixtral(longest_side: u32) -> VisionFamily {
    VisionFamily::Pixtral { cell: 28, longest_side }
}

fn spec(family: VisionFamily) -> VisionSpec {
    VisionSpec { family, image_token: 7 }
}

fn size((width, height): (u32, u32)) -> ImageSize {
    ImageSize { width, height }
}

/// Tokens at low, automatic and high detail.
fn tokens(family: VisionFamily, original: (u32, u32)) -> [u32; 3] {
    let spec = spec(family);
    DETAILS.map(|detail| spec.tokens(spec.resized(size(original), detail)))
}

#[test]
fn sizes_are_those_of_transformers_and_stay_when_sent_again() {
    let cases = [
        (QWEN, (330, 210), (320, 224)),
        (QWEN, (150, 290), (192, 384)),
        // 22.5 cells round to the even 22.
        (QWEN, (1280, 720), (1280, 704)),
        (QWEN, (3456, 2234), (1792, 1152)),
        (gemma4(70, 85), (330, 210), (480, 288)),
        (gemma4(70, 1120), (150, 290), (288, 528)),
        (GEMMA3, (330, 210), (896, 896)),
        (pixtral(280), (330, 210), (280, 196)),
        (pixtral(280), (150, 290), (168, 280)),
        (PIXTRAL, (3456, 2234), (1540, 1008)),
        (SMOLVLM, (512, 512), (512, 512)),
        (SMOLVLM, (3456, 2234), (2048, 1536)),
    ];
    for (family, original, expected) in cases {
        for sent in [original, expected] {
            let resized = spec(family).resized(size(sent), Detail::Auto);
            assert_eq!(resized, size(expected), "{family:?} {sent:?}");
        }
    }
}

#[test]
fn detail_selects_the_budget_of_a_retina_screenshot() {
    let expected = [[228, 2016, 4029], [260, 1066, 1066], [256, 256, 256], [228, 1980, 1980], [64, 832, 832]];
    assert_eq!(PUBLISHED.map(|family| tokens(family, (3456, 2234))), expected);
}

#[test]
fn gemma4_raises_its_budget_only_for_images_that_would_shrink() {
    assert_eq!(tokens(GEMMA4, (800, 800)), [256, 256, 1089]);
    assert_eq!(tokens(GEMMA4, (810, 810)), [256, 529, 1089]);
    assert_eq!(tokens(GEMMA4, (1140, 1140)), [256, 1089, 1089]);
    assert_eq!(tokens(gemma4(280, 400), (810, 810)), [256, 400, 400]);
}

#[test]
fn icons_grow_to_the_fewest_tokens() {
    assert_eq!(tokens(PIXTRAL, (16, 16)), [9; 3]);
    assert_eq!(tokens(PIXTRAL, (100, 1)), [8; 3]);
    assert_eq!(tokens(QWEN, (16, 16)), [64; 3]);
}

#[test]
fn grids_are_rows_then_columns() {
    assert_eq!(spec(QWEN).grid(size((320, 224))), (7, 10));
    assert_eq!(spec(GEMMA3).grid(size((896, 896))), (16, 16));
    assert_eq!(spec(SMOLVLM).grid(size((1024, 512))), (1, 2));
    assert_eq!(spec(SMOLVLM).grid(size((512, 512))), (0, 0));
    assert_eq!(tokens(SMOLVLM, (300, 300)), [64, 64, 17 * 64]);
}

#[test]
fn sizes_that_no_image_gets_are_refused() {
    let cases = [
        (QWEN, (321, 224)),
        (QWEN, (64, 64)),
        (QWEN, (2048, 2080)),
        (QWEN, (u32::MAX - 31, u32::MAX - 31)),
        (GEMMA4, (48 * 34, 48 * 33)),
        (GEMMA3, (1792, 896)),
        (PIXTRAL, (1568, 28)),
        (SMOLVLM, (2560, 512)),
        (SMOLVLM, (0, 512)),
    ];
    for (family, resized) in cases {
        assert!(!spec(family).accepts(size(resized)), "{family:?} {resized:?}");
    }
}

#[test]
fn published_specs_are_valid_and_absurd_ones_are_not() {
    assert!(PUBLISHED.into_iter().all(|family| spec(family).is_valid()));
    let absurd = [
        VisionFamily::Qwen { cell: 0 },
        VisionFamily::Qwen { cell: 1000 },
        gemma4(4, 1120),
        gemma4(280, 20_000),
        pixtral(100),
    ];
    for family in absurd {
        assert!(!spec(family).is_valid(), "{family:?}");
    }
    assert!(!VisionSpec { image_token: 1 << 31, ..spec(QWEN) }.is_valid());
}

/// Small numbers are as likely as large ones.
fn number() -> impl Strategy<Value = u32> {
    (any::<u32>(), 0..32u32).prop_map(|(bits, shift)| bits >> shift)
}

fn any_family() -> impl Strategy<Value = VisionFamily> {
    (0..5usize, number(), number(), number()).prop_map(|(index, cell, tokens, max_tokens)| {
        [
            VisionFamily::Qwen { cell },
            VisionFamily::Gemma4 { cell, tokens, max_tokens },
            VisionFamily::Gemma3 { side: cell, tokens },
            VisionFamily::Pixtral { cell, longest_side: tokens },
            VisionFamily::SmolVlm { tile_side: cell, tile_tokens: tokens },
        ][index]
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 4000, ..ProptestConfig::default() })]

    #[test]
    fn valid_specs_accept_their_own_sizes_and_others_do_not_panic(
        other in any_family(),
        original in (number(), number()),
    ) {
        for family in PUBLISHED.into_iter().chain([other]) {
            let spec = spec(family);
            for detail in DETAILS {
                let resized = spec.resized(size(original), detail);
                prop_assert!(spec.accepts(resized) || !spec.is_valid(), "{:?} {:?}", family, resized);
            }
        }
    }

    #[test]
    fn qwen_keeps_the_budget_of_each_detail(original in (number(), number())) {
        let [low, auto, high] = tokens(QWEN, original);
        prop_assert!(low <= 256 && auto <= 2048 && high <= 4096);
    }

    #[test]
    fn cells_keep_the_aspect_ratio_within_one_cell(width in 16..8000u32, height in 16..8000u32) {
        prop_assume!(width.max(height) <= 200 * width.min(height));
        for family in [QWEN, GEMMA4, PIXTRAL] {
            let spec = spec(family);
            let (rows, columns) = spec.grid(spec.resized(size((width, height)), Detail::Auto));
            prop_assert!((rows - 1) * width <= (columns + 1) * height, "{:?}", family);
            prop_assert!((columns - 1) * height <= (rows + 1) * width, "{:?}", family);
        }
    }
}
