//! What a node has reported in its session. A node's program may not be trusted, so values with no bound of
//! their own come in through setters that limit them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use pomona_common::machine::capacity::NodeCapacity;
use pomona_common::machine::gate_counters::{GateCounters, Speeds};
use pomona_common::machine::gpu_limits::GpuLimits;
use pomona_common::machine::plausible::{keep_plausible_capacity, keep_short};
use pomona_common::machine::report::{ModelProgress, NodeReport};
use pomona_common::machine::speed::ModelSpeeds;
use pomona_common::model_versions::TestLoad;
use pomona_common::policy::spending::Batch;
use pomona_common::protocol::control::Report;
use pomona_common::protocol::folder_problem::{FolderProblem, plausible_text};
use pomona_common::protocol::node_facts::{MAX_BUSIEST_CALLERS, NodeFacts};
use pomona_common::protocol::selftest_problem::SelftestProblem;
use pomona_common::protocol::store_listing::StoreListing;
use pomona_common::vision::VisionSpec;
use pomona_common::{
    Audience, Class, Failure, KnobSet, ModelDigests, ModelName, ModelRecord, NodeId, Request, limits,
};
use pomona_decide::ClusterState;
use pomona_decide::dispatch::{PEOPLE_MEMORY, shows_people};

const MAX_PROGRESS_ENTRIES: usize = 16;
/// Twice a SHA-256 in hex.
const MAX_DIGEST_CHARS: usize = 128;

/// The node's hello, and its latest report and store. `None` is what the node has not reported.
#[derive(Debug, Clone, Default)]
pub(crate) struct Snapshot {
    pub(crate) store: Arc<StoreListing>,
    /// The versions in `store` that serve.
    pub(crate) stored: Vec<ModelRecord>,
    /// Models that left its store during this session.
    pub(crate) removed: BTreeSet<ModelName>,
    pub(crate) report: Option<Arc<NodeReport>>,
    reported_at: Option<Instant>,
    people_seen_at: Option<Instant>,
    /// Start of the present pause of its batch work.
    stands_since: Option<Instant>,
    pub(crate) gate_counters: Option<Arc<GateCounters>>,
    pub(crate) speeds: Option<Speeds>,
    pub(crate) model_speeds: ModelSpeeds,
    pub(crate) facts: Arc<NodeFacts>,
    /// When the position of its API keys has last changed.
    keys_position_since: Option<Instant>,
    /// `None` before its first report.
    pub(crate) capacity: Option<Arc<NodeCapacity>>,
    /// Copies and loads, as of the latest report.
    pub(crate) progress: Vec<ModelProgress>,
    /// Cause of the latest kill of its engine, by model.
    pub(crate) kill_causes: BTreeMap<ModelName, String>,
    /// Knobs of its configuration.
    pub(crate) configured: Option<KnobSet>,
    /// Port on which it serves weights.
    pub(crate) weights_port: Option<u16>,
    pub(crate) audience: Audience,
    /// Free bytes of the disk with its store.
    pub(crate) disk_free: Option<u64>,
    /// Latest usage of API keys at its endpoint, and when it was reported.
    pub(crate) spent: Option<(Instant, Batch)>,
    /// Time that its machine slept, if that is why this session began.
    pub(crate) slept_ms: Option<u64>,
}

impl Snapshot {
    /// Time since the last report.
    pub(crate) fn age(&self) -> Option<Duration> {
        Some(self.reported_at?.elapsed())
    }

    /// Time for which its batch work has been paused.
    pub(crate) fn stands_for(&self) -> Option<Duration> {
        Some(self.stands_since?.elapsed())
    }

    /// Time for which its API keys have been from a later position than a coordinator's, which only grows.
    pub(crate) fn ahead_for(&self, position: u64) -> Option<Duration> {
        let since = self.keys_position_since.filter(|_| self.facts.keys_position > Some(position))?;
        Some(since.elapsed())
    }

    /// The record that it stores under a name, in whichever version.
    pub(crate) fn stored_as(&self, model: &ModelName) -> Option<&ModelRecord> {
        self.stored.iter().find(|own| own.name == *model)
    }

    /// Whether it stores this model with the same digests.
    pub(crate) fn stores(&self, record: &ModelRecord) -> bool {
        self.stored.iter().any(|own| own.is_same_version(record))
    }

    /// Whether the node can read the files of a listed model.
    pub(crate) fn can_read(&self, model: &ModelName) -> bool {
        self.store.can_read(model)
    }

    /// Whether the node has a readable copy of this version.
    pub(crate) fn keeps(&self, record: &ModelRecord) -> bool {
        self.stores(record) && self.can_read(&record.name)
    }

