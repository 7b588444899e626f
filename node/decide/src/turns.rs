//! Decides when models that do not fit in memory together change places.
//!
//! A target that replaces models waits until these have had their turn and have finished their answers. Requests for
//! its models wait on the node meanwhile, and are answered before the next target follows.
//!
//! | a model that has to leave | takes new requests | is unloaded |
//! |---|---|---|
//! | is within its turn, and in use | yes | after a pause in its requests |
//! | is past its turn | no | when its running answers have ended |

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use pomona_common::ModelName;

/// A turn lasts this many times as long as the model's load, so that loads take at most a quarter of the time.
const TURN_PER_LOAD: u32 = 3;
const MIN_TURN: Duration = Duration::from_secs(5);
/// With a load and a long answer, a waiting request stays well within the default progress timeout.
const MAX_TURN: Duration = Duration::from_secs(180);
/// A pause of half the load's time ends a turn early. Shorter ones are an agent's tool calls.
const LOAD_PER_PAUSE: u32 = 2;
const MIN_PAUSE: Duration = Duration::from_millis(500);
const MAX_PAUSE: Duration = Duration::from_secs(15);
/// Time that batch answers have to finish after a turn. They may be paused for an hour, and resume elsewhere or later.
const BATCH_GRACE: Duration = Duration::from_secs(30);
/// Time that the request for which a target was made has to reach the node.
const ARRIVAL_GRACE: Duration = Duration::from_secs(2);
/// A further target replaces the last one, whose requests are dispatched again.
const MAX_WAITING_TARGETS: usize = 16;

/// Models that fit in memory together.
pub type Target = BTreeSet<ModelName>;

/// The state of one model on the node.
#[derive(Debug, Clone, Copy, Default)]
pub struct Activity {
    pub is_loaded: bool,
    /// Whether it has any request, in the engine or waiting for it.
    pub has_requests: bool,
    /// Whether the engine has interactive or background requests for it.
    pub is_answering: bool,
    pub is_running_batch: bool,
}

#[derive(Debug, Clone, Copy, Default)]
struct Times {
    load_began: Duration,
    load_ended: Duration,
    used: Duration,
}

impl Times {
    fn is_turn_over(&self, now: Duration) -> bool {
        let load = self.load_ended.saturating_sub(self.load_began);
        let turn = (load * TURN_PER_LOAD).clamp(MIN_TURN, MAX_TURN);
        let pause = (load / LOAD_PER_PAUSE).clamp(MIN_PAUSE, MAX_PAUSE);
        now >= self.load_ended + turn || now >= self.used + pause
    }
}

#[derive(Debug)]
struct Waiting {
    target: Target,
    since: Duration,
}

/// The target that the engine follows, and those that wait for its memory.
#[derive(Debug, Default)]
pub struct Turns {
    current: Target,
    current_since: Duration,
    waiting: VecDeque<Waiting>,
    /// Time since which the models that the next target lacks take no new requests.
    closed_since: Option<Duration>,
    times: BTreeMap<ModelName, Times>,
}

impl Turns {
    /// The models that the engine is to have now.
    pub fn current(&self) -> &Target {
        &self.current
    }

    /// The target that holds once all turns are over.
    pub fn latest(&self) -> &Target {
        self.waiting.back().map_or(&self.current, |last| &last.target)
    }

    /// The models of the current target and of all waiting ones.
    pub fn wanted(&self) -> Target {
        let waiting = self.waiting.iter().flat_map(|waiting| &waiting.target);
        self.current.iter().chain(waiting).cloned().collect()
    }

