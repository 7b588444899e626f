//! Decodes and resizes files on threads of their own, since one can take seconds.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};
use std::thread::JoinHandle;

use pomona_common::request::PromptImage;
use pomona_common::vision::VisionSpec;
use pomona_image::{ImageError, Pixels};

/// Threads at a time: one, and that of a cancelled request, which cannot be stopped.
const MAX_READERS: usize = 2;

pub(super) type Reading = Receiver<Result<Vec<Pixels>, ImageError>>;

#[derive(Debug, Default)]
pub(super) struct Readers(Vec<JoinHandle<()>>);

impl Readers {
    /// Starts reading an image; `None` while all threads are busy.
    pub(super) fn start(
        &mut self,
        image: &PromptImage,
        spec: &VisionSpec,
    ) -> std::io::Result<Option<Reading>> {
        self.0.retain(|thread| !thread.is_finished());
        if self.0.len() >= MAX_READERS {
            return Ok(None);
        }
        let (file, spec, size) = (Arc::clone(&image.file), spec.clone(), image.size());
        let (sender, reading) = sync_channel(1);
        let read = move || {
            // The request may have ended.
            let _ = sender.send(pomona_image::prepare(&file, &spec, size));
        };
        self.0.push(std::thread::Builder::new().name("image".to_owned()).spawn(read)?);
        Ok(Some(reading))
    }
}
