//! The names of models in the engine. It holds two versions of a model under the model's name and that of its next
//! version, and cannot rename them, so an update exchanges the meaning of the two names.

use std::collections::{BTreeMap, BTreeSet};

use pomona_common::ModelName;
use pomona_common::protocol::engine::{EngineEvent, EngineReadings};

#[derive(Debug, Default)]
pub(super) struct EngineNames {
    exchanged: BTreeSet<ModelName>,
}

impl EngineNames {
    pub(super) fn exchange(&mut self, model: &ModelName) {
        if !self.exchanged.remove(model) {
            self.exchanged.insert(model.clone());
        }
    }

    /// Translates in either direction.
    pub(super) fn translate(&self, name: &ModelName) -> ModelName {
        if self.exchanged.contains(name) {
            return name.next_version();
        }
        let model = name.next_version_of().filter(|model| self.exchanged.contains(model));
        model.unwrap_or_else(|| name.clone())
    }

    /// Gives an event the node's names. In reports, a second version's requests count as its model's.
    pub(super) fn translate_event(&self, event: &mut EngineEvent) {
        match event {
            EngineEvent::Loading { model, .. }
            | EngineEvent::Loaded { model }
            | EngineEvent::LoadFailed { model, .. }
            | EngineEvent::Unloaded(model) => *model = self.translate(model),
            EngineEvent::Prompt(step) => {
                step.model = step.model.next_version_of().unwrap_or(step.model.clone())
            }
            EngineEvent::Capacity(capacity) => {
                self.split_off_second(&mut capacity.contexts);
            }
            EngineEvent::LimitedContexts(contexts) => {
                self.split_off_second(contexts);
            }
            EngineEvent::Report(readings) => {
                let EngineReadings { report, speeds, .. } = &mut **readings;
                self.split_off_second(speeds);
                for (model, second) in self.split_off_second(&mut report.models) {
                    if let Some(serving) = report.models.get_mut(&model) {
                        serving.running += second.running;
                        serving.waiting += second.waiting;
                        serving.weight_bytes += second.weight_bytes;
                    }
                }
            }
            EngineEvent::Ready(_)
            | EngineEvent::Sequence { .. }
            | EngineEvent::Serves(_)
            | EngineEvent::DeviceFailed(_)
            | EngineEvent::Admitted(_) => {}
        }
    }

    /// Translates the keys, and returns the entries of second versions by their model.
    fn split_off_second<T>(&self, entries: &mut BTreeMap<ModelName, T>) -> BTreeMap<ModelName, T> {
        let mut second = BTreeMap::new();
        for (name, value) in std::mem::take(entries) {
            let name = self.translate(&name);
            match name.next_version_of() {
                Some(model) => second.insert(model, value),
                None => entries.insert(name, value),
            };
        }
        second
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use pomona_common::machine::capacity::EngineCapacity;

    use super::*;

    #[test]
    fn every_update_exchanges_the_two_names_of_its_model_only() {
        let [model, other] = ["m", "other"].map(|name| name.parse::<ModelName>().unwrap());
        let mut names = EngineNames::default();
        for serving_context in [1, 2, 1] {
            let mut event = EngineEvent::Capacity(EngineCapacity {
                contexts: BTreeMap::from([(model.clone(), 1), (model.next_version(), 2), (other.clone(), 3)]),
                ..EngineCapacity::default()
            });
            names.translate_event(&mut event);
            let expected = BTreeMap::from([(model.clone(), serving_context), (other.clone(), 3)]);
            assert_matches!(event, EngineEvent::Capacity(capacity) if capacity.contexts == expected);
            names.exchange(&model);
        }
    }
}