    /// The name under which it has a version of a model, and the digest of that version's files.
    pub(crate) fn find(&self, model: &ModelName, digests: &ModelDigests) -> Option<(ModelName, String)> {
        let Some(versions) = self.store.versions.get(model) else {
            let is_stored = self.stored.iter().any(|own| own.name == *model && own.digests == *digests);
            return is_stored.then(|| (model.clone(), String::new()));
        };
        let slots = [(&versions.current, model.clone()), (&versions.next, model.next_version())];
        slots.into_iter().find_map(|(version, name)| {
            let version = version.as_ref().filter(|version| version.record.digests == *digests)?;
            Some((name, version.files.clone()))
        })
    }

    /// Whether it can answer only from other versions of a model. A next version counts once its test load has passed.
    pub(crate) fn lacks_version(&self, model: &ModelName, digests: &ModelDigests) -> bool {
        let versions = self.store.versions.get(model);
        let is_next_usable = versions.is_some_and(|versions| versions.test_load == Some(TestLoad::Passed));
        let has_version = self.find(model, digests).is_some_and(|(name, _)| name == *model || is_next_usable);
        self.stored_as(model).is_some() && !has_version
    }

    /// The length from which it refuses a model's prompts now.
    pub(crate) fn admitted_context(&self, model: &ModelName) -> Option<u32> {
        self.facts.gpu_limits.bounded(model, self.usable_context(model))
    }

    /// The node's refusal of a request that exceeds the [admitted context](Self::admitted_context).
    pub(crate) fn refusal_of_length(&self, request: &Request) -> Option<Failure> {
        self.facts.gpu_limits.refusal(request, self.usable_context(&request.model))
    }

    fn usable_context(&self, model: &ModelName) -> Option<u32> {
        self.capacity.as_ref()?.context(model)
    }

    /// The node's running copy or load of a model.
    pub(crate) fn progress_of(&self, model: &ModelName) -> Option<&ModelProgress> {
        self.progress.iter().find(|progress| progress.model == *model)
    }

    /// Whether its last report names a model as one that it could not copy or load.
    pub(crate) fn has_failed(&self, model: &ModelName) -> bool {
        self.report.as_ref().is_some_and(|report| report.failed.contains(model))
    }

    /// Whether the node's current version of a model is one that an update has replaced, perhaps under the same digests.
    pub(crate) fn has_old_version(&self, state: &ClusterState, model: &ModelName) -> bool {
        let current = self.store.versions.get(model).and_then(|versions| versions.current.as_ref());
        let listed = state.catalogue.get(model).zip(state.versions.get(model));
        current.zip(listed).is_some_and(|(own, (listed, history))| {
            // After a restore, a node may have later files under the listed digests.
            let is_ahead = own.record.digests == listed.digests && own.record.created_s > listed.created_s;
            !is_ahead && history.has_replaced(own, listed)
        })
    }

    /// Whether the node stores the catalogue's version of a model, with the files of its latest update.
    pub(crate) fn stores_latest(&self, state: &ClusterState, listed: &ModelRecord) -> bool {
        self.stores(listed) && !self.has_old_version(state, &listed.name)
    }

    /// The loaded models whose version an update has replaced.
    pub(crate) fn old_versions(&self, state: &ClusterState) -> Vec<ModelName> {
        let loaded = self.report.iter().flat_map(|report| loaded(report));
        loaded.filter(|model| self.has_old_version(state, model)).cloned().collect()
    }

    pub(crate) fn set_store(&mut self, mut store: StoreListing) {
        keep_plausible_store(&mut store);
        let before = std::mem::replace(&mut self.stored, store.models().cloned().collect());
        let known = before.into_iter().map(|record| record.name).chain(std::mem::take(&mut self.removed));
        self.removed = known.filter(|name| self.stored_as(name).is_none()).take(limits::MODELS).collect();
        self.store = Arc::new(store);
    }

    /// Whether these are other readings than the last. Repeated ones say nothing of the requests that were sent since.
    pub(crate) fn is_new(&self, readings: &NodeReport) -> bool {
        self.report.as_ref().is_none_or(|known| known.sequence != readings.sequence)
    }

    /// Returns whether the planner or the team's offer has something new to consider.
    pub(super) fn set_report(&mut self, node: NodeId, mut report: Report) -> bool {
        let audience = Audience::of(node, report.declines);
        let mut has_news = (self.audience, self.disk_free) != (audience, report.disk_free);
        (self.audience, self.disk_free) = (audience, report.disk_free);
        has_news |= self.set_capacity(report.capacity);
        has_news |= self.is_new(&report.readings) && self.set_readings(report.readings);
        self.set_facts(report.facts);

        report.gate_counters.keep_plausible();
        self.gate_counters = Some(Arc::new(report.gate_counters));
        keep_short(&mut report.kill_causes);
        self.kill_causes = report.kill_causes;
        report.progress.truncate(MAX_PROGRESS_ENTRIES);
        self.progress = report.progress;
        self.speeds = Some(report.speeds);
        self.model_speeds = report.model_speeds.into_iter().take(limits::MODELS).collect();
        has_news
    }