    pub fn is_switching(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Whether a new request may go to the engine, once its model is loaded.
    pub fn is_open(&self, model: &ModelName) -> bool {
        let stays = self.waiting.front().is_some_and(|next| next.target.contains(model));
        self.current.contains(model) && (self.closed_since.is_none() || stays)
    }

    /// Whether a new request is answered in this turn or a later one.
    pub fn admits(&self, model: &ModelName) -> bool {
        self.is_open(model) || self.waiting.iter().any(|waiting| waiting.target.contains(model))
    }

    /// When a model was last in use; `None` if it has not been loaded in this turn.
    pub fn used(&self, model: &ModelName) -> Option<Duration> {
        self.times.get(model).map(|times| times.used)
    }

    /// Follows a planner's target. One that only removes models holds at once, as at the deadline of a drain.
    pub fn follow(&mut self, target: Target, now: Duration) {
        if !target.is_subset(self.latest()) {
            return self.queue(target, now);
        }
        let removed = self.latest() - &target;
        let waiting = self.waiting.iter_mut().map(|waiting| &mut waiting.target);
        for models in waiting.chain([&mut self.current]) {
            models.retain(|model| !removed.contains(model));
        }
    }

    /// Lets a target follow all earlier ones, without ending any answer.
    pub fn queue(&mut self, target: Target, now: Duration) {
        // A repeated target is only there to be the latest: its requests are answered at its first place.
        let mut earlier = self.waiting.iter().rev().skip(1);
        let is_repeated = earlier.any(|waiting| waiting.target == *self.latest());
        if is_repeated || self.waiting.len() >= MAX_WAITING_TARGETS {
            self.waiting.pop_back();
        }
        if target != *self.latest() {
            self.waiting.push_back(Waiting { target, since: now });
        }
    }

    pub fn on_load(&mut self, model: &ModelName, now: Duration) {
        self.times.entry(model.clone()).or_default().load_began = now;
    }

    pub fn on_loaded(&mut self, model: &ModelName, now: Duration) {
        if let Some(times) = self.times.get_mut(model) {
            (times.load_ended, times.used) = (now, now);
        }
    }

    /// Notes a request, which may end before the next [`advance`](Self::advance).
    pub fn on_request(&mut self, model: &ModelName, now: Duration) {
        if let Some(times) = self.times.get_mut(model) {
            times.used = now;
        }
    }

    /// Ends the turns that are over. Returns whether the current target, or what is open or admitted, has changed.
    pub fn advance(&mut self, now: Duration, activity: impl Fn(&ModelName) -> Activity) -> bool {
        self.times.retain(|model, _| self.current.contains(model));
        for (model, times) in &mut self.times {
            if activity(model).has_requests {
                times.used = now;
            }
        }
        let before = (self.waiting.len(), self.closed_since);
        while self.is_next_abandoned(now, &activity) {
            self.waiting.pop_front();
            self.closed_since = None;
        }
        if self.may_switch(now, &activity)
            && let Some(next) = self.waiting.pop_front()
        {
            (self.current, self.current_since) = (next.target, now);
            self.closed_since = None;
        }
        before != (self.waiting.len(), self.closed_since)
    }

    /// Whether the next target is outdated, and no request waits for it.
    fn is_next_abandoned(&self, now: Duration, activity: impl Fn(&ModelName) -> Activity) -> bool {
        let Some(next) = self.waiting.front().filter(|_| self.waiting.len() > 1) else {
            return false;
        };
        let mut added = next.target.difference(&self.current);
        added.all(|model| !activity(model).has_requests && now >= next.since + ARRIVAL_GRACE)
    }

    /// Closes the models that the next target lacks once all have had their turn. Returns whether they are idle too.
    fn may_switch(&mut self, now: Duration, activity: impl Fn(&ModelName) -> Activity) -> bool {
        let Some(next) = self.waiting.front() else {
            return false;
        };
        let leaving = &self.current - &next.target;
        // Turns bound the loads, and a target that only removes models causes none.
        let is_removal = next.target.is_subset(&self.current);
        let has_had_turn = |model: &ModelName| match activity(model) {
            Activity { is_loaded: true, .. } => {
                is_removal || self.times.get(model).is_none_or(|times| times.is_turn_over(now))
            }
            Activity { has_requests, .. } => !has_requests && now >= self.current_since + MIN_PAUSE,
        };
        if self.closed_since.is_none() && !leaving.iter().all(has_had_turn) {
            return false;
        }
        let is_batch_due = now >= *self.closed_since.get_or_insert(now) + BATCH_GRACE;
        let mut activities = leaving.iter().map(activity);
        activities.all(|model| !model.is_answering && (!model.is_running_batch || is_batch_due))
    }
}

#[cfg(test)]
mod tests;
