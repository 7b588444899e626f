//! What an engine tells its node.

use std::time::Duration;

use pomona_common::Class;
use pomona_common::machine::capacity::{EngineCapacity, NodeCapacity};
use pomona_common::machine::gate_counters::{FirstToken, Speeds};
use pomona_common::machine::report::{ClassReport, EngineReport, LoadedModel};
use pomona_common::machine::speed::{ModelSpeed, ModelSpeeds};
use pomona_sched::SequenceCounts;

use super::Engine;
use crate::models::staging;

impl Engine {
    pub fn report(&mut self) -> EngineReport {
        let models = self.models.values().map(|record| {
            let SequenceCounts { waiting, running } =
                self.scheduler.sequence_counts(None, Some(&record.name));
            let loaded =
                LoadedModel { running, waiting, weight_bytes: record.weight_bytes, ..LoadedModel::default() };
            (record.name.clone(), loaded)
        });
        let models = models.collect();
        let classes = Class::ALL.map(|class| {
            let SequenceCounts { waiting, running } = self.scheduler.sequence_counts(Some(class), None);
            let report =
                ClassReport { waiting, running, tokens: self.tokens[class], ..ClassReport::default() };
            (class, report)
        });
        EngineReport {
            knobs: self.scheduler.paced_knobs(),
            models,
            classes: classes.into(),
            kv_used: self.scheduler.kv_running(),
            ..EngineReport::default()
        }
    }

    /// Interactive answers so far, and the first tokens of the latest.
    pub fn first_tokens(&self) -> (u64, Vec<FirstToken>) {
        (self.answers, self.first_tokens.clone())
    }

    /// How fast its steps are, as the product's engine tells it.
    pub fn speeds(&mut self) -> Speeds {
        Speeds {
            steps_percent: self.steadiness.percent(Duration::from_micros(self.now)),
            ..Speeds::default()
        }
    }

    /// The speeds that the scheduler has measured.
    pub fn model_speeds(&self) -> ModelSpeeds {
        let now = Duration::from_micros(self.now);
        let speeds = self.models.values().map(|record| {
            let speed =
                ModelSpeed { staging: staging(record), ..self.scheduler.model_speed(&record.name, now) };
            (record.name.clone(), speed)
        });
        speeds.collect()
    }

    /// The usable contexts of its models.
    pub fn capacity(&self) -> NodeCapacity {
        let models = self.models.keys();
        let contexts =
            models.filter_map(|model| Some((model.clone(), self.scheduler.usable_context(model)?)));
        let engine = EngineCapacity { contexts: contexts.collect(), ..EngineCapacity::default() };
        NodeCapacity { engine: Some(engine), ..NodeCapacity::default() }
    }

    /// Bytes of KV cache: of rows, and of cached prefixes.
    pub fn kv_bytes(&self) -> u64 {
        self.scheduler.kv_allocated()
    }

    /// Sequences of a class in slots.
    pub fn running_of(&self, class: Class) -> u32 {
        self.scheduler.sequence_counts(Some(class), None).running
    }

    /// Sequences of a class that wait or run.
    pub fn of_class(&self, class: Class) -> u32 {
        let SequenceCounts { waiting, running } = self.scheduler.sequence_counts(Some(class), None);
        waiting + running
    }
}
