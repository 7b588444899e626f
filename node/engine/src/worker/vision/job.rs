//! One image on its way from its file to its features, and the tower that it needs.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, TryRecvError, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;

use pomona_common::request::PromptImage;
use pomona_common::vision::VisionSpec;
use pomona_common::{Class, Failure, ModelName};
use pomona_image::{ImageError, Pixels};
use pomona_sched::SequenceId;
use pomona_store::VisionFolder;

use crate::runtime::backend::Backend;
use crate::vision::{Encoding, Features, StreamedEncoding, Tower, TowerLoading, TowerSource};
use crate::worker::images::{ImageKey, invalid_image};

/// Threads that read files at a time: one, and that of a cancelled request, which cannot be stopped.
const MAX_READERS: usize = 2;

pub(super) struct Job {
    pub(super) key: ImageKey,
    /// The most urgent sequence that waits for it, with its class and its index of the image.
    pub(super) owner: Owner,
    pub(super) memory: Memory,
    stage: Stage,
}

/// The memory of an encoding.
#[derive(Debug, Clone, Copy)]
pub(super) struct Memory {
    /// Bytes of the KV budget: its state between slices, and its weights if it streams them.
    pub(super) reserve: u64,
    /// Bytes of the scratch memory for a slice.
    pub(super) slice: u64,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Owner {
    pub(super) id: SequenceId,
    pub(super) class: Class,
    pub(super) index: usize,
}

enum Stage {
    Unread,
    Reading(Reading),
    Read(Vec<Pixels>),
    Encoding(Box<Encoding>),
    Streaming(Box<StreamedEncoding>),
}

/// A tower that has its memory, loaded or not.
pub(super) struct ResidentTower {
    pub(super) model: ModelName,
    pub(super) bytes: u64,
    pub(super) used: Duration,
    loading: Option<TowerLoading>,
    loaded: Option<Tower>,
}

impl ResidentTower {
    pub(super) fn new(model: ModelName, bytes: u64, now: Duration) -> Self {
        Self { model, bytes, used: now, loading: None, loaded: None }
    }

    pub(super) fn loaded(&self) -> Option<&Tower> {
        self.loaded.as_ref()
    }

    /// Reads its files' headers, or the next part.
    pub(super) fn load_part(&mut self, source: &TowerSource, backend: &Backend) -> anyhow::Result<()> {
        let Some(mut loading) = self.loading.take() else {
            self.loading = Some(TowerLoading::open(source, backend)?);
            return Ok(());
        };
        match loading.advance()? {
            Some(tower) => self.loaded = Some(tower),
            None => self.loading = Some(loading),
        }
        Ok(())
    }
}

impl Job {
    pub(super) fn new(key: ImageKey, owner: Owner, memory: Memory) -> Self {
        Self { key, owner, memory, stage: Stage::Unread }
    }

    pub(super) fn has_pixels(&self) -> bool {
        !matches!(self.stage, Stage::Unread | Stage::Reading(_))
    }

    /// Starts reading the file, or looks for the result.
    pub(super) fn poll(
        &mut self,
        image: &PromptImage,
        folder: &VisionFolder,
        readers: &mut Readers,
    ) -> Result<(), Failure> {
        let number = self.owner.index + 1;
        let unread = |reason: String| Failure::StepFailed {
            detail: format!("image {number} could not be read: {reason}"),
        };
        match &self.stage {
            Stage::Unread => {
                let reading = readers.start(image, &folder.spec);
                let reading = reading.map_err(|error| unread(error.to_string()))?;
                self.stage = reading.map_or(Stage::Unread, Stage::Reading);
            }
            Stage::Reading(reading) => match reading.try_recv() {
                Ok(Ok(pixels)) => self.stage = Stage::Read(pixels),
                Ok(Err(error)) => return Err(invalid_image(number, &error.to_string())),
                Err(TryRecvError::Empty) => {}
                Err(TryRecvError::Disconnected) => return Err(unread("its decoder crashed".to_owned())),
            },
            Stage::Read(_) | Stage::Encoding(_) | Stage::Streaming(_) => {}
        }
        Ok(())
    }

    /// Computes the next part once it has its pixels, and returns the features after the last.
    pub(super) fn advance(&mut self, tower: &Tower) -> anyhow::Result<Option<Features>> {
        match &mut self.stage {
            Stage::Unread | Stage::Reading(_) | Stage::Streaming(_) => {}
            Stage::Read(pixels) => {
                let encoding = tower.begin(std::mem::take(pixels), self.memory.slice)?;
                self.stage = Stage::Encoding(Box::new(encoding));
            }
            Stage::Encoding(encoding) => return Ok(tower.advance(encoding)?),
        }
        Ok(None)
    }

    /// The same without a resident tower.
    pub(super) fn stream(
        &mut self,
        source: &TowerSource,
        backend: &Backend,
    ) -> anyhow::Result<Option<Features>> {
        match &mut self.stage {
            Stage::Unread | Stage::Reading(_) | Stage::Encoding(_) => {}
            Stage::Read(pixels) => {
                let encoding =
                    StreamedEncoding::begin(source, backend, std::mem::take(pixels), self.memory.slice)?;
                self.stage = Stage::Streaming(Box::new(encoding));
            }
            Stage::Streaming(encoding) => return Ok(encoding.advance()?),
        }
        Ok(None)
    }
}

type Reading = Receiver<Result<Vec<Pixels>, ImageError>>;

/// Decodes and resizes files on threads of their own, since one can take seconds.
#[derive(Debug, Default)]
pub(super) struct Readers(Vec<JoinHandle<()>>);

impl Readers {
    /// Starts reading an image; `None` while all threads are busy.
    fn start(&mut self, image: &PromptImage, spec: &VisionSpec) -> std::io::Result<Option<Reading>> {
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
