//! Decides when models that do not fit in memory together change places.
//!
//! A target that replaces models waits until these have had their turn and have finished their answers. Requests for
//! its models wait on the node meanwhile, and are answered before the next target follows.
//!
//! | a model that has to leave | takes new requests | is unloaded |
//! |---|---|---|
//! | is used by a more urgent class than the waiting one | yes | once that class has left it unused |
//! | is within its turn, and in use | yes | after a pause in its requests |
//! | is past its turn, or used only by less urgent classes | editors', while an older answer runs | when its answers have ended |
//!
//! Batch answers are the only ones that a switch cuts off: at once for an interactive request, otherwise after a grace.

mod request_kind;
mod times;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use pomona_common::protocol::model_use::ModelUse;
use pomona_common::{Class, ModelName, Request};

pub use request_kind::RequestKind;
use request_kind::Source;
use times::{MIN_PAUSE, ModelTimes, Rival};

/// Time that batch answers have to finish after a turn. They may be paused for an hour, and resume elsewhere or later.
const BATCH_GRACE: Duration = Duration::from_secs(30);
/// Time that the request for which a target was made has to reach the node.
const ARRIVAL_GRACE: Duration = Duration::from_secs(2);
/// A further target replaces the last one, whose requests are dispatched again.
const MAX_WAITING_TARGETS: usize = 16;

/// Models that fit in memory together.
pub type Target = BTreeSet<ModelName>;

/// Whether a request was marked as interactive, as editors' are. Agents' requests are so only by default.
pub fn is_editor(request: &Request) -> bool {
    request.class == Class::Interactive && !request.has_default_class()
}

/// The state of one model on the node.
#[derive(Debug, Clone, Copy, Default)]
pub struct Activity {
    is_loaded: bool,
    /// The most urgent class among the model's requests, in the engine or waiting for it.
    most_urgent: Option<Class>,
    has_job_lines: bool,
    /// Whether clients have sent any of the model's requests themselves.
    has_direct_requests: bool,
    /// Whether a person or an agent waits for one of the model's requests.
    is_awaited: bool,
    /// Whether the engine has interactive or background requests for it.
    is_answering: bool,
    /// Whether one of those began before the model was closed.
    has_older_answer: bool,
    is_running_batch: bool,
    is_prefilling_batch: bool,
}

/// A request that the engine computes.
#[derive(Debug, Clone, Copy)]
pub struct RunningRequest {
    pub class: Class,
    pub has_answered: bool,
    /// Whether it began although its model was closed.
    pub is_latecomer: bool,
}

impl Activity {
    /// `requests` has all the model's requests, and `running` those that the engine computes.
    pub fn of(
        is_loaded: bool,
        requests: impl IntoIterator<Item = impl Into<RequestKind>>,
        running: impl IntoIterator<Item = RunningRequest>,
    ) -> Self {
        let mut activity = Self { is_loaded, ..Self::default() };
        for request in requests {
            let kind: RequestKind = request.into();
            activity.most_urgent = activity.most_urgent.into_iter().chain([kind.class]).min();
            activity.has_job_lines |= kind.source == Source::JobLine;
            activity.has_direct_requests |= kind.source == Source::Client;
            activity.is_awaited |= kind.is_awaited();
        }

        for request in running {
            if request.class == Class::Batch {
                activity.is_running_batch = true;
                activity.is_prefilling_batch |= !request.has_answered;
            } else {
                activity.is_answering = true;
                activity.has_older_answer |= !request.is_latecomer;
            }
        }
        activity
    }

    fn record(self, times: &mut ModelTimes, now: Duration) {
        if let Some(class) = self.most_urgent {
            times.used[class] = Some(now);
        }
        if self.has_job_lines {
            times.note_source(Source::JobLine, now);
        }
        if self.has_direct_requests {
            times.note_source(Source::Client, now);
        }
        times.busy_since = self.is_awaited.then(|| times.busy_since.unwrap_or(now));
    }
}

/// The time in which the models that the next target lacks finish their answers.
#[derive(Debug, Clone, Copy)]
struct Closure {
    /// When their batch answers are cut off.
    batch_due: Duration,
    /// While an older answer delays the switch anyway, editors' short requests cost it little.
    takes_editors: bool,
}

#[derive(Debug)]
struct Waiting {
    target: Target,
    since: Duration,
    /// The most urgent class that asked for it. Its urgency holds before the request has arrived, and after it has left.
    class: Option<Class>,
}

