//! One connected node: its session, its hello, what it has reported, and what this coordinator has asked of it.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use pomona_common::machine::report::REPORT_LAG;
use pomona_common::protocol::control::{Hello, Report};
use pomona_common::protocol::illness::Illness;
use pomona_common::protocol::kv_permit::KvRequest;
use pomona_common::protocol::stream_request::StreamRequest;
use pomona_common::{CacheScope, Class, MachineRole, ModelName, NodeId, Request, limits};
use pomona_decide::dispatch::{InFlightRequests, RequestKind};
use pomona_decide::{Presence, Vitals, presence};
use pomona_link::Session;
use pomona_routing::ReportAge;
use tokio::sync::watch;

use crate::nodes::snapshot::Snapshot;

/// Longest silence of a live node: two reports, and some slack.
const LIVENESS_TIMEOUT: Duration = Duration::from_millis(2500);

/// More ends than this would outnumber any report's sequences.
const MAX_RECENT_ENDS: usize = 64;

const CALL_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct Connected {
    pub(crate) session: Session,
    pub(crate) name: String,
    pub(crate) version: String,
    /// Random number of its process.
    pub(crate) instance: u64,
    /// The chip that its hello named. Its reports have the final word.
    pub(crate) chip: String,
    pub(crate) since: Instant,
    /// Notified when another node needs its weights through this coordinator.
    pub(crate) give: tokio::sync::Notify,
    /// While its engine is silent: the time until the kill.
    kill_in: watch::Sender<Option<Duration>>,
    soft: Mutex<SoftState>,
}

#[derive(Debug, Default)]
struct SoftState {
    snapshot: Arc<Snapshot>,
    in_flight: InFlightRequests,
    /// KV that it may fetch for requests in flight.
    kv_requests: Vec<Arc<(KvRequest, CacheScope)>>,
    /// When this coordinator's latest requests other than batch ended there.
    ends: VecDeque<Instant>,
}

impl Connected {
    pub(crate) fn new(session: Session, hello: Hello) -> Self {
        let mut snapshot = Snapshot::default();
        (snapshot.configured, snapshot.slept_ms) = (hello.configured, hello.slept_ms);
        snapshot.weights_port = hello.weights_port;
        snapshot.set_store(hello.store);
        Self {
            session,
            name: hello.name.chars().take(limits::NODE_NAME_CHARS).collect(),
            version: hello.version,
            instance: hello.instance,
            chip: hello.chip,
            since: Instant::now(),
            give: tokio::sync::Notify::new(),
            kill_in: watch::Sender::default(),
            soft: Mutex::new(SoftState { snapshot: Arc::new(snapshot), ..SoftState::default() }),
        }
    }

    /// What it has reported so far. Later messages do not change the result.
    pub(crate) fn snapshot(&self) -> Arc<Snapshot> {
        self.soft().snapshot.clone()
    }

