//! Decides which requests of a node's own endpoint leave for a machine that can start them at once.
//!
//! A request is *unmarked* if its class is only the default and it may run on any kind of machine. Private keys limit
//! the kinds, so their requests are never unmarked. Neither are encodings, which are too short to heat a laptop.
//!
//! | request | leaves |
//! |---|---|
//! | unmarked and new, while the laptop sheds work | if [`UNMARKED_SLOTS`] run here, unless it has more in the local cache than the shorter of them |
//! | unmarked and running, while the laptop sheds work | if it is not among the [`UNMARKED_SLOTS`] longest; the shortest first |
//! | unmarked, of a conversation that kept the laptop over its budget | at its next turn, if that is of a tool loop or the laptop is still hot |
//! | unmarked, of a conversation that has left | as long as its cache lasts there |
//! | interactive or background | if it would wait for KV memory here |
//! | unmarked and long, if the owner asks | for a machine that is twice as fast |
//!
//! The owner's [`SpeedRules`] may bound the time of an unmarked request elsewhere, unless it leaves for memory.

mod conversations;
mod overload;
mod slowdown;

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use pomona_common::machine::report::{EngineReport, REPORT_LAG};
use pomona_common::machine::speed::ModelSpeed;
use pomona_common::{Class, NodeId, Request, RequestId, ShedLevel, Watts};
use pomona_routing::{PromptMemory, Work};

use conversations::{Conversations, Outcome, Turn};
use overload::Overload;
pub use overload::PowerReading;
pub use slowdown::{SpeedRules, TurnEstimate};

/// Unmarked requests that a laptop keeps while it sheds work: one agent and its helper.
pub const UNMARKED_SLOTS: usize = 2;

const MAX_JUST_ENDED: usize = 64;

/// An answer: its request, and its index among the request's answers.
pub type AnswerId = (RequestId, u32);

/// One attempt to place an answer. A migrating answer has two.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct EntryId(u64);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Location {
    /// Other nodes are being asked.
    Pending,
    Local,
    Remote(NodeId),
}

/// The engine of this node, with the request's model loaded.
#[derive(Debug, Clone, Copy)]
pub struct LocalEngine<'a> {
    pub report: &'a EngineReport,
    pub context: Option<u32>,
    pub kv_bytes_per_token: u64,
    pub speed: Option<ModelSpeed>,
    /// Tokens of the request's prompt that it has had before, and probably has in memory or on disk.
    pub stored_tokens: u32,
}

#[derive(Debug)]
struct Entry {
    answer: AnswerId,
    turn: Turn,
    location: Location,
    class: Class,
    is_unmarked: bool,
    /// Answers in text cannot be continued elsewhere.
    is_pinned: bool,
    tokens: u32,
    /// KV memory that it holds against other requests; batch is preempted, and holds none.
    kv_bytes: u64,
    /// Whether these rules sent it away.
    is_offloaded: bool,
    is_blamed: bool,
    /// Longest expected time at which another machine may take it.
    finish_within: Option<Duration>,
}

impl Entry {
    fn is_unmarked_here(&self) -> bool {
        self.is_unmarked && self.location == Location::Local
    }
}

/// A local request that ended within [`REPORT_LAG`].
#[derive(Debug)]
struct Ended {
    at: Duration,
    tokens: u32,
    is_unmarked: bool,
}

/// The running requests of one endpoint, and the state of its machine. Times are of one clock.
#[derive(Debug, Default)]
pub struct Offloader {
    /// Whether the rules for unmarked requests apply.
    is_enabled: bool,
    rules: SpeedRules,
    shed_level: ShedLevel,
    /// Percent of the time for agents, while they are paced.
    agent_pace: Option<u32>,
    overload: Overload,
    entries: BTreeMap<EntryId, Entry>,
    next_id: u64,
    conversations: Conversations,
    just_ended: VecDeque<Ended>,
    latest_turn: Option<TurnEstimate>,
}

impl Offloader {
    pub fn new(rules: SpeedRules) -> Self {
        Self { rules, ..Self::default() }
    }

    pub fn set_agent_pace(&mut self, percent: Option<u32>) {
        self.agent_pace = percent;
    }

    fn agent_percent(&self) -> u32 {
        self.agent_pace.map_or(100, |percent| percent.max(1))
    }

