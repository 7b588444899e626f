//! Reads and validates the images of a chat for a vision model, so that no engine meets a damaged file.

mod verdicts;

use std::sync::Arc;

use pomona_common::failure::InvalidCode;
use pomona_common::request::PromptImage;
use pomona_common::vision::{Detail, ImageSize, VisionSpec};
use pomona_common::{Class, Failure};
use pomona_image::FileDigest;
use pomona_text::{Image, ImageTokens, PlacedImage};

use crate::http::error::Refusal;
use crate::pipeline::prompt_size::PromptSize;
use crate::request::completion::CompletionRequest;
use crate::request::images::{self, Unreadable};
use crate::request::lanes::LANES;
use verdicts::{Key, VERDICTS, Verdict};

/// The images that are left in a conversation, by their index.
pub(super) struct ImageFiles {
    pub(super) spec: VisionSpec,
    files: Vec<ImageFile>,
}

struct ImageFile {
    bytes: Arc<[u8]>,
    digest: FileDigest,
    resized: ImageSize,
}

impl ImageFiles {
    pub(super) fn tokens(&self) -> Vec<ImageTokens> {
        let tokens = |file: &ImageFile| ImageTokens {
            size: file.resized,
            ids: pomona_image::image_ids(&file.digest, file.resized, self.spec.tokens(file.resized)),
        };
        self.files.iter().map(tokens).collect()
    }

    /// The images of a prompt that has `offset` tokens before the chat.
    pub(super) fn at(&self, places: &[PlacedImage], offset: u32) -> Vec<PromptImage> {
        let image = |place: &PlacedImage| {
            let file = self.files.get(place.index)?;
            Some(PromptImage {
                start: offset + place.start,
                end: offset + place.end,
                width: file.resized.width,
                height: file.resized.height,
                file: file.bytes.clone(),
            })
        };
        places.iter().filter_map(image).collect()
    }
}

/// Reads a request's images, and replaces the unreadable ones by notes. `None` if no image is left.
///
/// # Errors
/// An image that a user has just sent is unreadable, or the images alone exceed the context.
pub(super) async fn load(
    request: CompletionRequest,
    spec: VisionSpec,
    size: PromptSize,
    lane: (Class, usize),
    cache_salt: u64,
) -> Result<(CompletionRequest, Option<ImageFiles>), Refusal> {
    let inspect = move || inspect_all(&request, &spec, size).map(|files| (request, spec, files));
    let (mut request, spec, mut files) = LANES.run(lane, inspect).await??;
    let just_sent = images::just_sent(request.messages());
    // The newest first, so that a refusal waits for no earlier image.
    for index in (0..files.len()).rev() {
        let Ok(file) = &files[index] else {
            continue;
        };
        let key = (cache_salt, file.digest);
        if let Err(error) = validate(key, file.bytes.clone(), lane.0).await? {
            files[index] = Err(error.into());
            check_just_sent(&files[just_sent.clone()])?;
        }
    }
    let notes = images::replace(request.messages_mut(), |index, _| {
        let why = files.get(index)?.as_ref().err()?;
        Some(format!("[An image, which could not be read: {why}]"))
    });
    request.image_notes += notes;
    let files: Vec<ImageFile> = files.into_iter().flatten().collect();
    Ok((request, (!files.is_empty()).then_some(ImageFiles { spec, files })))
}

/// Does all checks that need no decoding.
fn inspect_all(
    request: &CompletionRequest,
    spec: &VisionSpec,
    size: PromptSize,
) -> Result<Vec<Result<ImageFile, Unreadable>>, Refusal> {
    let inspected = |image: &Image| inspect(&image.url, image.detail, spec);
    let files: Vec<_> = images::all(request.messages()).map(inspected).collect();
    check_just_sent(&files[images::just_sent(request.messages())])?;
    let tokens = files.iter().flatten().map(|file| spec.tokens(file.resized));
    size.check_images(tokens.fold(0, u32::saturating_add), request)?;
    Ok(files)
}

fn inspect(url: &str, detail: Detail, spec: &VisionSpec) -> Result<ImageFile, Unreadable> {
    let bytes = images::file(url)?;
    let original = pomona_image::inspect(&bytes)?;
    Ok(ImageFile {
        digest: pomona_image::digest(&bytes),
        resized: spec.resized(original, detail),
        bytes: bytes.into(),
    })
}

/// Decodes a file, unless its verdict is known.
async fn validate(key: Key, bytes: Arc<[u8]>, class: Class) -> Result<Verdict, Failure> {
    let known = move || VERDICTS.lock().get(key);
    if let Some(verdict) = known() {
        return Ok(verdict);
    }
    // Another request with the same file may have been ahead in the lane.
    let decode = move || {
        known().unwrap_or_else(|| {
            let verdict = pomona_image::validate(&bytes);
            VERDICTS.lock().insert(key, verdict.clone(), 1);
            verdict
        })
    };
    LANES.decode(class, decode).await
}

fn check_just_sent(files: &[Result<ImageFile, Unreadable>]) -> Result<(), Failure> {
    for (nth, file) in files.iter().enumerate() {
        if let Err(why) = file {
            let text = format!("cannot read image {} of the last message: {why}", nth + 1);
            return Err(Failure::invalid("messages", InvalidCode::InvalidValue, text));
        }
    }
    Ok(())
}
