use std::path::{Path, PathBuf};
use std::sync::Arc;

use pomona_common::vision::IMAGE_ID_BIT;
use serde_json::Value;

use super::*;

const QWEN: VisionFamily = VisionFamily::Qwen { cell: 32 };
const ID: u32 = IMAGE_ID_BIT;

fn fixture(name: &str, file: &str) -> PathBuf {
    let all = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/vision");
    all.join(name).join(file)
}

fn config(name: &str) -> DecoderConfig {
    DecoderConfig::parse(&std::fs::read(fixture(name, "config.json")).unwrap()).unwrap()
}

fn image(tokens: Range<u32>, (width, height): (u32, u32)) -> PromptImage {
    PromptImage { start: tokens.start, end: tokens.end, width, height, file: Arc::from(Vec::new()) }
}

fn layout(
    name: &str,
    family: VisionFamily,
    prompt: &[u32],
    images: &[PromptImage],
) -> Result<ImageLayout, LayoutError> {
    let spec = VisionSpec { family, image_token: 0 };
    ImageLayout::new(prompt, images, &spec, &config(name))
}

#[test]
fn mrope_positions_match_transformers() {
    const PLACEHOLDER: u32 = 261;
    let golden = std::fs::read(fixture("qwen3_5", "golden.json")).unwrap();
    let golden: Value = serde_json::from_slice(&golden).unwrap();
    let (a, b) = ((320, 224), (192, 384));
    for (case, sizes) in [("one", vec![a]), ("two", vec![a, b]), ("turns", vec![b, a])] {
        let mut prompt: Vec<u32> = serde_json::from_value(golden[case]["prompt"].clone()).unwrap();
        let want: [Vec<u32>; 3] = serde_json::from_value(golden[case]["positions"].clone()).unwrap();
        let mut images = Vec::new();
        for (width, height) in sizes {
            let start = prompt.iter().position(|token| *token == PLACEHOLDER).unwrap();
            let end = start + (width / 32 * (height / 32)) as usize;
            prompt[start..end].fill(ID);
            images.push(image(start as u32..end as u32, (width, height)));
        }
        let layout = layout("qwen3_5", QWEN, &prompt, &images).unwrap();
        for index in 0..prompt.len() {
            let want = want.each_ref().map(|axis| axis[index]);
            assert_eq!(layout.position(index as u32), want, "{case} at {index}");
        }
        let (answer, next) = (prompt.len() as u32, want[0].last().unwrap() + 1);
        assert_eq!(answer - layout.rope_lag(answer), next, "{case}");
        assert_eq!(layout.unsplittable().count(), 0);
    }
}

#[test]
fn separators_take_no_features() {
    let family = VisionFamily::Pixtral { cell: 28, longest_side: 280 };
    let prompt = [1, ID, ID, ID, 7, ID, ID, ID, 8, ID, ID, 8];
    let images = [image(1..8, (84, 56)), image(9..11, (56, 28))];
    let layout = layout("mistral3", family, &prompt, &images).unwrap();
    let taken = |tokens: Range<u32>| -> Vec<_> {
        let rows = layout.feature_rows(tokens);
        rows.map(|rows| (rows.taken, rows.total)).collect()
    };
    assert_eq!(taken(0..3), [(0..2, 6)]);
    assert_eq!(taken(4..5), [(3..3, 6)]);
    assert_eq!(taken(3..10), [(2..6, 6), (0..1, 2)]);
    assert_eq!([0..1, 8..9, 11..40].map(|tokens| layout.images_in(tokens)), [0..0, 1..1, 2..2]);
    assert_eq!((layout.position(6), layout.rope_lag(11)), ([6; 3], 0));
}

#[test]
fn only_bidirectional_images_must_stay_whole_and_fit_the_ring() {
    let family = VisionFamily::Gemma4 { cell: 48, tokens: 280, max_tokens: 1120 };
    let whole = |name: &str, rows: u32| {
        let prompt = [vec![2], vec![ID; 32 * rows as usize], vec![6]].concat();
        let images = [image(1..1 + 32 * rows, (32 * 48, rows * 48))];
        let layout = layout(name, family, &prompt, &images);
        layout.map(|layout| layout.unsplittable().next())
    };
    assert_eq!(whole("gemma4", 35), Ok(Some(1..1121)));
    assert_eq!(whole("gemma4_e2b", 41), Ok(None));
    let too_large = LayoutError::TooLarge { number: 1, tokens: 1312, max: 1280 };
    assert_eq!(whole("gemma4", 41), Err(too_large));
}

#[test]
fn images_that_do_not_match_the_prompt_are_refused() {
    let prompt = [1, ID, ID, ID, ID, 2, ID, ID, ID, ID];
    let square = |tokens: Range<u32>| image(tokens, (64, 64));
    assert!(layout("qwen3_5", QWEN, &prompt, &[square(1..5), square(6..10)]).is_ok());
    for (images, error) in [
        (vec![square(1..5)], LayoutError::StrayTokens),
        (vec![square(6..10), square(1..5)], LayoutError::Misplaced(2)),
        (vec![square(1..5), square(1..5)], LayoutError::Misplaced(2)),
        (vec![square(1..5), square(7..11)], LayoutError::Misplaced(2)),
        (vec![image(0..0, (0, 0))], LayoutError::Misplaced(1)),
        (vec![square(1..4)], LayoutError::WrongTokens(1)),
        (vec![square(2..7)], LayoutError::WrongTokens(1)),
    ] {
        assert_eq!(layout("qwen3_5", QWEN, &prompt, &images).err(), Some(error));
    }
}