    /// Takes in a reading of the machine. `is_enabled` is true on laptops, unless their configuration says otherwise.
    pub fn observe(&mut self, is_enabled: bool, reading: PowerReading, shed_level: ShedLevel, now: Duration) {
        (self.is_enabled, self.shed_level) = (is_enabled, shed_level);
        let has_run = self.just_ended(now).any(|ended| ended.is_unmarked);
        let unmarked = self.unmarked_here().max(has_run.into());
        // Pacing keeps a laptop within its budget, but must not keep agents from a rack that has room.
        let stretch = if unmarked > 0 { 100.0 / self.agent_percent() as f32 } else { 1.0 };
        let watts = reading.watts.map(|watts| Watts(stretch * watts.get()));
        self.overload.observe(PowerReading { watts, ..reading }, unmarked, now);
        for entry in self.entries.values_mut().filter(|entry| entry.is_unmarked_here()) {
            entry.is_blamed |= self.overload.blames(entry.tokens);
        }
        self.conversations.expire(now);
    }

    /// Whether unmarked requests are limited to [`UNMARKED_SLOTS`] now.
    pub fn is_limiting(&self) -> bool {
        self.is_enabled && (self.overload.is_active() || self.shed_level > ShedLevel::Normal)
    }

    /// Registers a request that `engine` could start, and returns whether other machines are asked first. One that
    /// stays counts as local at once, so that simultaneous requests see each other.
    pub fn admit(
        &mut self,
        request: &Request,
        engine: Option<LocalEngine<'_>>,
        now: Duration,
    ) -> (EntryId, bool) {
        let mut entry = new_entry(request, engine);
        let history = self.conversations.history(&entry.turn, self.overload.is_active(), now);
        let shortest_kept =
            self.by_priority().get(UNMARKED_SLOTS - 1).map(|kept| (kept.is_pinned, kept.tokens));
        let is_beyond_limit =
            self.is_limiting() && shortest_kept.is_some_and(|kept| (false, history.cached_here) <= kept);
        let is_shed = self.is_enabled && entry.is_unmarked && (is_beyond_limit || history.belongs_elsewhere);
        let freed = self.just_ended(now).map(|ended| ended.tokens).fold(0, u32::saturating_add);
        let lacks_memory = |engine| self.lacks_memory(request, engine, history.cached_here.max(freed));
        let needs_memory = request.class != Class::Batch && engine.is_some_and(lacks_memory);
        // One that leaves only for speed does not count, so that its next turn is compared again.
        entry.is_offloaded = is_shed || needs_memory;
        if let Some(mut estimate) = self.estimate(request, engine, history.cached_here) {
            estimate.within = match (needs_memory, is_shed) {
                (true, _) => None,
                (false, true) => self.rules.shed_within(estimate.here),
                (false, false) => self.rules.faster_within(estimate.here),
            };
            entry.finish_within = estimate.within;
            self.latest_turn = Some(estimate);
        }
        let leaves = entry.is_offloaded || entry.finish_within.is_some();
        if !leaves {
            entry.location = Location::Local;
        }
        (self.insert(entry), leaves)
    }

    /// Registers a request whose targets other rules decide, or a search for a better target of a running one.
    pub fn track(&mut self, request: &Request, engine: Option<LocalEngine<'_>>) -> EntryId {
        let mut entry = new_entry(request, engine);
        entry.is_offloaded = self.leavers().contains(&entry.answer);
        if entry.is_offloaded {
            let cached = if request.resume.is_empty() { 0 } else { entry.tokens };
            let estimate = self.estimate(request, engine, cached);
            entry.finish_within = estimate.and_then(|estimate| self.rules.shed_within(estimate.here));
        }
        self.insert(entry)
    }

    /// Longest expected time at which another machine may take an entry; `None` if there is no bound.
    pub fn finish_within(&self, id: EntryId) -> Option<Duration> {
        self.entries.get(&id)?.finish_within
    }

    /// The latest unmarked request whose time here was known.
    pub fn latest_turn(&self) -> Option<&TurnEstimate> {
        self.latest_turn.as_ref()
    }

    pub fn locate(&mut self, id: EntryId, location: Location) {
        if let Some(entry) = self.entries.get_mut(&id) {
            entry.location = location;
        }
    }

    /// Forgets an entry whose answer has ended, has moved on or was refused.
    pub fn remove(&mut self, id: EntryId, now: Duration) {
        // Long batch prompts would displace the conversations of agents.
        let Some(entry) = self.entries.remove(&id).filter(|entry| entry.class != Class::Batch) else {
            return;
        };
        if entry.location == Location::Local {
            self.just_ended.push_front(Ended {
                at: now,
                tokens: entry.tokens,
                is_unmarked: entry.is_unmarked,
            });
            self.just_ended.truncate(MAX_JUST_ENDED);
        }
        let is_blamed = entry.is_unmarked && (entry.is_blamed || self.overload.blames(entry.tokens));
        let outcome = match entry.location {
            Location::Local if is_blamed => Outcome::OverBudget,
            Location::Local => Outcome::Local,
            Location::Remote(_) if entry.is_offloaded => Outcome::Offloaded,
            Location::Remote(_) | Location::Pending => return,
        };
        self.conversations.record(entry.turn, outcome, now);
    }