    /// Returns whether the readings are the first of this session, or have other loaded models or another obstacle.
    fn set_readings(&mut self, report: NodeReport) -> bool {
        let now = Instant::now();
        let stands = report.engine.as_ref().is_some_and(|engine| engine.standing() > 0);
        self.stands_since = stands.then(|| self.stands_since.unwrap_or(now));
        self.people_seen_at = shows_people(&report).then_some(now).or(self.people_seen_at);
        self.reported_at = Some(now);

        let has_news = self
            .report
            .as_ref()
            .is_none_or(|before| before.blocked != report.blocked || !loaded(before).eq(loaded(&report)));
        self.report = Some(Arc::new(report));
        has_news
    }

    /// Whether the node answers people, or did a moment ago.
    pub(crate) fn has_had_people(&self) -> bool {
        self.people_seen_at.is_some_and(|at| at.elapsed() < PEOPLE_MEMORY)
    }

    pub(crate) fn surplus_answers(&self, class: Class) -> u32 {
        self.facts.surplus_answers.get(&class).copied().unwrap_or(0)
    }

    /// Returns whether a usable context has changed.
    fn set_capacity(&mut self, mut capacity: NodeCapacity) -> bool {
        keep_plausible_capacity(&mut capacity);
        let before = self.capacity.as_ref().and_then(|before| before.engine.as_ref());
        let has_changed =
            before.map(|engine| &engine.contexts) != capacity.engine.as_ref().map(|engine| &engine.contexts);
        self.capacity = Some(Arc::new(capacity));
        has_changed
    }

    fn set_facts(&mut self, mut facts: NodeFacts) {
        facts.prefills.truncate(MAX_PROGRESS_ENTRIES);
        facts.busiest_callers.truncate(MAX_BUSIEST_CALLERS);
        while facts.best_prefill_ms.len() > limits::FIRST_TOKENS {
            facts.best_prefill_ms.pop_first();
        }
        let GpuLimits { lengths, memory } = &mut facts.gpu_limits;
        for lengths in memory.iter_mut().map(|memory| &mut memory.lengths).chain([lengths]) {
            lengths.retain(|model, _| self.stored_as(model).is_some());
        }
        facts.selftest_problem.iter_mut().for_each(SelftestProblem::keep_plausible);
        facts.dormant.retain(|model| self.stored_as(model).is_some());
        facts.without_room_to_wake.retain(|model| facts.dormant.contains(model));
        facts.interrupted_copies = facts.interrupted_copies.into_iter().take(limits::MODELS).collect();
        facts.keys_save_error = facts.keys_save_error.as_deref().map(plausible_text);
        if facts.keys_position != self.facts.keys_position {
            self.keys_position_since = Some(Instant::now());
        }
        self.facts = Arc::new(facts);
    }

    pub(crate) fn set_spent(&mut self, mut batch: Batch) {
        batch.spent.truncate(limits::BATCH_ENTRIES);
        self.spent = Some((Instant::now(), batch));
    }
}

fn keep_plausible_store(store: &mut StoreListing) {
    let StoreListing {
        versions,
        settings,
        fingerprints,
        hub_models,
        unpublished,
        bases,
        unreadable,
        folder_problem,
    } = store;
    versions
        .retain(|model, own| own.is_plausible() && own.iter().all(|version| version.record.name == *model));
    while versions.len() > limits::MODELS {
        versions.pop_last();
    }

    settings.retain(|name, own| {
        versions.contains_key(name.next_version_of().as_ref().unwrap_or(name))
            && own.vision.as_ref().is_none_or(VisionSpec::is_valid)
    });
    fingerprints.retain(|model, fingerprint| {
        let is_plain = fingerprint.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
        versions.contains_key(model) && fingerprint.len() <= MAX_DIGEST_CHARS && is_plain
    });
    hub_models.retain(|model| versions.contains_key(model));
    unreadable.retain(|model| versions.contains_key(model));
    folder_problem.iter_mut().for_each(FolderProblem::keep_plausible);

    let digests = std::mem::take(unpublished).into_iter().filter(|digest| digest.len() <= MAX_DIGEST_CHARS);
    *unpublished = digests.take(2 * limits::MODELS).collect();
    let is_short = |(own, base): &(String, String)| own.len().max(base.len()) <= MAX_DIGEST_CHARS;
    *bases = std::mem::take(bases).into_iter().filter(is_short).take(2 * limits::MODELS).collect();
}

fn loaded(report: &NodeReport) -> impl Iterator<Item = &ModelName> {
    report.engine.iter().flat_map(|engine| engine.models.keys())
}
