//! One connected node: its session, its hello, and its latest reports.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use pomona_common::machine::capacity::NodeCapacity;
use pomona_common::machine::gate_counters::{GateCounters, Speeds};
use pomona_common::machine::plausible::{keep_plausible_capacity, keep_short};
use pomona_common::machine::report::{ModelProgress, NodeReport, REPORT_LAG};
use pomona_common::machine::speed::{ModelSpeed, ModelSpeeds};
use pomona_common::model_versions::{ModelVersions, TestLoad};
use pomona_common::policy::spending::Batch;
use pomona_common::protocol::control::VISION_SINCE;
use pomona_common::protocol::kv_permit::KvRequest;
use pomona_common::protocol::stream_request::StreamRequest;
use pomona_common::{Class, KnobSet, MachineRole, ModelDigests, ModelName, ModelRecord, Request, limits};
use pomona_decide::{Presence, presence};
use pomona_link::Session;
use pomona_routing::ReportAge;

/// Longest silence of a live node: two reports, and some slack.
const LIVENESS_TIMEOUT: Duration = Duration::from_millis(2500);

/// More ends than this would outnumber any report's sequences.
const MAX_RECENT_ENDS: usize = 64;

const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_PROGRESS_ENTRIES: usize = 16;
/// Time after which a requested copy that keeps failing is given up.
const REQUESTED_COPY_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

pub(crate) struct Hello {
    pub(crate) name: String,
    pub(crate) version: String,
    pub(crate) instance: u64,
    pub(crate) models: Vec<ModelRecord>,
}

#[derive(Debug)]
pub(crate) struct Connected {
    pub(crate) session: Session,
    pub(crate) name: String,
    pub(crate) version: String,
    /// Random number of its process.
    pub(crate) instance: u64,
    pub(crate) since: Instant,
    /// Requests from this coordinator that run there.
    pub(crate) in_flight: AtomicU32,
    /// Notified when another node needs its weights through this coordinator.
    pub(crate) give: tokio::sync::Notify,
    soft: Mutex<SoftState>,
}

#[derive(Debug, Clone, Default)]
struct SoftState {
    stored: Vec<ModelRecord>,
    versions: BTreeMap<ModelName, ModelVersions>,
    /// Models that left its store during this session.
    removed: BTreeSet<ModelName>,
    /// Models of the catalogue that it has asked for and does not store yet, and since when.
    requested: BTreeMap<ModelName, Instant>,
    report: Option<(Instant, Arc<NodeReport>)>,
    /// Start of the present pause of its batch work.
    stands: Option<Instant>,
    /// `None` if it has not reported any.
    gate_counters: Option<Arc<GateCounters>>,
    speeds: Option<Speeds>,
    /// Empty for nodes and engines before protocol 26.
    model_speeds: ModelSpeeds,
    /// `None` for nodes before protocol 18.
    capacity: Option<Arc<NodeCapacity>>,
    /// `None` before its first report, and for nodes before protocol 25.
    engine_protocol: Option<u16>,
    /// Of the latest report.
    progress: Vec<ModelProgress>,
    /// Reported cause of the latest kill of its engine, by model.
    kill_causes: BTreeMap<ModelName, String>,
    /// Knobs of its configuration, if reported.
    configured: Option<KnobSet>,
    /// Port on which it serves weights.
    serves: Option<u16>,
    /// Free bytes of the disk with its store.
    disk_free: Option<u64>,
    /// Latest usage of API keys at its endpoint, and when it was reported.
    spent: Option<(Instant, Batch)>,
    /// Time that its machine slept, if that is why this session began.
    slept_ms: Option<u64>,
    /// KV that it may fetch for requests in flight.
    kv_requests: Vec<Arc<KvRequest>>,
    /// When this coordinator's latest requests other than batch ended there.
    ends: VecDeque<Instant>,
}

impl Connected {
    pub(crate) fn new(session: Session, hello: Hello) -> Self {
        Self {
            session,
            name: hello.name.chars().take(limits::NODE_NAME_CHARS).collect(),
            version: hello.version,
            instance: hello.instance,
            since: Instant::now(),
            in_flight: AtomicU32::new(0),
            give: tokio::sync::Notify::new(),
            soft: Mutex::new(SoftState { stored: bounded(hello.models), ..SoftState::default() }),
        }
    }

