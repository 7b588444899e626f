//! The sampling and vision settings of the catalogue's models, as their holders have told them. They outlast a holder's
//! session.

use std::collections::BTreeMap;

use pomona_common::protocol::store_listing::StoreListing;
use pomona_common::version_settings::{ByVersion, SettingsRank, ToldSettings, VersionSettings};
use pomona_common::{ModelName, ModelRecord, NodeId};
use pomona_decide::{ClusterState, is_of_team};

#[derive(Debug, Default)]
pub(super) struct KnownSettings {
    /// The log index at the last review; `None` after a store has changed.
    pub(super) reviewed_at: Option<u64>,
    claims: ByVersion<(Claim, SettingsRank)>,
}

/// The settings that one holder has reported.
#[derive(Debug, Clone)]
struct Claim {
    settings: VersionSettings,
    is_of_team: bool,
    /// Digest of the version's manifest.
    files: String,
    is_current: bool,
}

impl Claim {
    fn rank(&self, state: &ClusterState, model: &ModelName, position: u64) -> SettingsRank {
        let is_latest = state.versions.get(model).is_none_or(|history| history.files == self.files);
        SettingsRank { is_of_team: self.is_of_team, is_latest, position }
    }
}

impl KnownSettings {
    pub(super) fn get(&self, model: &ModelRecord) -> Option<ToldSettings> {
        let (claim, rank) = self.claims.get(model)?;
        Some(ToldSettings { settings: claim.settings.clone(), rank: *rank })
    }

    /// Takes the best word of the connected nodes on each listed model, unless a better one is remembered.
    pub(super) fn review<'a>(
        &mut self,
        state: &ClusterState,
        stores: impl Iterator<Item = (NodeId, &'a StoreListing)>,
    ) {
        let told = stores.flat_map(|(node, store)| claims(state, node, store));
        let remembered =
            state.catalogue.values().filter_map(|listed| Some((listed, self.claims.get(listed)?.0.clone())));
        let mut best = BTreeMap::<&ModelName, (&ModelRecord, Claim)>::new();
        for (listed, claim) in told.chain(remembered) {
            let order = |claim: &Claim| (claim.rank(state, &listed.name, 0), claim.is_current);
            if best.get(&listed.name).is_none_or(|(_, other)| order(&claim) > order(other)) {
                best.insert(&listed.name, (listed, claim));
            }
        }

        self.claims.retain_models(|model| state.catalogue.contains_key(model));
        for (listed, claim) in best.into_values() {
            let rank_at = |position| claim.rank(state, &listed.name, position);
            // An unchanged claim keeps its position, or every commit would have the facts sent again.
            let rank = match self.claims.get(listed) {
                Some((known, rank))
                    if known.settings == claim.settings && *rank == rank_at(rank.position) =>
                {
                    *rank
                }
                _ => rank_at(state.position(state.recent.index())),
            };
            self.claims.insert(listed.name.clone(), listed.digests.clone(), (claim, rank));
        }
        self.reviewed_at = Some(state.recent.index());
    }
}

/// A node's words on the catalogue's versions.
fn claims<'a>(state: &'a ClusterState, node: NodeId, store: &StoreListing) -> Vec<(&'a ModelRecord, Claim)> {
    let claim = |(name, settings): (&ModelName, &VersionSettings)| {
        let updated = name.next_version_of();
        let listed = state.catalogue.get(updated.as_ref().unwrap_or(name))?;
        let versions = store.versions.get(&listed.name)?;
        let version = if updated.is_some() { &versions.next } else { &versions.current };
        let files = version.as_ref().filter(|own| own.record.digests == listed.digests)?.files.clone();
        let (settings, is_of_team) = (settings.clone(), is_of_team(state, node));
        Some((listed, Claim { settings, is_of_team, files, is_current: updated.is_none() }))
    };
    store.settings.iter().filter_map(claim).collect()
}

#[cfg(test)]
mod tests {
    use pomona_common::model_versions::{ModelVersion, ModelVersions};
    use pomona_common::{MachineRole, ModelDigests, SamplingDefaults};
    use pomona_decide::NodeRecord;

    use super::*;

    const RACK: NodeId = NodeId::from_bits(1);
    const RENTED: NodeId = NodeId::from_bits(2);