    /// Locks the snapshot to record a message. It is copied only if a reader still holds it.
    pub(crate) fn snapshot_mut(&self) -> MappedMutexGuard<'_, Snapshot> {
        MutexGuard::map(self.soft(), |soft| Arc::make_mut(&mut soft.snapshot))
    }

    /// As [`Snapshot::set_report`], and notes which requests the report can know of.
    pub(crate) fn set_report(&self, node: NodeId, report: Report) -> bool {
        let kill_in = report.facts.illness.and_then(Illness::kill_in);
        let has_news = {
            let SoftState { snapshot, in_flight, .. } = &mut *self.soft();
            if snapshot.is_new(&report.readings) {
                in_flight.note_report();
            }
            Arc::make_mut(snapshot).set_report(node, report)
        };
        self.kill_in.send_if_modified(|known| std::mem::replace(known, kill_in) != kill_in);
        has_news
    }

    pub(crate) fn is_engine_silent(&self) -> bool {
        self.kill_in.borrow().is_some()
    }

    /// Waits until its engine is silent, and returns the time until the kill. Cancel-safe.
    pub(crate) async fn falls_silent(&self) -> Duration {
        let mut kill_in = self.kill_in.subscribe();
        // The sender lives as long as `self` does.
        kill_in.wait_for(Option::is_some).await.ok().and_then(|time| *time).unwrap_or_default()
    }

    pub(crate) fn vitals(&self, model: &ModelName) -> Vitals {
        let report_age = self.report_age();
        Vitals::of(&self.snapshot().facts, report_age, model)
    }

    /// Requests from this coordinator that run there.
    pub(crate) fn in_flight(&self) -> InFlightRequests {
        self.soft().in_flight
    }

    /// Sends a request whose answer is the rest of its stream. The error completes a sentence about the node.
    pub(crate) async fn call(
        &self,
        request: &StreamRequest,
        max_bytes: usize,
    ) -> Result<Vec<u8>, &'static str> {
        let answer = tokio::time::timeout(CALL_TIMEOUT, self.session.call(request, max_bytes)).await;
        answer.ok().and_then(Result::ok).ok_or("does not answer")
    }

    /// Whether it serves weights through a coordinator. A node that serves any has reported its port.
    pub(crate) fn gives_through(&self) -> bool {
        let snapshot = self.snapshot();
        snapshot.weights_port.is_some() && snapshot.audience.is_team()
    }

    pub(crate) fn presence(&self, role: MachineRole) -> Presence {
        presence(role, Some(self.report_age()))
    }

    /// Age of its last report, and the line of its session.
    pub(crate) fn report_age(&self) -> ReportAge {
        ReportAge { age_ms: self.heard_ago().as_millis() as u64, line: self.session.line() }
    }

    /// Address at which it serves weights to a node at `asker`.
    pub(crate) fn gives_at(&self, asker: SocketAddr) -> Option<SocketAddr> {
        let ip = self.session.remote_address().ip();
        // A loopback address is reachable only from its own machine.
        let snapshot = self.snapshot();
        let reachable =
            if ip.is_loopback() { asker.ip().is_loopback() } else { !snapshot.facts.has_closed_port };
        let port = snapshot.weights_port.filter(|_| reachable)?;
        Some(SocketAddr::new(ip, port))
    }

    /// The scope of a request that this coordinator has given it, and that may fetch this KV. Each is found once.
    pub(crate) fn take_kv_request(&self, request: &KvRequest) -> Option<CacheScope> {
        let requests = &mut self.soft().kv_requests;
        let index = requests.iter().position(|given| given.0 == *request);
        index.map(|index| requests.swap_remove(index).1)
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
        self.snapshot().age().unwrap_or_else(|| self.since.elapsed())
    }

    fn soft(&self) -> MutexGuard<'_, SoftState> {
        self.soft.lock()
    }
}

/// Counts a request while it runs on a node.
pub(crate) struct InFlight {
    connected: Arc<Connected>,
    kind: RequestKind,
    kv_request: Option<Arc<(KvRequest, CacheScope)>>,
    is_granted: bool,
}

impl InFlight {
    pub(crate) fn new(connected: Arc<Connected>, request: &Request) -> Self {
        let kind = RequestKind::of(request);
        connected.soft().in_flight.begin(kind);
        Self { connected, kind, kv_request: None, is_granted: false }
    }

    pub(crate) fn granted(mut self) -> Self {
        self.is_granted = true;
        self
    }

    /// Lets the node fetch a request's KV while it runs.
    pub(crate) fn vouching_for(mut self, request: &Request) -> Self {
        self.kv_request = KvRequest::of(request).map(|kv| Arc::new((kv, request.cache_scope())));
        self.connected.soft().kv_requests.extend(self.kv_request.clone());
        self
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.connected.soft().in_flight.end(self.kind);
        if self.is_granted && self.kind.class != Class::Batch {
            self.connected.note_end();
        }
        if let Some(request) = &self.kv_request {
            // By identity: a warm-up and the answer that follows it ask for the same KV.
            self.connected.soft().kv_requests.retain(|given| !Arc::ptr_eq(given, request));
        }
    }
}