    pub(crate) fn set_stored(&self, models: Vec<ModelRecord>) {
        let mut soft = self.soft();
        let before = std::mem::replace(&mut soft.stored, bounded(models));
        let before = before.into_iter().map(|record| record.name);
        let known = before.chain(std::mem::take(&mut soft.removed));
        let gone = known.filter(|name| soft.stored.iter().all(|record| record.name != *name));
        let removed = gone.take(limits::MODELS).collect();
        soft.removed = removed;
        let SoftState { stored, requested, .. } = &mut *soft;
        requested.retain(|name, _| stored.iter().all(|record| record.name != *name));
    }

    pub(crate) fn set_versions(&self, model: ModelName, versions: ModelVersions) {
        let known = &mut self.soft().versions;
        known.remove(&model);
        let is_its_own = versions.iter().all(|version| version.record.name == model);
        if versions != ModelVersions::default()
            && is_its_own
            && versions.is_plausible()
            && known.len() < limits::MODELS
        {
            known.insert(model, versions);
        }
    }

    pub(crate) fn versions(&self) -> BTreeMap<ModelName, ModelVersions> {
        self.soft().versions.clone()
    }

    /// The name under which it has a version of a model, and the digest of that version's files.
    pub(crate) fn find(&self, model: &ModelName, digests: &ModelDigests) -> Option<(ModelName, String)> {
        let soft = self.soft();
        let Some(versions) = soft.versions.get(model) else {
            let is_stored = soft.stored.iter().any(|own| own.name == *model && own.digests == *digests);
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
        let is_stored = self.soft().stored.iter().any(|own| own.name == *model);
        let has_passed = |versions: &ModelVersions| versions.test_load == Some(TestLoad::Passed);
        let is_next_usable = self.soft().versions.get(model).is_some_and(has_passed);
        let found = self.find(model, digests);
        is_stored && found.is_none_or(|(name, _)| name != *model && !is_next_usable)
    }

    /// Orders a copy outside the plan, unless the model has arrived meanwhile.
    pub(crate) fn request_copy(&self, record: &ModelRecord) {
        let mut soft = self.soft();
        if soft.stored.iter().all(|own| own.name != record.name) {
            soft.requested.insert(record.name.clone(), Instant::now());
        }
    }

    pub(crate) fn withdraw_copy(&self, model: &ModelName) {
        self.soft().requested.remove(model);
    }

    pub(crate) fn requested_copies(&self) -> Vec<ModelName> {
        let mut soft = self.soft();
        soft.requested.retain(|_, since| since.elapsed() < REQUESTED_COPY_TIMEOUT);
        soft.requested.keys().cloned().collect()
    }

    pub(crate) fn removed(&self) -> BTreeSet<ModelName> {
        self.soft().removed.clone()
    }

    pub(crate) fn set_slept(&self, slept_ms: u64) {
        self.soft().slept_ms = Some(slept_ms);
    }

    pub(crate) fn set_serves(&self, port: u16) {
        self.soft().serves = (port > 0).then_some(port);
    }

    pub(crate) fn set_disk_free(&self, bytes: u64) {
        self.soft().disk_free = Some(bytes);
    }

    /// Returns whether it is the first report of this session.
    pub(crate) fn set_report(&self, report: NodeReport) -> bool {
        let now = Instant::now();
        let stands = report.engine.as_ref().is_some_and(|engine| engine.standing() > 0);
        let mut soft = self.soft();
        soft.stands = stands.then(|| soft.stands.unwrap_or(now));
        soft.progress.clear();
        soft.report.replace((now, Arc::new(report))).is_none()
    }

    pub(crate) fn set_gate_counters(&self, mut gate_counters: GateCounters) {
        gate_counters.keep_plausible();
        self.soft().gate_counters = Some(Arc::new(gate_counters));
    }

    /// Returns whether a usable context has changed.
    pub(crate) fn set_capacity(&self, mut capacity: NodeCapacity) -> bool {
        keep_plausible_capacity(&mut capacity);
        let capacity = Arc::new(capacity);
        let before = self.soft().capacity.replace(capacity.clone());
        let before = before.as_ref().and_then(|before| before.engine.as_ref());
        before.map(|engine| &engine.contexts) != capacity.engine.as_ref().map(|engine| &engine.contexts)
    }

    pub(crate) fn capacity(&self) -> Option<Arc<NodeCapacity>> {
        self.soft().capacity.clone()
    }

    pub(crate) fn set_engine_protocol(&self, protocol: u16) {
        self.soft().engine_protocol = Some(protocol);
    }

    /// Protocol version of the node or of its engine, whichever is lower.
    pub(crate) fn protocol(&self) -> u16 {
        let engine = self.soft().engine_protocol;
        self.session.version().min(engine.unwrap_or(u16::MAX))
    }

    /// Whether it or its engine is too old for images.
    pub(crate) fn is_blind(&self) -> bool {
        self.protocol() < VISION_SINCE
    }

    pub(crate) fn set_model_speeds(&self, speeds: ModelSpeeds) {
        self.soft().model_speeds = speeds.into_iter().take(limits::MODELS).collect();
    }

    pub(crate) fn model_speed(&self, model: &ModelName) -> Option<ModelSpeed> {
        self.soft().model_speeds.get(model).copied()
    }

    pub(crate) fn set_progress(&self, mut progress: Vec<ModelProgress>) {
        progress.truncate(MAX_PROGRESS_ENTRIES);
        self.soft().progress = progress;
    }

    pub(crate) fn progress(&self) -> Vec<ModelProgress> {
        self.soft().progress.clone()
    }

    /// Sends a request whose answer is the rest of its stream. The error completes a sentence about the node.
    pub(crate) async fn call(
        &self,
        request: &StreamRequest,
        max_bytes: usize,
    ) -> Result<Vec<u8>, &'static str> {
        if self.session.version() < request.since() {
            return Err("runs an older version of Pomona");
        }
        let answer = tokio::time::timeout(CALL_TIMEOUT, self.session.call(request, max_bytes)).await;
        answer.ok().and_then(Result::ok).ok_or("does not answer")
    }

