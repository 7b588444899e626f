//! Turns the configured settings of a model into the options of its load.

use std::collections::BTreeMap;
use std::path::PathBuf;

use pomona_cluster_config::{Config, ModelConfig};
use pomona_common::protocol::engine::ModelOptions;
use pomona_common::{ModelName, ModelRecord};

#[derive(Debug, Clone)]
pub(crate) struct ModelSettings {
    configured: BTreeMap<ModelName, ModelConfig>,
    /// Digest of the draft model's weights in each model's latest load.
    loaded_drafts: BTreeMap<ModelName, String>,
}

impl ModelSettings {
    pub(crate) fn new(config: &Config) -> Self {
        let mut configured = config.models.clone();
        if !config.speculation {
            // A draft model would only take memory.
            for model in configured.values_mut() {
                model.draft_model = None;
            }
        }
        Self { configured, loaded_drafts: BTreeMap::new() }
    }

    /// Options for a load that starts now.
    pub(super) fn for_load(
        &mut self,
        model: &ModelName,
        stored: &[ModelRecord],
        folder_of: impl Fn(&ModelName) -> PathBuf,
    ) -> ModelOptions {
        let Some(config) = self.configured.get(model) else {
            return ModelOptions::default();
        };
        let draft = self.draft(model, stored);
        if let Some(record) = draft {
            self.loaded_drafts.insert(model.clone(), record.digests.weights.clone());
        } else {
            self.loaded_drafts.remove(model);
            if let Some(draft) = &config.draft_model {
                tracing::warn!(%model, %draft, "loading without the draft model, which is not stored here: see `pomona doctor`");
            }
        }
        ModelOptions {
            kv_bits: config.kv_bits,
            draft_folder: draft.map(|record| folder_of(&record.name).to_string_lossy().into_owned()),
        }
    }

    /// Whether the model's draft model was pulled, replaced or removed since its latest load.
    pub(super) fn has_draft_changed(&self, model: &ModelName, stored: &[ModelRecord]) -> bool {
        self.loaded_drafts.get(model) != self.draft(model, stored).map(|record| &record.digests.weights)
    }

    fn draft<'a>(&self, model: &ModelName, stored: &'a [ModelRecord]) -> Option<&'a ModelRecord> {
        let name = self.configured.get(model)?.draft_model.as_ref()?;
        stored.iter().find(|record| record.name == *name && record.can_draft())
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::ModelDigests;

    use super::*;

    const FILE: &str = "[models.large]\ndraft_model = 'small'\n[models.long]\nkv_bits = 8\n";

    fn settings(file: &str) -> ModelSettings {
        ModelSettings::new(&Config::load(file, &BTreeMap::<String, String>::new()).unwrap())
    }

    fn small(weights: &str) -> [ModelRecord; 1] {
        [ModelRecord {
            name: "small".parse().unwrap(),
            digests: ModelDigests { weights: weights.into(), ..ModelDigests::default() },
            weight_bytes: 1,
            dequantized_bytes: 1,
            kv_bytes_per_token: 1,
            context: 1,
            created_s: 0,
        }]
    }

    fn load(settings: &mut ModelSettings, model: &str, stored: &[ModelRecord]) -> Option<ModelOptions> {
        let options =
            settings.for_load(&model.parse().unwrap(), stored, |name| format!("/store/{name}").into());
        (options != ModelOptions::default()).then_some(options)
    }

    #[test]
    fn only_configured_models_get_options() {
        let (mut on, stored) = (settings(FILE), small("a"));
        assert_eq!(load(&mut on, "small", &stored), None);
        assert_eq!(load(&mut on, "long", &stored).unwrap().kv_bits, Some(8));
        let large = load(&mut on, "large", &stored).unwrap();
        assert_eq!((large.kv_bits, large.draft_folder.as_deref()), (None, Some("/store/small")));
        assert_eq!(load(&mut on, "large", &small("adopted:a")), None);

        let mut off = settings(&format!("{FILE}[engine]\nspeculation = false"));
        assert_eq!(load(&mut off, "large", &stored), None);
        assert_eq!(load(&mut off, "long", &stored).unwrap().kv_bits, Some(8));
    }

    #[test]
    fn a_pulled_replaced_or_removed_draft_model_asks_for_one_reload() {
        let (mut settings, large) = (settings(FILE), "large".parse().unwrap());
        assert_eq!(load(&mut settings, "large", &[]), None);
        assert!(!settings.has_draft_changed(&large, &[]));
        let stores: [&[ModelRecord]; 3] = [&small("a"), &small("b"), &[]];
        for stored in stores {
            assert!(settings.has_draft_changed(&large, stored), "{stored:?}");
            assert_eq!(load(&mut settings, "large", stored).is_none(), stored.is_empty());
            assert!(!settings.has_draft_changed(&large, stored), "{stored:?}");
        }
    }
}
