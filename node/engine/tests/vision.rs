//! Logits of tiny models that see against transformers', from an image's file through the tower and the decoder.
//! The goldens are made by `make_vision`.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mlx_rs::Dtype;
use pomona_common::request::PromptImage;
use pomona_common::vision::{Detail, ImageSize, VisionFamily, VisionSpec};
use pomona_engine::kv::KvSlabs;
use pomona_engine::models::decoder::Decoder;
use pomona_engine::models::decoder::images::{FeedImages, ImageFeatures};
use pomona_engine::models::loader;
use pomona_engine::pass::Feed;
use pomona_engine::pass::layout::ImageLayout;
use pomona_engine::vision::{Features, Tower};
use pomona_image::{Pixels, digest, image_ids, inspect, prepare};
use pomona_sched::{KvOp, KvSlot, SlabId};
use pomona_store::{LayerKind, ModelFolder, VisionFolder};
use serde_json::Value;

use crate::precision::{F32_TOLERANCE, backend_in, dtypes, largest_difference};

/// Holds the longest case.
const CAPACITY: u32 = 768;
/// Tolerance as a multiple of transformers' own error in bf16. MLX's products in 4 bits on a CPU need 1.6.
const BF16_ERROR_FACTOR: f32 = 3.0;
/// Room of a ring beside its window. It takes any chunk below and any image of Gemma, and the case `turns` wraps it.
const SMALL_RING_STEP: u32 = 72;

fn folders() -> Vec<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/vision");
    let entries = fs::read_dir(root).unwrap().map(|entry| entry.unwrap().path());
    let mut folders: Vec<PathBuf> = entries.filter(|path| path.is_dir()).collect();
    folders.sort();
    assert!(folders.len() >= 16, "all families are there");
    folders
}

fn read_json(path: &Path) -> Value {
    serde_json::from_slice(&fs::read(path).unwrap()).unwrap()
}

/// Every model in every type, one at a time.
fn models(edit: fn(&mut ModelFolder)) -> impl Iterator<Item = Model> {
    folders().into_iter().flat_map(move |path| {
        let mut folder = ModelFolder::open(&path).unwrap();
        edit(&mut folder);
        dtypes().into_iter().map(move |dtype| Model::load(&folder, dtype))
    })
}

fn shrink_rings(folder: &mut ModelFolder) {
    for kind in &mut folder.config.layer_kinds {
        if let LayerKind::WindowAttention(window) = kind {
            window.room = (window.tokens + SMALL_RING_STEP).next_multiple_of(64);
        }
    }
}

struct Model {
    name: String,
    folder: ModelFolder,
    spec: VisionSpec,
    tower: Tower,
    decoder: Decoder,
    tolerance: f32,
}

struct Picture {
    file: Arc<[u8]>,
    size: ImageSize,
    features: Features,
}

/// By the names of their files.
type Pictures = BTreeMap<String, Picture>;

struct Case {
    name: &'static str,
    /// The prompt, and transformers' answer without its last token.
    tokens: Vec<u32>,
    prompt_len: u32,
    layout: ImageLayout,
    /// Features of each image in the prompt.
    features: Vec<Features>,
    /// Transformers' logits after this many tokens.
    logits: BTreeMap<u32, Vec<f32>>,
}

/// The tokens that a row feeds in each pass. It rests in a pass with an empty range.
type Steps = Vec<Range<u32>>;

impl Model {
    fn load(folder: &ModelFolder, dtype: Dtype) -> Self {
        let backend = backend_in(dtype);
        let vision = VisionFolder::open(&folder.path).unwrap().unwrap();
        let error = read_json(&folder.path.join("bf16_error.json"));
        Self {
            name: format!("{} in {dtype:?}", folder.path.file_name().unwrap().to_string_lossy()),
            tower: Tower::load(&vision, &backend.of_model(folder)).unwrap(),
            decoder: loader::load(folder, &backend).unwrap(),
            tolerance: match dtype {
                Dtype::Float32 => F32_TOLERANCE,
                _ => BF16_ERROR_FACTOR * error["largest"].as_f64().unwrap() as f32,
            },
            spec: vision.spec.clone(),
            folder: folder.clone(),
        }
    }

