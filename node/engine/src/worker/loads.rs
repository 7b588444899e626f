//! Loads models: one part of a load between two steps, so that others keep running. A part is the embedding, a layer or
//! the head: on a GPU tens of milliseconds, on a CPU, where it is dequantised, up to seconds for a large model. The
//! vocabulary takes seconds anywhere, so a thread of its own reads it meanwhile.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;
use std::thread::JoinHandle;

use anyhow::Context;
use pomona_common::protocol::engine::ModelOptions;
use pomona_common::{Class, ModelName};
use pomona_grammar::{GrammarError, Vocabulary};
use pomona_sched::{RowCost, Scheduler};
use pomona_store::{EncoderConfig, ModelFolder, VisionFolder};

use super::lane::{Drafter, EncoderLane, Lane};
use crate::checks::canary::Canary;
use crate::checks::recovery::Recovery;
use crate::checks::selftest::WrongBlocks;
use crate::kv::KvSlabs;
use crate::models::decoder::Decoder;
use crate::models::draft_model::{DraftLoading, DraftModel};
use crate::models::encoder::Encoder;
use crate::models::loader::{EncoderLoading, LoadError, Loading};
use crate::runtime::backend::Backend;
use crate::vision::TowerSource;
use crate::worker::budget::Room;
use crate::worker::failure::DAMAGED_FILES;
use crate::worker::models::{LoadedModel, Models};
use crate::worker::mtp;

/// Pending loads; the first may have begun. The node asks for each model of its target once, which bounds it.
#[derive(Debug)]
pub(crate) struct Loads {
    backend: Backend,
    queue: VecDeque<Load>,
    /// Bytes that the load which has begun is expected to take.
    reserved_bytes: u64,
    /// Bytes that are kept for the next load of each dormant model.
    dormant: BTreeMap<ModelName, u64>,
    /// Models that were unloaded for wrong numbers, and have not been loaded since.
    rejected: BTreeSet<ModelName>,
    pub(crate) wrong_blocks: WrongBlocks,
}

#[derive(Debug)]
pub(crate) struct Load {
    model: ModelName,
    folder: String,
    options: ModelOptions,
    begun: Option<ModelLoading>,
    /// The thread that reads the vocabulary. If the load is dropped, the thread still ends within seconds.
    vocabulary: Option<JoinHandle<Result<Vocabulary, GrammarError>>>,
    vision: Option<TowerSource>,
    /// Its draft model, which is loaded first.
    draft: Option<DraftLoading>,
    /// The whole model, while its canary runs for the first time.
    lane: Option<Box<Lane>>,
}

/// A load that fits the memory, and has read no weights yet.
pub(crate) struct LoadPlan {
    folder: ModelFolder,
    /// With the options of the model.
    backend: Backend,
    draft: Option<DraftLoading>,
    has_mtp_head: bool,
    /// Size of the weights' files.
    pub(crate) bytes: u64,
}

pub(crate) enum LoadProgress {
    /// It needs a [plan](Loads::plan) first.
    NotBegun,
    Partial {
        /// Memory that it has taken so far.
        bytes: u64,
        /// Bytes of its files that were read.
        done: u64,
        total: u64,
    },
    Done(LoadedModel),
}

#[derive(Debug)]
enum ModelLoading {
    /// With its pooling, if it embeds.
    Decoder(Box<Loading>, Option<EncoderConfig>),
    Encoder(Box<EncoderLoading>),
}

enum Model {
    Decoder(Box<Decoder>, Option<EncoderConfig>),
    Encoder(Box<Encoder>),
}

impl ModelLoading {
    fn open(folder: &ModelFolder, backend: &Backend, has_mtp_head: bool) -> Result<Self, LoadError> {
        Ok(match EncoderLoading::open(folder, backend)? {
            Some(loading) => Self::Encoder(Box::new(loading)),
            None if has_mtp_head => {
                Self::Decoder(Box::new(Loading::open(folder, backend)?.with_mtp_head(folder)), None)
            }
            None => Self::Decoder(Box::new(Loading::open(folder, backend)?), folder.encoder.clone()),
        })
    }

    fn advance(&mut self) -> Result<Option<Model>, LoadError> {
        Ok(match self {
            Self::Decoder(loading, embeds) => {
                let decoder = loading.advance()?;
                decoder.map(|decoder| Model::Decoder(Box::new(decoder), embeds.take()))
            }
            Self::Encoder(loading) => loading.advance()?.map(Box::new).map(Model::Encoder),
        })
    }

    fn bytes(&self) -> u64 {
        match self {
            Self::Decoder(loading, _) => loading.bytes(),
            Self::Encoder(loading) => loading.bytes(),
        }
    }

    fn progress(&self) -> (u64, u64) {
        match self {
            Self::Decoder(loading, _) => loading.progress(),
            Self::Encoder(loading) => loading.progress(),
        }
    }
}