    pub(crate) fn set_speeds(&self, speeds: Speeds) {
        self.soft().speeds = Some(speeds);
    }

    pub(crate) fn set_kill_causes(&self, mut causes: BTreeMap<ModelName, String>) {
        keep_short(&mut causes);
        self.soft().kill_causes = causes;
    }

    /// Reported cause of the latest kill of its engine, by model.
    pub(crate) fn kill_causes(&self) -> BTreeMap<ModelName, String> {
        self.soft().kill_causes.clone()
    }

    pub(crate) fn set_configured(&self, knobs: KnobSet) {
        self.soft().configured = Some(knobs);
    }

    pub(crate) fn configured(&self) -> Option<KnobSet> {
        self.soft().configured.clone()
    }

    pub(crate) fn speeds(&self) -> Option<Speeds> {
        self.soft().speeds
    }

    pub(crate) fn set_spent(&self, mut batch: Batch) {
        batch.spent.truncate(limits::BATCH_ENTRIES);
        self.soft().spent = Some((Instant::now(), batch));
    }

    pub(crate) fn spent(&self) -> Option<(Instant, Batch)> {
        self.soft().spent.clone()
    }

    /// Latest counters for the gates.
    pub(crate) fn gate_counters(&self) -> Option<Arc<GateCounters>> {
        self.soft().gate_counters.clone()
    }

    pub(crate) fn stored(&self) -> Vec<ModelRecord> {
        self.soft().stored.clone()
    }

    /// Whether it stores this model with the same digests.
    pub(crate) fn stores(&self, record: &ModelRecord) -> bool {
        let soft = self.soft();
        let mut stored = soft.stored.iter();
        stored.any(|own| own.name == record.name && own.digests == record.digests)
    }

    /// Whether it serves weights through a coordinator. A node that serves any has reported its port.
    pub(crate) fn gives_through(&self) -> bool {
        self.soft().serves.is_some()
    }

