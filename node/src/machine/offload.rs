//! Moves load off a laptop: the shell around [`Offloader`]. It feeds it the machine's readings, wakes the answers that
//! should move, and keeps its state in a file for `pomona why`, which may have no API key.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pomona_cluster_config::Config;
use pomona_common::machine::speed::ModelSpeed;
use pomona_common::{MachineRole, ModelName, NodeId, Request};
pub use pomona_node_decide::offload::UNMARKED_SLOTS;
use pomona_node_decide::offload::{
    AnswerId, EntryId, LocalEngine, Location, Offloader, PowerReading, SpeedRules, TurnEstimate, is_unmarked,
};
use pomona_routing::Work;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::cluster::keys::Keys;
use crate::files;
use crate::machine::reporter::Reporter;
use pomona_common::protocol::instructions::Instructions;

const STATE_FILE: &str = "offload.json";
/// Delay between the searches of leaving answers, so that the shortest get the rack's free slots. It is short, because an
/// engine grants only between steps, and its step after the first arrival prefills all that have come.
const SEARCH_STAGGER: Duration = Duration::from_millis(10);
const MAX_SEARCH_DELAY: Duration = Duration::from_secs(2);

/// The requests of a node's own endpoint, as of its last reading of the sensors.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OffloadState {
    /// The setting `node.offload`.
    pub enabled: bool,
    /// Whether unmarked requests are limited to [`UNMARKED_SLOTS`] now.
    pub limiting: bool,
    pub unmarked_here: usize,
    /// Percent of the time for agents, while they are paced.
    pub agent_pace: Option<u32>,
    pub running_elsewhere: BTreeMap<NodeId, usize>,
    pub latest_turn: Option<LatestTurn>,
}

/// The latest unmarked request whose time on this machine was known.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LatestTurn {
    pub model: ModelName,
    pub prompt_tokens: u32,
    pub cached_tokens: u32,
    /// Expected length of its answer.
    pub answer_tokens: u32,
    pub here_ms: u64,
    /// Longest time at which another machine would get it, if it was offered under a bound.
    pub within_ms: Option<u64>,
}

impl LatestTurn {
    fn of(estimate: &TurnEstimate) -> Self {
        Self {
            model: estimate.model.clone(),
            prompt_tokens: estimate.work.prompt,
            cached_tokens: estimate.cached,
            answer_tokens: estimate.work.answer,
            here_ms: milliseconds(estimate.here),
            within_ms: estimate.within.map(milliseconds),
        }
    }

    /// Its time on an idle machine with as much of it cached; `None` if that has not measured the model.
    pub fn ms_at(&self, speed: &ModelSpeed) -> Option<u64> {
        let work = Work { prompt: self.prompt_tokens, answer: self.answer_tokens };
        work.time(speed, self.cached_tokens, 0).map(milliseconds)
    }
}

fn milliseconds(time: Duration) -> u64 {
    time.as_millis().try_into().unwrap_or(u64::MAX)
}

/// Reads the state that the node in this folder wrote last; `None` if it wrote none.
pub fn read(folder: &Path) -> Option<OffloadState> {
    serde_json::from_slice(&fs::read(folder.join(STATE_FILE)).ok()?).ok()
}

/// Clones share the state.
#[derive(Clone)]
pub(crate) struct Offload(Arc<Shared>);

struct Shared {
    is_enabled: bool,
    began: Instant,
    offloader: Mutex<Offloader>,
    leavers: watch::Sender<Vec<AnswerId>>,
}

/// Counts an answer at its location until it is dropped.
pub(crate) struct EntryGuard {
    offload: Offload,
    id: EntryId,
}

impl Offload {
    pub(crate) fn new(config: &Config) -> Self {
        let rules = SpeedRules {
            max_slowdown: config.laptop.max_slowdown,
            prefer_faster: config.laptop.prefer_faster,
        };
        Self(Arc::new(Shared {
            is_enabled: config.offload,
            began: Instant::now(),
            offloader: Mutex::new(Offloader::new(rules)),
            leavers: watch::Sender::default(),
        }))
    }

    /// See [`Offloader::admit`].
    pub(crate) fn admit(&self, request: &Request, engine: Option<LocalEngine<'_>>) -> (EntryGuard, bool) {
        let (id, leaves) = self.update(|offloader, now| offloader.admit(request, engine, now));
        (self.guard(id), leaves)
    }

