//! Warns of this machine's settings that the cluster's knobs and service levels replace, or that its slots cap.

use std::collections::BTreeMap;

use pomona_cluster_config::agreed_values;
use pomona_common::{EngineKnobs, KnobSet, SloSet};

pub(super) struct Overrides {
    /// The settings that differ from their defaults.
    configured: BTreeMap<String, u32>,
    /// The agreed values at the last call, so that each is logged once.
    agreed: BTreeMap<String, u32>,
}

impl Overrides {
    pub(super) fn new(knobs: &EngineKnobs, slos: &SloSet) -> Self {
        let defaults = agreed_values(Some(&KnobSet::default()), Some(&SloSet::default()));
        let mut configured = agreed_values(Some(&KnobSet::of(knobs)), Some(slos));
        configured.retain(|key, value| defaults.get(key) != Some(value));

        for setting in configured.keys() {
            if let Some(slots) = knobs.capped_value(setting.trim_start_matches("engine.")) {
                tracing::warn!(%setting, slots, "engine.total_slots leaves fewer slots than this setting asks for: raise it too");
            }
        }
        Self { configured, agreed: BTreeMap::new() }
    }

    pub(super) fn warn(&mut self, knobs: Option<&KnobSet>, slos: Option<&SloSet>) {
        for (setting, configured, agreed) in self.newly_replaced(agreed_values(knobs, slos)) {
            tracing::warn!(
                %setting,
                configured,
                agreed,
                "the cluster's value replaces that of this machine's variable or file: see `pomona config`"
            );
        }
    }

    /// Each with its configured and its agreed value.
    fn newly_replaced(&mut self, agreed: BTreeMap<String, u32>) -> Vec<(String, u32, u32)> {
        let before = std::mem::replace(&mut self.agreed, agreed);
        let replaced = |(key, own): (&String, &u32)| {
            let agreed = self.agreed.get(key)?;
            (agreed != own && before.get(key) != Some(agreed)).then(|| (key.clone(), *own, *agreed))
        };
        self.configured.iter().filter_map(replaced).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_configured_value_that_loses_is_named_and_only_once() {
        let mut knobs = EngineKnobs::default();
        (knobs.batch.window_ms, knobs.batch.max_slots) = (80, 3);
        let mut overrides = Overrides::new(&knobs, &SloSet::default());
        let mut set = KnobSet::of(&knobs);
        (set.batch.window_ms, set.batch.step_share) = (200, 50);
        let agreed = agreed_values(Some(&set), Some(&SloSet::default()));

        assert!(overrides.newly_replaced(agreed_values(None, None)).is_empty());
        assert_eq!(
            overrides.newly_replaced(agreed.clone()),
            [("engine.batch.window_ms".to_owned(), 80, 200)]
        );
        assert!(overrides.newly_replaced(agreed).is_empty());
    }
}