impl Loads {
    pub(crate) fn new(backend: Backend) -> Self {
        Self {
            backend,
            queue: VecDeque::new(),
            reserved_bytes: 0,
            dormant: BTreeMap::new(),
            rejected: BTreeSet::new(),
            wrong_blocks: WrongBlocks::default(),
        }
    }

    pub(crate) fn are_done(&self) -> bool {
        self.queue.is_empty()
    }

    /// Whether the first load has nothing to do until its vocabulary is read.
    pub(crate) fn await_vocabulary(&self) -> bool {
        self.queue.front().is_some_and(Load::awaits_vocabulary)
    }

    pub(crate) fn reserved_bytes(&self) -> u64 {
        self.reserved_bytes
    }

    pub(crate) fn reserve(&mut self, bytes: u64) {
        self.reserved_bytes = bytes;
    }

    pub(crate) fn set_dormant(&mut self, model: ModelName, bytes: u64) {
        if bytes == 0 {
            self.dormant.remove(&model);
        } else {
            self.dormant.insert(model, bytes);
        }
    }

    /// Ends a model's dormancy, and returns the bytes that were kept for it.
    pub(crate) fn wake(&mut self, model: &ModelName) -> u64 {
        self.dormant.remove(model).unwrap_or(0)
    }

    /// The node reserves a model's memory just before the unload, so a loaded one does not count.
    pub(crate) fn dormant_bytes(&self, models: &Models) -> u64 {
        let is_loaded = |model| models.weights().any(|(loaded, _)| loaded == model);
        self.dormant.iter().filter(|(model, _)| !is_loaded(*model)).map(|(_, bytes)| bytes).sum()
    }

    /// Queues a load, unless the model has one.
    pub(crate) fn push(&mut self, model: ModelName, folder: String, options: ModelOptions) {
        if !self.queue.iter().any(|load| load.model == model) {
            self.queue.push_back(Load {
                model,
                folder,
                options,
                begun: None,
                vocabulary: None,
                vision: None,
                draft: None,
                lane: None,
            });
        }
    }

    /// Takes the first load out for one part.
    pub(crate) fn take_next(&mut self) -> Option<Load> {
        self.queue.pop_front()
    }

    pub(crate) fn put_back(&mut self, load: Load) {
        self.queue.push_front(load);
    }

    /// Drops the load of a model, with the memory that it has reserved.
    pub(crate) fn forget(&mut self, model: &ModelName) {
        if self.queue.front().is_some_and(|load| load.model == *model) {
            self.reserved_bytes = 0;
        }
        self.queue.retain(|load| load.model != *model);
    }

    pub(crate) fn note_rejected(&mut self, model: ModelName) {
        self.rejected.insert(model);
    }

    /// Refuses a rejected model whose canary is not finite after a new load either. A first load is not judged by it,
    /// since its random tokens are no request.
    pub(crate) fn check_reloaded(&mut self, model: &ModelName, loaded: &LoadedModel) -> anyhow::Result<()> {
        if let LoadedModel::Decoder(lane) = loaded {
            anyhow::ensure!(!(lane.canary.had_nan_at_load() && self.rejected.contains(model)), DAMAGED_FILES);
        }
        self.rejected.remove(model);
        Ok(())
    }

    /// Checks that a model fits, and decides on its drafter.
    pub(crate) fn plan(&self, load: &Load, room: Room, speculates: bool) -> anyhow::Result<LoadPlan> {
        let options = &load.options;
        let folder = ModelFolder::open(Path::new(&load.folder))?;
        let backend = self.backend_for(&folder, options.kv_bits)?;
        self.wrong_blocks.check(&folder, backend.quantizes_kv)?;
        let cost = match &folder.encoder {
            Some(encoder) if encoder.bidirectional.is_some() => RowCost::from(0),
            _ => KvSlabs::of(&folder.config, &backend).cost(),
        };
        let mut bytes = folder.weight_bytes();
        room.check(cost, bytes)?;
        let mut draft = None;
        if let Some(path) = &options.draft_folder {
            let loading = DraftLoading::open(Path::new(path), &folder, &self.backend)?;
            bytes += loading.bytes;
            room.check(cost, bytes)
                .context("it fits only without its draft model (change or remove `draft_model`)")?;
            draft = Some(loading);
        }
        let has_mtp_head = mtp::has_head(&load.model, &folder)
            && speculates
            && draft.is_none()
            && mtp::head_fits(&load.model, &folder, &backend, room);
        if has_mtp_head {
            bytes += folder.mtp_head_bytes;
        }
        Ok(LoadPlan { folder, backend, draft, has_mtp_head, bytes })
    }

