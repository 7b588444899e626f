//! The versioned settings that a session has sent to its node.

use std::collections::{BTreeMap, BTreeSet};

use pomona_common::protocol::control::CoordinatorMessage;
use pomona_common::{
    Aliases, Fallbacks, KnobSet, ModelName, NodeId, SamplingOverrides, SloSet, Truncation, Versioned,
};
use pomona_decide::ClusterState;

use crate::nodes::rented::hidden_models;
use crate::settings::Setting;

#[derive(Default)]
pub(super) struct SentSettings {
    /// By the name of the setting.
    versions: BTreeMap<&'static str, u64>,
    /// Private models that were left out of what was sent.
    hidden: BTreeSet<ModelName>,
}

impl SentSettings {
    /// Changed settings, without the models that the node must not learn of.
    pub(super) fn updates(&mut self, state: &ClusterState, node: NodeId) -> Vec<CoordinatorMessage> {
        let hidden = hidden_models(state, node);
        if hidden != self.hidden {
            // A node takes other contents under the version that it has.
            for name in [Aliases::NAME, SamplingOverrides::NAME, Truncation::NAME] {
                self.versions.remove(name);
            }
            self.hidden = hidden;
        }
        let mut updates = Vec::new();
        updates.extend(self.unsent(state).map(KnobSet::into_message));
        updates.extend(self.unsent(state).map(Fallbacks::into_message));
        updates.extend(self.unsent(state).map(SloSet::into_message));
        if let Some(mut aliases) = self.unsent::<Aliases>(state) {
            aliases.models.retain(|_, model| !self.hidden.contains(model));
            updates.push(aliases.into_message());
        }
        if let Some(mut sampling) = self.unsent::<SamplingOverrides>(state) {
            sampling.models.retain(|model, _| !self.hidden.contains(model));
            sampling.efforts.retain(|model, _| !self.hidden.contains(model));
            updates.push(sampling.into_message());
        }
        if let Some(mut truncation) = self.unsent::<Truncation>(state) {
            truncation.models.retain(|model| !self.hidden.contains(model));
            updates.push(truncation.into_message());
        }
        updates
    }

    /// The set in force, unless the node has its version. It counts as sent from then on.
    fn unsent<T: Setting>(&mut self, state: &ClusterState) -> Option<T> {
        let set = T::sets(state).current()?;
        let before = self.versions.insert(T::NAME, set.version());
        (before != Some(set.version())).then(|| set.clone())
    }
}