    /// The last report and its age.
    pub(crate) fn report(&self) -> Option<(Duration, Arc<NodeReport>)> {
        let soft = self.soft();
        soft.report.as_ref().map(|(at, report)| (at.elapsed(), report.clone()))
    }

    /// Time for which its batch work has been paused.
    pub(crate) fn stands_for(&self) -> Option<Duration> {
        Some(self.soft().stands?.elapsed())
    }

    pub(crate) fn slept_ms(&self) -> Option<u64> {
        self.soft().slept_ms
    }

    pub(crate) fn presence(&self, role: MachineRole) -> Presence {
        presence(role, Some(self.report_age()))
    }

    /// Age of its last report, and the line of its session.
    pub(crate) fn report_age(&self) -> ReportAge {
        ReportAge { age_ms: self.heard_ago().as_millis() as u64, line: self.session.line() }
    }

    /// Free bytes of the disk with its store, if reported.
    pub(crate) fn disk_free(&self) -> Option<u64> {
        self.soft().disk_free
    }

    /// Address at which it serves weights to a node at `asker`.
    pub(crate) fn gives_at(&self, asker: SocketAddr) -> Option<SocketAddr> {
        let ip = self.session.remote_address().ip();
        // A loopback address is reachable only from its own machine.
        let reachable = !ip.is_loopback() || asker.ip().is_loopback();
        let port = self.soft().serves.filter(|_| reachable)?;
        Some(SocketAddr::new(ip, port))
    }

    /// Whether this coordinator has given it a request that may fetch this KV. True once for each such request.
    pub(crate) fn take_kv_request(&self, request: &KvRequest) -> bool {
        let requests = &mut self.soft().kv_requests;
        let index = requests.iter().position(|given| **given == *request);
        index.map(|index| requests.swap_remove(index)).is_some()
    }

    /// Requests other than batch that have ended there, and that its report may still count.
    pub(crate) fn just_ended(&self) -> u32 {
        let ends = &mut self.soft().ends;
        ends.retain(|at| at.elapsed() < REPORT_LAG);
        ends.len() as u32
    }

    fn note_end(&self) {
        let ends = &mut self.soft().ends;
        ends.truncate(MAX_RECENT_ENDS - 1);
        ends.push_front(Instant::now());
    }

    /// Whether its last report is so recent that it is certainly connected.
    pub(crate) fn is_alive(&self) -> bool {
        self.session.is_open() && self.heard_ago() < LIVENESS_TIMEOUT
    }

    /// Age of its last report, or of the session while there is none.
    fn heard_ago(&self) -> Duration {
        self.report().map_or(self.since.elapsed(), |(age, _)| age)
    }

    fn soft(&self) -> MutexGuard<'_, SoftState> {
        self.soft.lock()
    }
}

/// Counts a request while it runs on a node.
pub(crate) struct InFlight {
    connected: Arc<Connected>,
    kv_request: Option<Arc<KvRequest>>,
    /// Whether the node has granted it, and it is no batch.
    is_rival: bool,
}

impl InFlight {
    pub(crate) fn new(connected: Arc<Connected>) -> Self {
        connected.in_flight.fetch_add(1, Ordering::Relaxed);
        Self { connected, kv_request: None, is_rival: false }
    }

    pub(crate) fn granted(mut self, class: Class) -> Self {
        self.is_rival = class != Class::Batch;
        self
    }

    /// Lets the node fetch a request's KV while it runs.
    pub(crate) fn vouching_for(mut self, request: &Request) -> Self {
        self.kv_request = KvRequest::of(request).map(Arc::new);
        self.connected.soft().kv_requests.extend(self.kv_request.clone());
        self
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.connected.in_flight.fetch_sub(1, Ordering::Relaxed);
        if self.is_rival {
            self.connected.note_end();
        }
        if let Some(request) = &self.kv_request {
            // By identity: a warm-up and the answer that follows it ask for the same KV.
            self.connected.soft().kv_requests.retain(|given| !Arc::ptr_eq(given, request));
        }
    }
}

fn bounded(mut models: Vec<ModelRecord>) -> Vec<ModelRecord> {
    models.truncate(limits::MODELS);
    models.retain(ModelRecord::is_plausible);
    models
}