    /// The back end with the options of a model.
    fn backend_for(&self, folder: &ModelFolder, bits: Option<u8>) -> anyhow::Result<Backend> {
        if bits.is_some() && folder.config.indexer.is_some() {
            tracing::warn!("kv_bits is ignored: a model with sparse attention keeps its KV in 16 bits");
            return Ok(self.backend.clone());
        }
        if let Some(bits) = bits {
            anyhow::ensure!(
                folder.encoder.is_none(),
                "an embedding model keeps no KV between requests: remove kv_bits for this model"
            );
            KvSlabs::check_bits(&folder.config, bits).map_err(anyhow::Error::msg)?;
        }
        Ok(Backend { quantizes_kv: bits.is_some(), ..self.backend.clone() })
    }
}

impl Load {
    pub(crate) fn model(&self) -> &ModelName {
        &self.model
    }

    pub(crate) fn into_model(self) -> ModelName {
        self.model
    }

    fn awaits_vocabulary(&self) -> bool {
        self.lane.is_some() && self.vocabulary.as_ref().is_some_and(|thread| !thread.is_finished())
    }

    /// Does the first part, which opens the files.
    pub(crate) fn begin(&mut self, plan: LoadPlan) -> anyhow::Result<()> {
        self.draft = plan.draft;
        if plan.folder.encoder.is_none() {
            let file = Path::new(&self.folder).join("tokenizer.json");
            let thread =
                std::thread::Builder::new().name("vocabulary".into()).spawn(move || read_vocabulary(&file));
            self.vocabulary = Some(thread.context("cannot start a thread")?);
            let vision = VisionFolder::open(Path::new(&self.folder)).unwrap_or_else(|error| {
                tracing::warn!(model = %self.model, %error, "the model runs without its vision tower");
                None
            });
            self.vision = vision.map(TowerSource::open).transpose()?;
        }
        self.begun = Some(ModelLoading::open(&plan.folder, &plan.backend, plan.has_mtp_head)?);
        Ok(())
    }

    /// Reads the next part of the weights. Blocks if the load [awaits its vocabulary](Loads::await_vocabulary).
    pub(crate) fn advance(&mut self) -> anyhow::Result<LoadProgress> {
        let Some(begun) = &mut self.begun else {
            return Ok(LoadProgress::NotBegun);
        };
        if let Some(mut lane) = self.lane.take() {
            if let Some(thread) = self.vocabulary.take() {
                lane.vocabulary = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            }
            if lane.canary.advance(&mut lane.decoder)?.is_some() {
                return Ok(LoadProgress::Done(LoadedModel::Decoder(lane)));
            }
            let (bytes, (done, total)) = (lane.weight_bytes, begun.progress());
            self.lane = Some(lane);
            return Ok(LoadProgress::Partial { bytes, done, total });
        }
        let model = match self.draft.as_mut().filter(|draft| draft.model.is_none()) {
            Some(draft) => draft.advance().map(|()| None)?,
            None => begun.advance()?,
        };
        let bytes = begun.bytes() + self.draft.as_ref().map_or(0, DraftLoading::loaded_bytes);
        let (done, total) = begun.progress();
        match model {
            None => {}
            Some(Model::Decoder(decoder, embeds)) => {
                self.lane = Some(Box::new(self.take_lane(*decoder, embeds, bytes)));
            }
            Some(Model::Encoder(encoder)) => {
                let lane = EncoderLane { encoder: *encoder, weight_bytes: bytes };
                return Ok(LoadProgress::Done(LoadedModel::Encoder(Box::new(lane))));
            }
        }
        Ok(LoadProgress::Partial { bytes, done, total })
    }

    fn take_lane(&mut self, decoder: Decoder, embeds: Option<EncoderConfig>, bytes: u64) -> Lane {
        let draft = self.draft.take().and_then(|draft| draft.model);
        Lane {
            recovery: Recovery::default(),
            canary: Canary::default(),
            kv: decoder.new_slabs(),
            weight_bytes: bytes + draft.as_ref().map_or(0, DraftModel::kv_bytes),
            drafter: match draft {
                Some(draft) => Some(Drafter::Model(Box::new(draft))),
                None => decoder.has_mtp_head().then_some(Drafter::MtpHead),
            },
            vocab: decoder.config.vocab_size,
            vocabulary: Err(GrammarError::Tokenizer("it was not loaded".to_owned())),
            vision: self.vision.take(),
            decoder,
            embeds,
        }
    }
}

fn read_vocabulary(file: &Path) -> Result<Vocabulary, GrammarError> {
    let tokenizer = std::fs::read(file).map_err(|error| GrammarError::Tokenizer(error.to_string()))?;
    Vocabulary::new(&tokenizer)
}

/// Whether a running answer has the memory that a load has reserved. It keeps that until it ends.
pub(crate) fn is_memory_held(scheduler: &Scheduler) -> bool {
    scheduler.sequence_counts(Some(Class::Interactive), None).running > 0
        && scheduler.kv_running() > scheduler.knobs().kv_budget_bytes
}
