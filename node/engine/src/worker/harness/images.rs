//! Prompts with images, for the tiny models that see.

use std::path::PathBuf;

use pomona_common::request::PromptImage;
use pomona_common::vision::{ImageSize, VisionSpec};
use pomona_common::{Request, Sampling};

use super::{Answer, Engine, request};
use crate::fixtures::tiny_path;

/// With recurrent states and M-RoPE, with windows and images whose tokens see each other, and with neither.
pub(crate) const KINDS: [&str; 3] = ["qwen3_5", "gemma3", "mistral3"];

/// The name of a model that sees, for the fixtures that take a tiny one.
pub(crate) fn seeing(name: &str) -> String {
    format!("../vision/{name}")
}

pub(crate) fn vision_path(name: &str) -> PathBuf {
    tiny_path(&seeing(name))
}

/// Greedy, with log-probabilities: tiny models often give the same tokens for different prompts.
pub(crate) fn scored() -> Sampling {
    Sampling { top_logprobs: Some(0), ..Sampling::greedy() }
}

impl Engine {
    pub(crate) fn seeing(name: &str) -> Self {
        Self::new(&vision_path(name), false, true)
    }

    pub(crate) fn answer_to(&mut self, request: &Request) -> Answer {
        self.run(vec![request.clone()]).remove(0)
    }
}

/// The ids of a file at this size, and an image that begins at `start` and has no text within.
pub(crate) fn image_at(
    start: u32,
    file: Vec<u8>,
    size: ImageSize,
    spec: &VisionSpec,
) -> (Vec<u32>, PromptImage) {
    let count = spec.tokens(size);
    let ids = pomona_image::image_ids(&pomona_image::digest(&file), size, count);
    let image =
        PromptImage { start, end: start + count, width: size.width, height: size.height, file: file.into() };
    (ids, image)
}

/// A conversation whose images all have one size.
#[derive(Clone)]
pub(crate) struct Conversation {
    folder: PathBuf,
    pub(crate) spec: VisionSpec,
    pub(crate) size: ImageSize,
    pub(crate) tokens: Vec<u32>,
    images: Vec<PromptImage>,
}

impl Conversation {
    pub(crate) fn new(name: &str) -> Self {
        let folder = vision_path(name);
        let resized = std::fs::read(folder.join("a.resized.png")).unwrap();
        Self {
            spec: pomona_store::vision_spec(&folder).unwrap().unwrap(),
            size: pomona_image::inspect(&resized).unwrap(),
            folder,
            tokens: Vec::new(),
            images: Vec::new(),
        }
    }

    pub(crate) fn end(&self) -> u32 {
        self.tokens.len() as u32
    }

    pub(crate) fn text(mut self, len: u32) -> Self {
        let start = self.end();
        self.tokens.extend((start..start + len).map(|nth| 20 + nth * nth % 1009 % 200));
        self
    }

    /// Adds `a.png` or `b.png`.
    pub(crate) fn image(self, name: &str) -> Self {
        let file = self.read(name);
        self.file(file)
    }

    pub(crate) fn read(&self, name: &str) -> Vec<u8> {
        std::fs::read(self.folder.join(name)).unwrap()
    }

    pub(crate) fn file(mut self, file: Vec<u8>) -> Self {
        let (ids, image) = image_at(self.end(), file, self.size, &self.spec);
        self.tokens.extend(ids);
        self.images.push(image);
        self
    }

    /// Asks for a short answer. The last message ends three tokens before the prompt does.
    pub(crate) fn request(&self) -> Request {
        let mut request = Request {
            images: self.images.clone(),
            max_tokens: 6,
            ..request(&[&self.tokens[..], &[11, 12, 13]].concat(), scored())
        };
        request.hints.boundaries = vec![self.end()];
        request
    }
}