    /// Running answers that should move, the shortest first: the next node has to fetch or prefill their context.
    pub fn leavers(&self) -> Vec<AnswerId> {
        if !self.is_limiting() {
            return Vec::new();
        }
        let beyond = self.by_priority().into_iter().skip(UNMARKED_SLOTS).rev();
        beyond.filter(|entry| !entry.is_pinned).map(|entry| entry.answer).collect()
    }

    pub fn unmarked_here(&self) -> usize {
        self.entries.values().filter(|entry| entry.is_unmarked_here()).count()
    }

    /// Number of running answers on each other node.
    pub fn elsewhere(&self) -> BTreeMap<NodeId, usize> {
        let mut counts = BTreeMap::new();
        for entry in self.entries.values() {
            if let Location::Remote(node) = entry.location {
                *counts.entry(node).or_default() += 1;
            }
        }
        counts
    }

    /// The time of an unmarked request here; `None` for others, and before the engine has measured its model.
    fn estimate(
        &self,
        request: &Request,
        engine: Option<LocalEngine<'_>>,
        cached: u32,
    ) -> Option<TurnEstimate> {
        let engine = engine.filter(|_| self.is_enabled && is_unmarked(request))?;
        // Not the engine's report, which may still show the conversation's last turn. Batch yields.
        let rivals = self.entries.values().filter(|other| {
            let is_own = other.answer == (request.id, request.choice);
            other.location == Location::Local && other.class != Class::Batch && !is_own
        });
        let work = Work::of(request);
        let cached = cached.max(engine.stored_tokens).min(work.prompt);
        let unpaced = work.time(&engine.speed?, cached, rivals.count() as u32)?;
        Some(TurnEstimate {
            model: request.model.clone(),
            work,
            cached,
            here: unpaced.saturating_mul(100) / self.agent_percent(),
            within: None,
        })
    }

    /// Local unmarked answers, the most costly to move first; of equal ones the oldest.
    fn by_priority(&self) -> Vec<&Entry> {
        let mut here: Vec<&Entry> = self.entries.values().filter(|entry| entry.is_unmarked_here()).collect();
        here.sort_by_key(|entry| Reverse((entry.is_pinned, entry.tokens)));
        here
    }

    fn just_ended(&self, now: Duration) -> impl Iterator<Item = &Ended> {
        let is_recent = move |ended: &&Ended| now.saturating_sub(ended.at) < REPORT_LAG;
        self.just_ended.iter().take_while(is_recent)
    }

    /// The report knows the requests of other endpoints; the entries know those of the last second, and whole prompts.
    /// `reusable` tokens may count as used in the report, but are this request's to take.
    fn lacks_memory(&self, request: &Request, engine: LocalEngine<'_>, reusable: u32) -> bool {
        let memory = PromptMemory::of(request, engine.kv_bytes_per_token);
        let local = self.entries.values().filter(|entry| entry.location == Location::Local);
        let held = local.map(|entry| entry.kv_bytes).fold(0, u64::saturating_add);
        let exceeds_budget = held.saturating_add(memory.bytes()) > engine.report.knobs.kv_budget_bytes;
        (engine.context.is_some() && held > 0 && exceeds_budget)
            || memory.would_wait(engine.report, engine.context, reusable)
    }

    fn insert(&mut self, entry: Entry) -> EntryId {
        self.next_id += 1;
        self.entries.insert(EntryId(self.next_id), entry);
        EntryId(self.next_id)
    }
}

pub fn is_unmarked(request: &Request) -> bool {
    request.has_default_class() && request.pools.is_any() && request.task.encoding().is_none()
}

fn new_entry(request: &Request, engine: Option<LocalEngine<'_>>) -> Entry {
    let holding = engine.filter(|_| request.class != Class::Batch);
    let bytes_per_token = holding.map_or(0, |engine| engine.kv_bytes_per_token);
    Entry {
        answer: (request.id, request.choice),
        turn: Turn::of(request),
        location: Location::Pending,
        class: request.class,
        is_unmarked: is_unmarked(request),
        is_pinned: request.task.text().is_some(),
        tokens: u32::try_from(request.prompt.len() + request.resume.len()).unwrap_or(u32::MAX),
        kv_bytes: PromptMemory::of(request, bytes_per_token).bytes(),
        is_offloaded: false,
        is_blamed: false,
        finish_within: None,
    }
}

#[cfg(test)]
mod tests;
