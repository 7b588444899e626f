//! The models whose memory a laptop has freed. The node goes on reporting them as loaded, with the context that they had,
//! so coordinators of any version keep their plan, and clients notice only the wait for the load.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use pomona_common::machine::report::LoadedModel;
use pomona_common::machine::speed::ModelSpeed;
use pomona_common::protocol::engine::EngineCommand;
use pomona_common::{ModelName, ModelRecord};
use pomona_node_decide::dormancy::ModelClocks;

use super::loads::Loads;
use crate::supervisor::process::EngineProcess;
use crate::supervisor::status::EngineStatus;
use crate::supervisor::view::EngineView;

#[derive(Default)]
pub(in crate::supervisor) struct DormantModels {
    clocks: ModelClocks,
    models: BTreeMap<ModelName, Dormant>,
    /// The models whose memory the present engine was told to reserve, with their names there.
    reserved: BTreeMap<ModelName, ModelName>,
}

/// A model as the engine reported it last.
struct Dormant {
    record: ModelRecord,
    reported: LoadedModel,
    context: Option<u32>,
    speed: Option<ModelSpeed>,
    /// Whether the model is being loaded again. It stays listed until the engine reports it.
    is_waking: bool,
}

impl DormantModels {
    /// Whether a model must not be loaded before a request comes.
    pub(super) fn contains(&self, model: &ModelName) -> bool {
        self.models.get(model).is_some_and(|dormant| !dormant.is_waking)
    }

    pub(in crate::supervisor) fn names(&self) -> Vec<ModelName> {
        self.models.keys().cloned().collect()
    }

    pub(in crate::supervisor) fn note_use(&mut self, model: &ModelName) {
        self.clocks.note_use(model, now());
    }

    /// Lets a model be loaded again. Returns whether it was dormant.
    pub(in crate::supervisor) fn wake(&mut self, model: &ModelName) -> bool {
        let was_dormant = self.contains(model);
        if let Some(dormant) = self.models.get_mut(model) {
            dormant.is_waking = true;
        }
        was_dormant
    }

    /// Whether a loaded model has been unused for long enough.
    pub(in crate::supervisor) fn is_due(
        &mut self,
        model: &ModelName,
        limit: Duration,
        is_short_of_memory: bool,
    ) -> bool {
        let now = now();
        self.clocks.note_loaded(model, now);
        self.clocks.is_due(model, limit, is_short_of_memory, now)
    }

    /// Unloads a model, once the engine has reported what stands in for it.
    pub(super) fn free(
        &mut self,
        model: &ModelName,
        loads: &mut Loads,
        status: &EngineStatus,
        engine: &EngineProcess,
    ) {
        let reported = status.report().and_then(|report| report.models.get(model));
        let Some((record, reported)) = loads.serving(model).cloned().zip(reported.cloned()) else {
            return;
        };

        // First, or the other models' contexts would grow for a moment.
        if self.reserve(model, reported.weight_bytes, loads, engine) && loads.unload_for_reload(model, engine)
        {
            tracing::info!(%model, "freeing the memory of an unused model; its next request loads it");
            let (context, speed) = (status.capacity().context(model), status.speed(model));
            self.models.insert(model.clone(), Dormant { record, reported, context, speed, is_waking: false });
        }
    }

    /// Makes the engine's reserves those of the dormant models, so that no other model is promised their memory.
    pub(super) fn send_reserves(&mut self, loads: &Loads, engine: &EngineProcess) {
        let release =
            |model: &ModelName| engine.send(EngineCommand::Reserve { model: model.clone(), bytes: 0 });
        self.reserved.retain(|model, in_engine| self.models.contains_key(model) || !release(in_engine));

        let missing = self
            .models
            .iter()
            .filter(|(model, dormant)| !dormant.is_waking && !self.reserved.contains_key(*model));
        let missing: Vec<_> =
            missing.map(|(model, dormant)| (model.clone(), dormant.reported.weight_bytes)).collect();
        for (model, bytes) in missing {
            self.reserve(&model, bytes, loads, engine);
        }
    }

    fn reserve(&mut self, model: &ModelName, bytes: u64, loads: &Loads, engine: &EngineProcess) -> bool {
        let in_engine = loads.name_in_engine(model);
        let is_sent = engine.send(EngineCommand::Reserve { model: in_engine.clone(), bytes });
        self.reserved.extend(is_sent.then(|| (model.clone(), in_engine)));
        is_sent
    }

    /// Forgets the models that have left the target or the store, or whose load has failed.
    pub(super) fn retain(&mut self, target: &BTreeSet<ModelName>, stored: &[ModelRecord], loads: &Loads) {
        self.clocks.retain(target);
        self.models.retain(|model, dormant| {
            let is_stored = stored.iter().any(|record| record.is_same_version(&dormant.record));
            target.contains(model) && is_stored && loads.failure(model).is_none()
        });
    }

    pub(super) fn on_report(&mut self, loads: &Loads) {
        self.models.retain(|model, _| !loads.loaded().contains(model));
    }

    /// A load that may have ended the engine must not pass for a loaded model.
    pub(super) fn on_engine_exit(&mut self) {
        self.models.retain(|_, dormant| !dormant.is_waking);
        self.reserved.clear();
    }

    /// Adds the models to what the engine has reported.
    pub(super) fn describe(&self, view: &mut EngineView) {
        view.dormant.clear();
        let Some(report) = view.report.as_mut().filter(|_| !self.models.is_empty()) else {
            return;
        };

        let report = Arc::make_mut(report);
        for (model, dormant) in &self.models {
            report.models.insert(
                model.clone(),
                LoadedModel { tokens: dormant.reported.tokens, ..LoadedModel::default() },
            );
            if let Some((capacity, context)) = view.capacity.engine.as_mut().zip(dormant.context) {
                capacity.contexts.insert(model.clone(), context);
            }
            view.model_speeds.extend(dormant.speed.map(|speed| (model.clone(), speed)));
            view.loaded.insert(model.clone());
            view.loaded_versions.push(dormant.record.clone());

            if !dormant.is_waking {
                view.loading.remove(model);
                view.dormant.insert(model.clone(), dormant.reported.weight_bytes);
            }
        }
    }
}

/// The wall clock, as for `--keep SECONDS`: a night with a closed lid counts, and a clock that is set ahead costs one load.
fn now() -> Duration {
    Duration::from_millis(pomona_clocks::wall_ms())
}