    /// Encodes the pixels that transformers saw, since resamplers differ by more than the tolerance.
    fn picture(&self, stem: &str, edit: fn(&mut Pixels)) -> (String, Picture) {
        let read = |kind: &str| fs::read(self.folder.path.join(format!("{stem}.{kind}"))).unwrap();
        let size = self.spec.resized(inspect(&read("png")).unwrap(), Detail::Auto);
        let file = read("resized.png");
        assert_eq!(inspect(&file).unwrap(), size, "{}", self.name);
        let mut tiles = prepare(&file, &self.spec, size).unwrap();
        if matches!(self.spec.family, VisionFamily::SmolVlm { .. }) {
            let own_global = tiles.pop().unwrap();
            tiles.extend(prepare(&read("global.png"), &self.spec, own_global.size).unwrap());
        }
        tiles.iter_mut().for_each(edit);
        let picture = Picture { file: file.into(), size, features: self.tower.encode(tiles).unwrap() };
        (format!("{stem}.png"), picture)
    }

    fn cases(&self) -> [Case; 4] {
        let pictures = Pictures::from(["a", "b"].map(|stem| self.picture(stem, |_| {})));
        ["text", "one", "two", "turns"].map(|name| self.case(name, &pictures))
    }

    fn case(&self, name: &'static str, pictures: &Pictures) -> Case {
        let golden = read_json(&self.folder.path.join("golden.json"))[name].take();
        let tokens = |key: &str| serde_json::from_value::<Vec<u32>>(golden[key].clone()).unwrap();
        let logits = |key: &str| serde_json::from_value::<Vec<f32>>(golden[key].clone()).unwrap();
        let messages = golden["messages"].as_array().unwrap().iter();
        let parts = messages.filter_map(|message| message["content"].as_array()).flatten();
        let shown: Vec<&Picture> =
            parts.filter_map(|part| part["name"].as_str()).map(|file| &pictures[file]).collect();
        let (mut prompt, answer) = (tokens("prompt"), tokens("greedy"));
        let images: Vec<PromptImage> = shown.iter().map(|picture| self.place(picture, &mut prompt)).collect();
        let tokens = [&prompt[..], &answer[..answer.len() - 1]].concat();
        Case {
            name,
            prompt_len: prompt.len() as u32,
            layout: ImageLayout::new(&prompt, &images, &self.spec, &self.folder.config).unwrap(),
            features: shown.iter().map(|picture| picture.features.clone()).collect(),
            logits: BTreeMap::from([
                (prompt.len() as u32, logits("logits")),
                (tokens.len() as u32, logits("last_logits")),
            ]),
            tokens,
        }
    }

    /// Gives a picture's ids to the first placeholders that are left.
    fn place(&self, picture: &Picture, prompt: &mut [u32]) -> PromptImage {
        let ids = image_ids(&digest(&picture.file), picture.size, self.spec.tokens(picture.size));
        let placeholders = (0..prompt.len()).filter(|index| prompt[*index] == self.spec.image_token);
        let indexes: Vec<usize> = placeholders.take(ids.len()).collect();
        for (index, id) in indexes.iter().zip(&ids) {
            prompt[*index] = *id;
        }
        PromptImage {
            start: indexes[0] as u32,
            end: indexes[ids.len() - 1] as u32 + 1,
            width: picture.size.width,
            height: picture.size.height,
            file: Arc::clone(&picture.file),
        }
    }

    /// Runs cases side by side. Returns each one's differences from transformers, after its prompt and its answer.
    fn errors(&self, rows: &[(&Case, Steps)]) -> Vec<Vec<f32>> {
        let mut kv = self.decoder.new_slabs();
        let resize =
            KvOp::Resize { slab: SlabId::Shared(CAPACITY), rows: rows.len() as u32, capacity: CAPACITY };
        kv.apply(resize).unwrap();
        let mut errors = vec![Vec::new(); rows.len()];
        for pass in 0..rows.iter().map(|(_, steps)| steps.len()).max().unwrap() {
            let (mut feeds, mut wanted) = (Vec::new(), Vec::new());
            for (row, (case, steps)) in rows.iter().enumerate() {
                if let Some(tokens) = steps.get(pass).filter(|tokens| !tokens.is_empty()) {
                    feeds.push(case.feed(row as u32, tokens.clone()));
                    wanted.extend(case.logits.get(&tokens.end).map(|want| (row, want)));
                }
            }
            let logits = self.step(feeds, &mut kv);
            for (nth, (row, want)) in wanted.into_iter().enumerate() {
                errors[row].push(largest_difference(&logits[nth * want.len()..][..want.len()], want));
            }
        }
        assert!(errors.iter().all(|errors| errors.len() == 2));
        errors
    }

