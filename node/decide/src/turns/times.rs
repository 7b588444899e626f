//! When a model was loaded and used, and so when its turn is over.

use std::time::Duration;

use pomona_common::protocol::model_use::ModelUse;
use pomona_common::{Class, PerClass, limits};

/// A turn lasts this many times as long as the model's load, so that loads take at most a quarter of the time.
const TURN_PER_LOAD: u32 = 3;
const MIN_TURN: Duration = Duration::from_secs(5);
/// With a load and a long answer, a waiting request stays well within the default progress timeout.
const MAX_TURN: Duration = Duration::from_secs(180);
/// A pause of half the load's time ends a turn early. Shorter ones are an agent's tool calls.
const LOAD_PER_PAUSE: u32 = 2;
pub(super) const MIN_PAUSE: Duration = Duration::from_millis(500);
const MAX_PAUSE: Duration = Duration::from_secs(15);

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ModelTimes {
    pub(super) load_began: Duration,
    pub(super) load_ended: Duration,
    /// When each class last had a request for it.
    pub(super) used: PerClass<Option<Duration>>,
}

impl ModelTimes {
    /// Whether the model has to give way to a request of the class `rival`. Less urgent work earns it no turn.
    pub(super) fn is_turn_over(&self, rival: Class, now: Duration) -> bool {
        let used = self.last_use_from(rival);
        if used.is_none() && self.last_use_from(Class::Batch).is_some() {
            return true;
        }

        let load = self.load_ended.saturating_sub(self.load_began);
        let turn = (load * TURN_PER_LOAD).clamp(MIN_TURN, MAX_TURN);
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
        }
    }

    /// The last use by this class or a more urgent one.
    fn last_use_from(&self, class: Class) -> Option<Duration> {
        let classes = Class::ALL.into_iter().filter(|other| *other <= class);
        classes.filter_map(|other| self.used[other]).max()
    }
}
