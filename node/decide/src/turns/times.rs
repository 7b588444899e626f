//! When a model was loaded and used, and so when its turn is over.

use std::time::Duration;

use pomona_common::protocol::model_use::ModelUse;
use pomona_common::{Class, PerClass, limits};

use super::request_kind::Source;

/// A turn lasts this many times as long as the model's load, so that loads take at most a quarter of the time.
const TURN_PER_LOAD: u32 = 3;
const MIN_TURN: Duration = Duration::from_secs(5);
/// With a load and a long answer, a waiting request stays well within the default progress timeout.
const MAX_TURN: Duration = Duration::from_mins(3);
/// No person waits while two jobs take turns, so their loads take at most an eleventh of the time.
const JOB_TURN_PER_LOAD: u32 = 10;
/// Half of batch's default progress timeout.
const MAX_JOB_TURN: Duration = Duration::from_mins(30);
/// A pause of half the load's time ends a turn early. Shorter ones are an agent's tool calls.
const LOAD_PER_PAUSE: u32 = 2;
pub(super) const MIN_PAUSE: Duration = Duration::from_millis(500);
const MAX_PAUSE: Duration = Duration::from_secs(15);

/// The requests that wait for a model's memory.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rival {
    pub(super) class: Class,
    /// Whether all of them are lines of jobs.
    pub(super) is_job: bool,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ModelTimes {
    pub(super) load_began: Duration,
    pub(super) load_ended: Duration,
    /// When each class last had a request for it.
    pub(super) used: PerClass<Option<Duration>>,
    /// The start of the model's present unbroken run of interactive or background requests.
    pub(super) busy_since: Option<Duration>,
    has_had_job_lines: bool,
    last_direct_request: Option<Duration>,
}

impl ModelTimes {
    pub(super) fn note_source(&mut self, source: Source, now: Duration) {
        match source {
            Source::Client => self.last_direct_request = Some(now),
            Source::JobLine => self.has_had_job_lines = true,
            Source::Cluster => {}
        }
    }

    /// Whether the model has to give way to `rival`. Less urgent work earns it no turn.
    pub(super) fn is_turn_over(&self, rival: Rival, now: Duration) -> bool {
        let used = self.last_use_from(rival.class);
        if used.is_none() && self.last_use_from(Class::Batch).is_some() {
            return true;
        }

        let load = self.load_ended.saturating_sub(self.load_began);
        let turn = if rival.is_job && self.has_only_jobs(now) {
            (load * JOB_TURN_PER_LOAD).clamp(MIN_TURN, MAX_JOB_TURN)
        } else {
            (load * TURN_PER_LOAD).clamp(MIN_TURN, MAX_TURN)
        };
        let pause = (load / LOAD_PER_PAUSE).clamp(MIN_PAUSE, MAX_PAUSE);
        let idle_since = used.unwrap_or_default().max(self.load_ended);
        now >= self.load_ended + turn || now >= idle_since + pause
    }

    /// The end of its last request or of its load.
    pub(super) fn idle_since(&self) -> Duration {
        self.last_use_from(Class::Batch).unwrap_or_default().max(self.load_ended)
    }

    pub(super) fn recent_use(&self, now: Duration) -> ModelUse {
        let is_recent = |class: &Class| self.used[*class].is_some_and(|at| now < at + limits::MODEL_IN_USE);
        ModelUse {
            class: Class::ALL.into_iter().find(is_recent),
            idle_s: now.saturating_sub(self.idle_since()).as_secs(),
            has_only_jobs: self.has_only_jobs(now),
            busy_s: self.busy_since.map_or(0, |since| now.saturating_sub(since).as_secs()),
        }
    }

    fn has_only_jobs(&self, now: Duration) -> bool {
        self.has_had_job_lines && self.last_direct_request.is_none_or(|at| now >= at + limits::MODEL_IN_USE)
    }

    /// The last use by this class or a more urgent one.
    fn last_use_from(&self, class: Class) -> Option<Duration> {
        let classes = Class::ALL.into_iter().filter(|other| *other <= class);
        classes.filter_map(|other| self.used[other]).max()
    }
}