    fn record(weights: &str) -> ModelRecord {
        ModelRecord {
            name: "m".parse().unwrap(),
            digests: ModelDigests { weights: weights.into(), ..ModelDigests::default() },
            weight_bytes: 1,
            dequantized_bytes: 1,
            kv_bytes_per_token: 1,
            context: 1,
            created_s: 0,
        }
    }

    fn state(weights: &str) -> ClusterState {
        let mut state = ClusterState::default();
        for (node, role) in [(RACK, MachineRole::Rack), (RENTED, MachineRole::Rented)] {
            state.nodes.insert(node, NodeRecord { role, ..NodeRecord::default() });
        }
        state.catalogue.insert(record(weights).name, record(weights));
        state
    }

    /// A store with a current version and perhaps a next one, each with its weights and its `top_k`.
    fn store(versions: &[(&str, f64)]) -> StoreListing {
        let (name, mut store) = (record("").name, StoreListing::default());
        for (name, (_, top_k)) in [name.clone(), name.next_version()].into_iter().zip(versions) {
            let mut sampling = SamplingDefaults::default();
            sampling.set("top_k", *top_k).unwrap();
            store.settings.insert(name, VersionSettings { sampling, vision: None });
        }
        let mut versions = versions.iter().map(|(weights, _)| ModelVersion {
            record: record(weights),
            files: String::new(),
            replaces: Vec::new(),
        });
        store
            .versions
            .insert(name, ModelVersions { current: versions.next(), next: versions.next(), test_load: None });
        store
    }

    fn top_k(known: &KnownSettings, weights: &str) -> Option<f64> {
        known.get(&record(weights))?.settings.sampling.get("top_k")
    }

    #[test]
    fn the_teams_word_outranks_a_rented_macs_and_outlasts_its_holder() {
        let (state, mut known) = (state("a"), KnownSettings::default());
        let (of_team, of_rented) = (store(&[("a", 1.0)]), store(&[("a", 2.0)]));

        for (stores, expected) in [
            (vec![], None),
            (vec![(RENTED, &of_rented)], Some(2.0)),
            (vec![(RACK, &of_team), (RENTED, &of_rented)], Some(1.0)),
            (vec![(RENTED, &of_rented)], Some(1.0)),
            (vec![], Some(1.0)),
        ] {
            known.review(&state, stores.into_iter());
            assert_eq!(top_k(&known, "a"), expected);
        }

        known.review(&ClusterState::default(), [].into_iter());
        assert_eq!(top_k(&known, "a"), None, "the model was removed");
    }

    #[test]
    fn settings_after_an_update_outrank_those_of_a_coordinator_that_lags_or_knows_an_outdated_holder() {
        let with_files = |top_k, files: &str| {
            let mut store = store(&[("a", top_k)]);
            store
                .versions
                .values_mut()
                .flat_map(|of| &mut of.current)
                .for_each(|own| own.files = files.into());
            store
        };
        let (old, new) = (with_files(1.0, "old"), with_files(2.0, "new"));
        let (before, mut after) = (state("a"), state("a"));
        after.versions.entry(record("a").name).or_default().files = "new".into();
        after.epoch = 1;
        let rank = |reviews: &[(&ClusterState, &StoreListing)]| {
            let mut known = KnownSettings::default();
            for (state, store) in reviews {
                known.review(state, [(RACK, *store)].into_iter());
            }
            known.get(&record("a")).unwrap().rank
        };

        let updated = rank(&[(&before, &old), (&after, &new)]);
        assert!(updated > rank(&[(&before, &old)]) && updated > rank(&[(&after, &old)]));
        let mut later = after.clone();
        later.epoch = 2;
        assert_eq!(rank(&[(&after, &new), (&later, &new), (&later, &old)]), updated);
    }

    #[test]
    fn an_update_has_its_settings_at_its_commit_and_running_requests_keep_theirs() {
        let (updating, mut known) = (store(&[("a", 1.0), ("b", 2.0)]), KnownSettings::default());

        known.review(&state("a"), [(RACK, &updating)].into_iter());
        assert_eq!(["a", "b"].map(|weights| top_k(&known, weights)), [Some(1.0), None]);

        known.review(&state("b"), [(RACK, &updating)].into_iter());
        assert_eq!(["a", "b"].map(|weights| top_k(&known, weights)), [Some(1.0), Some(2.0)]);
    }
}