    /// See [`Offloader::track`].
    pub(crate) fn track(&self, request: &Request, engine: Option<LocalEngine<'_>>) -> EntryGuard {
        self.guard(self.update(|offloader, _| offloader.track(request, engine)))
    }

    /// Waits until a local answer should move. Cancel-safe.
    pub(crate) async fn should_leave(&self, request: &Request) {
        if !is_unmarked(request) {
            return std::future::pending().await;
        }
        let answer = (request.id, request.choice);
        let mut leavers = self.0.leavers.subscribe();
        // The sender lives as long as this does.
        let _ = leavers.wait_for(|leavers| leavers.contains(&answer)).await;
    }

    /// Lets shorter leaving answers search first. Returns false if a slot has come free for this one meanwhile.
    pub(crate) async fn wait_for_shorter(&self, request: &Request) -> bool {
        let answer = (request.id, request.choice);
        let rank = || self.0.leavers.borrow().iter().position(|other| *other == answer);
        let Some(shorter) = rank() else {
            return true;
        };
        tokio::time::sleep((SEARCH_STAGGER * shorter as u32).min(MAX_SEARCH_DELAY)).await;
        rank().is_some()
    }

    /// Follows the machine's readings until the stop.
    pub(crate) async fn run(
        self,
        (reporter, mut instructions, keys): (Reporter, watch::Receiver<Instructions>, Keys),
        folder: PathBuf,
        stopped: CancellationToken,
    ) {
        let mut reports = reporter.latest();
        let (mut written, mut has_failed) = (None, false);
        loop {
            let (budget, shed_level) = {
                let now = instructions.borrow_and_update();
                (now.power_budget, now.shedding.shed_level)
            };
            let reported = reports.borrow_and_update().clone();
            let mut reading = PowerReading::of(&reported.report.machine, budget);
            if reported.agent_pace.is_some() {
                // Agents are paced on an unattended laptop too, and should leave it as well.
                reading.budget = budget;
            }
            let applies = self.0.is_enabled && keys.role().is_none_or(|role| role == MachineRole::Laptop);
            let state = self.update(|offloader, now| {
                offloader.set_agent_pace(reported.agent_pace);
                offloader.observe(applies, reading, shed_level, now);
                OffloadState {
                    enabled: self.0.is_enabled,
                    limiting: offloader.is_limiting(),
                    unmarked_here: offloader.unmarked_here(),
                    agent_pace: reported.agent_pace,
                    running_elsewhere: offloader.elsewhere(),
                    latest_turn: offloader.latest_turn().map(LatestTurn::of),
                }
            });
            if written.as_ref() != Some(&state) || has_failed {
                let outcome = files::write_json_unsynced(&folder.join(STATE_FILE), &state);
                if !has_failed && let Err(error) = &outcome {
                    tracing::warn!(%error, lasting = true, "failed to write {STATE_FILE}; `pomona why` will be out of date");
                }
                has_failed = outcome.is_err();
                written = Some(state);
            }
            tokio::select! {
                // A rented node erases its folder after the stop.
                biased;
                () = stopped.cancelled() => return,
                Ok(()) = reports.changed() => {}
                Ok(()) = instructions.changed() => {}
            }
        }
    }

    fn guard(&self, id: EntryId) -> EntryGuard {
        EntryGuard { offload: self.clone(), id }
    }

    /// Applies a change, and publishes the answers that should move after it.
    fn update<T>(&self, change: impl FnOnce(&mut Offloader, Duration) -> T) -> T {
        let mut offloader = self.0.offloader.lock();
        let result = change(&mut offloader, self.0.began.elapsed());
        let leavers = offloader.leavers();
        self.0.leavers.send_if_modified(|known| {
            let is_changed = *known != leavers;
            *known = leavers;
            is_changed
        });
        result
    }
}

impl EntryGuard {
    /// See [`Offloader::finish_within`].
    pub(crate) fn finish_within_ms(&self) -> Option<u32> {
        let within = self.offload.0.offloader.lock().finish_within(self.id)?;
        Some(within.as_millis().try_into().unwrap_or(u32::MAX))
    }

    pub(crate) fn locate(&self, location: Location) {
        self.offload.update(|offloader, _| offloader.locate(self.id, location));
    }
}

impl Drop for EntryGuard {
    fn drop(&mut self) {
        self.offload.update(|offloader, now| offloader.remove(self.id, now));
    }
}