/// The target that the engine follows, and those that wait for its memory.
#[derive(Debug, Default)]
pub struct Turns {
    current: Target,
    current_since: Duration,
    waiting: VecDeque<Waiting>,
    closure: Option<Closure>,
    times: BTreeMap<ModelName, ModelTimes>,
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
        self.current.contains(model) && (self.closure.is_none() || stays)
    }

    /// Like [`Self::is_open`], but a closed model may still take an editor's request.
    pub fn takes(&self, request: &Request) -> bool {
        let takes_editors = self.closure.is_some_and(|closure| closure.takes_editors);
        self.is_open(&request.model)
            || (is_editor(request) && takes_editors && self.current.contains(&request.model))
    }

    /// A model whose memory a request for `model` waits for; `None` if it waits at most for the load.
    pub fn in_the_way(&self, model: &ModelName) -> Option<&ModelName> {
        if self.is_open(model) {
            return None;
        }

        let targets = || self.waiting.iter().map(|waiting| &waiting.target);
        let own = targets().find(|target| target.contains(model));
        let earlier = targets().take_while(|target| !target.contains(model)).flatten();
        let others = self.current.iter().chain(earlier).filter(|other| *other != model);
        others
            .filter(|other| own.is_none_or(|own| !own.contains(*other)))
            .max_by_key(|other| self.used(other))
    }

    /// Whether a new request is answered in this turn or a later one.
    pub fn admits(&self, model: &ModelName) -> bool {
        self.is_open(model) || self.waiting.iter().any(|waiting| waiting.target.contains(model))
    }

    /// When a model was last in use; `None` if it has not been loaded in this turn.
    pub fn used(&self, model: &ModelName) -> Option<Duration> {
        self.times.get(model).map(ModelTimes::idle_since)
    }

    /// The use of the models that are loaded, or have had a request since their load began.
    pub fn uses(&self, now: Duration) -> BTreeMap<ModelName, ModelUse> {
        let mut uses = BTreeMap::new();
        for (model, times) in &self.times {
            let recent = times.recent_use(now);
            if recent.class.is_some() || times.load_ended >= times.load_began {
                uses.insert(model.clone(), recent);
            }
        }
        uses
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
            self.waiting.push_back(Waiting { target, since: now, class: None });
        }
    }

    /// Like [`Self::queue`], for a request of this class that is about to arrive.
    pub fn queue_for(&mut self, target: Target, class: Class, now: Duration) {
        self.queue(target, now);
        if let Some(last) = self.waiting.back_mut() {
            last.class = last.class.into_iter().chain([class]).min();
        }
    }

    pub fn on_load(&mut self, model: &ModelName, now: Duration) {
        self.times.entry(model.clone()).or_default().load_began = now;
    }

    pub fn on_loaded(&mut self, model: &ModelName, now: Duration) {
        if let Some(times) = self.times.get_mut(model) {
            times.load_ended = now;
        }
    }

    /// Notes a request, which may end before the next [`advance`](Self::advance).
    pub fn on_request(&mut self, model: &ModelName, request: impl Into<RequestKind>, now: Duration) {
        if let Some(times) = self.times.get_mut(model) {
            let kind: RequestKind = request.into();
            times.used[kind.class] = Some(now);
            times.note_source(kind.source, now);
        }
    }

    /// Ends the turns that are over. Returns whether the current target, or what is open or admitted, has changed.
    pub fn advance(&mut self, now: Duration, activity: impl Fn(&ModelName) -> Activity) -> bool {
        self.times.retain(|model, _| self.current.contains(model));
        for (model, times) in &mut self.times {
            activity(model).record(times, now);
        }

        let classes: Vec<_> =
            self.waiting.iter().map(|next| self.waiting_class(&next.target, &activity)).collect();
        for (waiting, class) in self.waiting.iter_mut().zip(classes) {
            waiting.class = class.or(waiting.class);
        }

        let before = (self.waiting.len(), self.closure.is_some());
        while self.waiting.len() > 1
            && (self.is_next_abandoned(now, &activity) || self.is_next_outranked(now, &activity))
        {
            self.waiting.pop_front();
            self.closure = None;
        }

        if self.is_next_outranked(now, &activity) {
            self.closure = None;
        } else if !self.awaits_request(now, &activity)
            && self.may_switch(now, &activity)
            && let Some(next) = self.waiting.pop_front()
        {
            (self.current, self.current_since) = (next.target, now);
            self.closure = None;
        }
        before != (self.waiting.len(), self.closure.is_some())
    }

    /// The most urgent class that waits for a model which a target adds.
    fn waiting_class(&self, target: &Target, activity: impl Fn(&ModelName) -> Activity) -> Option<Class> {
        target.difference(&self.current).filter_map(|model| activity(model).most_urgent).min()
    }

    /// The most urgent class that uses a model which a target lacks.
    fn displaced_class(
        &self,
        target: &Target,
        now: Duration,
        activity: impl Fn(&ModelName) -> Activity,
    ) -> Option<Class> {
        let user = |model| match self.times.get(model) {
            Some(times) => times.recent_use(now).class,
            None => activity(model).most_urgent,
        };
        self.current.difference(target).filter_map(user).min()
    }

    /// Whether no request waits for the next target.
    fn is_next_abandoned(&self, now: Duration, activity: impl Fn(&ModelName) -> Activity) -> bool {
        self.waiting.front().is_some_and(|next| {
            let has_arrived = now >= next.since + ARRIVAL_GRACE || next.target.is_subset(&self.current);
            has_arrived && self.waiting_class(&next.target, activity).is_none()
        })
    }

    /// Whether a more urgent class than the next target's uses a model that would leave, or waits for a later target.
    /// Coordinators plan no such switch, unless the urgent request came a moment later, or they are older.
    fn is_next_outranked(&self, now: Duration, activity: impl Fn(&ModelName) -> Activity) -> bool {
        let Some(next) = self.waiting.front() else {
            return false;
        };
        let Some(class) = next.class else {
            return false;
        };

        let displaced = self.displaced_class(&next.target, now, &activity);
        let later = self.waiting.iter().filter_map(|later| self.waiting_class(&later.target, &activity));
        later.chain(displaced).any(|other| other < class)
    }

    /// Whether the next target's request may still arrive, and turn out to be outranked by a model that would leave.
    fn awaits_request(&self, now: Duration, activity: impl Fn(&ModelName) -> Activity) -> bool {
        let Some(next) = self.waiting.front() else {
            return false;
        };
        if next.class.is_some() || next.target.is_subset(&self.current) || now >= next.since + ARRIVAL_GRACE {
            return false;
        }

        self.displaced_class(&next.target, now, activity).is_some_and(|class| class < Class::Batch)
    }

    /// Closes the models that the next target lacks once all have had their turn. Returns whether they are idle too.
    fn may_switch(&mut self, now: Duration, activity: impl Fn(&ModelName) -> Activity) -> bool {
        let Some(next) = self.waiting.front() else {
            return false;
        };
        let leaving = &self.current - &next.target;
        let rival = self.waiting_class(&next.target, &activity);
        let added = || next.target.difference(&self.current).map(&activity);
        let is_job =
            added().any(|model| model.has_job_lines) && !added().any(|model| model.has_direct_requests);
        // Without a waiting request, any use counts for a model's turn.
        let contender = Rival { class: rival.unwrap_or(Class::Batch), is_job };

        // Turns bound the loads, and a target that only removes models causes none.
        let is_removal = next.target.is_subset(&self.current);
        let have_had_turns =
            leaving.iter().all(|model| self.has_had_turn(model, activity(model), contender, is_removal, now));
        if self.closure.is_none() && !have_had_turns {
            return false;
        }

        let leaving: Vec<_> = leaving.iter().map(activity).collect();
        let closure =
            self.closure.get_or_insert(Closure { batch_due: now + BATCH_GRACE, takes_editors: false });
        closure.takes_editors = leaving.iter().any(|model| model.has_older_answer);
        // An unloaded model loses its prefills, so two that cut each other's might never finish one.
        if rival == Some(Class::Batch) && leaving.iter().any(|model| model.is_prefilling_batch) {
            closure.batch_due = now + BATCH_GRACE;
        }

        let is_batch_due = rival == Some(Class::Interactive) || now >= closure.batch_due;
        leaving.iter().all(|model| !model.is_answering && (!model.is_running_batch || is_batch_due))
    }

    fn has_had_turn(
        &self,
        model: &ModelName,
        activity: Activity,
        rival: Rival,
        is_removal: bool,
        now: Duration,
    ) -> bool {
        match activity.most_urgent {
            _ if activity.is_loaded => {
                is_removal || self.times.get(model).is_none_or(|times| times.is_turn_over(rival, now))
            }
            Some(class) => rival.class < class,
            None => now >= self.current_since + MIN_PAUSE,
        }
    }
}

#[cfg(test)]
mod tests;