    /// The logits of the feeds that want them, one after the other.
    fn step(&self, feeds: Vec<(Feed, FeedImages<'_>)>, kv: &mut KvSlabs) -> Vec<f32> {
        let (feeds, images): (Vec<_>, Vec<_>) = feeds.into_iter().unzip();
        let mut pass = self.decoder.begin_with_images(feeds, &images).unwrap();
        let layers = self.decoder.layers_left(&pass);
        self.decoder.advance(&mut pass, kv, layers).unwrap();
        pass.commit(kv).unwrap();
        let Some(logits) = self.decoder.logits(&pass).unwrap() else {
            return Vec::new();
        };
        logits.eval().unwrap();
        logits.as_slice::<f32>().to_vec()
    }

    /// Describes the rows that differ from transformers.
    fn mismatches(&self, rows: &[(&Case, Steps)]) -> Vec<String> {
        let is_close = |errors: &[f32]| errors.iter().all(|error| *error < self.tolerance);
        let wrong = rows.iter().zip(self.errors(rows)).filter(|(_, errors)| !is_close(errors));
        wrong
            .map(|((case, _), errors)| {
                format!("{}, {}: {errors:?} is beyond {}", self.name, case.name, self.tolerance)
            })
            .collect()
    }
}

impl Case {
    /// The prompt in chunks of these lengths in turn, and then the answer token by token.
    fn steps(&self, lengths: &[u32]) -> Steps {
        let (mut steps, mut start) = (Vec::new(), 0);
        while start < self.prompt_len {
            let end = (start + lengths[steps.len() % lengths.len()]).min(self.prompt_len);
            let split = self.layout.unsplittable().find(|image| image.start < end && end < image.end);
            let end = match split {
                Some(image) if start < image.start => image.start,
                Some(image) => image.end,
                None => end,
            };
            steps.push(start..end);
            start = end;
        }
        steps.extend((start..self.tokens.len() as u32).map(|index| index..index + 1));
        steps
    }

    fn feed(&self, row: u32, tokens: Range<u32>) -> (Feed, FeedImages<'_>) {
        let feed = Feed {
            slot: KvSlot::shared(CAPACITY, row),
            start: tokens.start,
            tokens: self.tokens[tokens.start as usize..tokens.end as usize].to_vec(),
            wants_logits: self.logits.contains_key(&tokens.end),
        };
        let overlapping = self.features[self.layout.images_in(tokens)].iter();
        let features = overlapping
            .map(|features| ImageFeatures { rows: &features.rows, deepstack: &features.deepstack });
        let images = FeedImages { layout: &self.layout, features: features.collect() };
        (feed, images)
    }
}

#[track_caller]
fn assert_each_case_matches(models: impl Iterator<Item = Model>, chunk_lengths: &[u32]) {
    let mut mismatches = Vec::new();
    for model in models {
        for case in &model.cases() {
            mismatches.extend(model.mismatches(&[(case, case.steps(chunk_lengths))]));
        }
    }
    assert!(mismatches.is_empty(), "{mismatches:#?}");
}

#[test]
fn whole_prompts_with_images_match_transformers() {
    assert_each_case_matches(models(|_| {}), &[CAPACITY]);
}

/// Chunks end inside the images of causal models, and some are a single token of an image.
#[test]
fn chunked_prompts_with_images_match_transformers() {
    assert_each_case_matches(models(shrink_rings), &[23, 1, 50]);
}

/// Short rows decode while long ones prefill their images. At the end all decode together, each at its own M-RoPE offset.
#[test]
fn batched_rows_with_images_match_transformers() {
    let mut mismatches = Vec::new();
    for model in models(|_| {}) {
        let cases = model.cases();
        let mut rows: Vec<(&Case, Steps)> = cases.iter().map(|case| (case, case.steps(&[80]))).collect();
        let passes = rows.iter().map(|(_, steps)| steps.len()).max().unwrap();
        for (_, steps) in &mut rows {
            let last_two = steps.split_off(steps.len() - 2);
            steps.resize(passes - 2, 0..0);
            steps.extend(last_two);
        }
        mismatches.extend(model.mismatches(&rows));
    }
    assert!(mismatches.is_empty(), "{mismatches:#?}");
}

#[test]
fn the_tolerance_notices_another_picture() {
    for model in models(|_| {}) {
        let negative = model.picture("a", |tile| {
            tile.rgb.iter_mut().for_each(|level| *level = u8::MAX - *level);
        });
        let case = model.case("one", &Pictures::from([negative]));
        let after_prompt = model.errors(&[(&case, case.steps(&[CAPACITY]))])[0][0];
        assert!(after_prompt > model.tolerance, "{}: {after_prompt}", model.name);
    }
}
