//! The loaded models, and what the scheduler knows of them.

use std::collections::BTreeMap;
use std::time::Duration;

use pomona_common::ModelName;
use pomona_common::machine::selftest::FastPath;
use pomona_common::machine::speed::{ModelSpeed, ModelSpeeds};
use pomona_sched::{RowCost, Scheduler};
use pomona_store::EncoderConfig;

use super::lane::{Drafter, EncoderLane, Lane};
use crate::models::encoder::Encoder;
use crate::tuning::tuner::Tuner;

#[derive(Debug)]
pub(crate) enum LoadedModel {
    Decoder(Box<Lane>),
    Encoder(Box<EncoderLane>),
}

#[derive(Debug, Default)]
pub(crate) struct Models {
    lanes: BTreeMap<ModelName, Lane>,
    encoders: BTreeMap<ModelName, EncoderLane>,
}

impl Models {
    pub(crate) fn insert(&mut self, model: ModelName, loaded: LoadedModel) {
        match loaded {
            LoadedModel::Decoder(lane) => {
                self.lanes.insert(model, *lane);
            }
            LoadedModel::Encoder(lane) => {
                self.encoders.insert(model, *lane);
            }
        }
    }

    pub(crate) fn remove(&mut self, model: &ModelName) {
        self.lanes.remove(model);
        self.encoders.remove(model);
    }

    pub(crate) fn contains(&self, model: &ModelName) -> bool {
        self.lanes.contains_key(model) || self.encoders.contains_key(model)
    }

    /// The lane of a decoder.
    pub(crate) fn lane(&self, model: &ModelName) -> Option<&Lane> {
        self.lanes.get(model)
    }

    pub(crate) fn lane_mut(&mut self, model: &ModelName) -> Option<&mut Lane> {
        self.lanes.get_mut(model)
    }

    pub(crate) fn lanes(&self) -> impl Iterator<Item = (&ModelName, &Lane)> {
        self.lanes.iter()
    }

    pub(crate) fn lanes_mut(&mut self) -> impl Iterator<Item = (&ModelName, &mut Lane)> {
        self.lanes.iter_mut()
    }

    pub(crate) fn encoder(&self, model: &ModelName) -> Option<&Encoder> {
        self.encoders.get(model).map(|lane| &lane.encoder)
    }

    /// Steps of a decoder since its load.
    pub(crate) fn steps(&self, model: &ModelName) -> u64 {
        self.lane(model).map_or(0, |lane| lane.canary.steps())
    }

    /// Whether the KV of a model's first `steps` may leave the engine. One that is not loaded has only KV on disk.
    pub(crate) fn has_verified(&self, model: &ModelName, steps: u64) -> bool {
        self.lane(model).is_none_or(|lane| lane.canary.has_verified(steps.min(lane.canary.steps())))
    }

    /// The model, if its canary has to run before the KV of its first `steps` leaves the engine.
    pub(crate) fn unverified(&self, model: &ModelName, steps: u64) -> Option<ModelName> {
        (!self.has_verified(model, steps)).then(|| model.clone())
    }

    /// How a model makes vectors; `None` for a chat model.
    pub(crate) fn encoder_config(&self, model: &ModelName) -> Option<&EncoderConfig> {
        match self.encoder(model) {
            Some(encoder) => Some(&encoder.config),
            None => self.lane(model)?.embeds.as_ref(),
        }
    }

    /// The size of a model's vocabulary.
    pub(crate) fn vocab(&self, model: &ModelName) -> Option<u32> {
        match self.lane(model) {
            Some(lane) => Some(lane.vocab),
            None => Some(self.encoder(model)?.vocab()),
        }
    }

    /// All models, with the bytes of their weights.
    pub(crate) fn weights(&self) -> impl Iterator<Item = (&ModelName, u64)> {
        let decoders = self.lanes.iter().map(|(model, lane)| (model, lane.weight_bytes));
        let encoders = self.encoders.iter().map(|(model, lane)| (model, lane.weight_bytes));
        decoders.chain(encoders)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.weights().map(|(_, bytes)| bytes).sum()
    }

    /// Speeds of the models that generate, also of those that are not measured yet.
    pub(crate) fn speeds(&self, scheduler: &Scheduler, now: Duration) -> ModelSpeeds {
        let generating = self.lanes.iter().filter(|(_, lane)| lane.embeds.is_none());
        let speed = |model: &ModelName, lane: &Lane| ModelSpeed {
            staging: lane.staging(),
            ..scheduler.model_speed(model, now)
        };
        generating.map(|(model, lane)| (model.clone(), speed(model, lane))).collect()
    }

    /// Makes a model known to the scheduler.
    pub(crate) fn schedule(&mut self, model: &ModelName, tuner: &Tuner, scheduler: &mut Scheduler) {
        // The context bounds each input of an encoding, and not their sum.
        if self.encoders.contains_key(model) {
            scheduler.add_model(model.clone(), RowCost::from(0), u32::MAX);
        }
        if let Some(lane) = self.lanes.get(model) {
            let decoder = &lane.decoder;
            let context = lane.embeds.as_ref().map_or(decoder.config.context, |_| u32::MAX);
            scheduler.add_model(model.clone(), lane.kv.cost(), context);
            scheduler.set_draft_depth(model, decoder.backend.draft_depth(&decoder.config));
            scheduler.set_drafter(model, lane.drafter.as_ref().map_or(0, Drafter::max_sequences));
        }
        self.choose_paths(model, tuner, scheduler);
    }

    /// Sets the fast paths of a model, and what the scheduler derives from them.
    pub(crate) fn choose_paths(&mut self, model: &ModelName, tuner: &Tuner, scheduler: &mut Scheduler) {
        let Some(lane) = self.lanes.get_mut(model) else {
            return;
        };
        let decoder = &mut lane.decoder;
        let before = FastPath::VARIANTS.map(|variant| decoder.backend.uses(variant));
        decoder.backend.unused = &tuner.unused(model) | &lane.recovery.unused();
        if before != FastPath::VARIANTS.map(|variant| decoder.backend.uses(variant)) {
            scheduler.relearn_drafts(model);
        }
        scheduler.set_prefill_cost(model, decoder.backend.prefill_cost(&decoder.config));
    }
}
