//! A node's engine: the product's scheduler, with steps that take the time and the energy that the node's Mac
//! needs for them, and tokens that are a function of prompt and position.
//!
//! Its clock stops while the machine is halted. It is lazy: all steps between two external events run at once.

mod copies;
mod disk;
mod downloads;
mod intake;
mod reported;
mod saves;
mod sequence;
mod stages;
mod standby;
mod wedged;
mod work;

use std::collections::BTreeMap;
use std::time::Duration;

use pomona_common::machine::gate_counters::FirstToken;
use pomona_common::protocol::engine::PromptStep;
use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::{
    Accounting, Class, EngineKnobs, Failure, FinishReason, ModelName, ModelRecord, PerClass, Request, limits,
};
use pomona_sched::{Caching, Decision, Scheduler, SequenceId, Steadiness, Step, Tier};
use pomona_tests::Random;

use crate::mac::Mac;
use crate::models::{prefill_cost, row_cost};
use crate::tokens;
use copies::Copies;
pub use disk::Disk;
pub use downloads::{Download, Restored, Source, Supply};
use sequence::Sequence;
pub use wedged::Wedged;

/// Interval of token events within answers, in microseconds; without it each step would be an event.
const EVENT_INTERVAL_US: u64 = 100_000;
/// Interval of timeout checks in an idle engine, in microseconds.
const IDLE_POLL_INTERVAL_US: u64 = 1_000_000;
/// Interval of progress events before a first token, in microseconds. Endpoints wait ten minutes for one.
const PROGRESS_INTERVAL_US: u64 = 60_000_000;

/// Source of a request: one of the coordinators, or the node's own endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Requester {
    Coordinator(u64),
    Here,
}

/// An event for the source of a request.
pub type EngineEvent = ((Requester, u64), GenerationEvent);

/// A request and its source.
type Ask = ((Requester, u64), Request);

struct Running {
    step: Step,
    began: u64,
    ends: u64,
    watts: f64,
    /// Full duration, in microseconds.
    whole: u64,
    /// Remaining duration in microseconds, if it stops for more urgent work.
    left: Option<u64>,
}

/// Times are in microseconds.
pub struct Engine {
    scheduler: Scheduler,
    copies: Copies,
    pub disk: Option<Disk>,
    /// By sequence. A standby copy has an id, but no sequence.
    downloads: BTreeMap<SequenceId, Download>,
    pub restored: Restored,
    /// Events from between two calls of [`Engine::advance`].
    unsent: Vec<EngineEvent>,
    sequences: BTreeMap<SequenceId, Sequence>,
    ids: BTreeMap<(Requester, u64), SequenceId>,
    models: BTreeMap<ModelName, ModelRecord>,
    last_id: SequenceId,
    now: u64,
    due: u64,
    running: Option<Running>,
    /// Remaining and full duration of interrupted steps.
    parked: BTreeMap<Tier, (u64, u64)>,
    steadiness: Steadiness,
    /// Energy used since it was last read, in joules.
    joules: f64,
    /// Knobs that apply after the current slice.
    next_knobs: Option<EngineKnobs>,
    /// Seconds with batch rows since it was last read.
    batch_s: f64,
    /// Tokens made, by class.
    pub tokens: PerClass<u64>,
    /// Prompt tokens worked on, by class.
    pub prefilled: PerClass<u64>,
    /// Prompt tokens from the prefix cache, by class.
    pub cached: PerClass<u64>,
    answers: u64,
    first_tokens: Vec<FirstToken>,
    prompts: Vec<PromptStep>,
    noise: Random,
    /// Number of completed steps.
    pub steps: u64,
    /// How the engine is wedged, and the requests received since then.
    wedged: Option<(Wedged, Vec<Ask>)>,
}

impl Engine {
    pub fn new(knobs: EngineKnobs, now: u64) -> Self {
        Self {
            scheduler: Scheduler::new(knobs),
            copies: Copies::default(),
            disk: None,
            downloads: BTreeMap::new(),
            restored: Restored::default(),
            unsent: Vec::new(),
            sequences: BTreeMap::new(),
            ids: BTreeMap::new(),
            models: BTreeMap::new(),
            last_id: 0,
            now,
            due: u64::MAX,
            running: None,
            parked: BTreeMap::new(),
            steadiness: Steadiness::default(),
            joules: 0.0,
            next_knobs: None,
            batch_s: 0.0,
            tokens: PerClass::default(),
            prefilled: PerClass::default(),
            cached: PerClass::default(),
            answers: 0,
            first_tokens: Vec::new(),
            prompts: Vec::new(),
            noise: Random::new(now),
            steps: 0,
            wedged: None,
        }
    }

    /// When it wants to be called again.
    pub fn due(&self) -> u64 {
        if self.is_wedged() { u64::MAX } else { self.due }
    }

    pub fn add_model(&mut self, record: &ModelRecord) {
        self.models.insert(record.name.clone(), record.clone());
        let kv = row_cost(record);
        self.scheduler.add_model(record.name.clone(), kv, record.context);
        self.scheduler.set_prefill_cost(&record.name, prefill_cost(&record.name));
    }

    pub fn has(&self, model: &ModelName) -> bool {
        self.models.contains_key(model)
    }

    pub fn models(&self) -> impl Iterator<Item = &ModelRecord> {
        self.models.values()
    }

    /// Unloads a model and fails its answers.
    pub fn remove_model(&mut self, model: &ModelName) -> Vec<EngineEvent> {
        if self.is_wedged() || self.models.remove(model).is_none() {
            return Vec::new();
        }
        let ended = self.scheduler.remove_model(model);
        self.copies.forget(model);
        self.steadiness.forget(model);
        let failed = |sequence: Sequence| {
            let failure = Failure::not_loaded(model, "unloaded");
            (sequence.asked, GenerationEvent::Failed(failure))
        };
        let ended: Vec<EngineEvent> =
            ended.into_iter().filter_map(|id| self.forget(id)).map(failed).collect();
        self.reschedule();
        ended
    }

    /// Knobs are obeyed between two slices.
    pub fn set_knobs(&mut self, knobs: EngineKnobs) {
        if self.is_wedged() {
            return;
        }
        if self.running.is_some() {
            self.stop_at_slice();
            self.next_knobs = Some(knobs);
            return;
        }
        if *self.scheduler.knobs() != knobs {
            self.scheduler.set_knobs(knobs);
            self.reschedule();
        }
    }

    pub fn set_pace(&mut self, percent: u32) {
        if self.is_wedged() {
            return;
        }
        self.scheduler.set_pace(percent);
        // The new pace may end a pause.
        if !self.sequences.is_empty() {
            self.reschedule();
        }
    }

    pub fn set_memory_pressure(&mut self, is_short: bool) {
        if is_short && !self.scheduler.is_under_pressure() {
            let (budget, now) = (self.scheduler.knobs().kv_budget_bytes, Duration::from_micros(self.now));
            self.scheduler.release_saves_before_eviction(budget, true, now);
            self.save_due(now);
        }
        self.scheduler.set_memory_pressure(is_short);
        if !self.sequences.is_empty() && !self.is_wedged() {
            self.reschedule();
        }
    }

    /// Drops stale interrupted steps and wakes an idle engine.
    fn reschedule(&mut self) {
        let scheduler = &self.scheduler;
        self.parked.retain(|tier, _| scheduler.is_interrupted(*tier));
        if self.running.is_none() {
            self.due = self.now;
        }
    }

    /// Microseconds after which a step of less urgent work looks for more urgent one.
    fn slice(&self) -> u64 {
        u64::from(self.scheduler.knobs().slice_ms) * 1000
    }

    /// A step stops at the end of its slice if more urgent work has come.
    fn interrupt(&mut self) {
        let running = self.running.as_ref();
        if running.is_some_and(|running| self.scheduler.should_yield(&running.step)) {
            self.stop_at_slice();
        }
    }

    fn stop_at_slice(&mut self) {
        let slice = self.slice();
        let Some(running) = &mut self.running else {
            return;
        };
        // Do not delay its end any more.
        self.due = self.due.min(running.ends);
        if !running.step.is_interruptible() || running.left.is_some() {
            return;
        }
        let slices = (self.now - running.began).div_ceil(slice).max(1);
        let stops = running.began + slices * slice;
        if stops < running.ends {
            running.left = Some(running.ends - stops);
            running.ends = stops;
            self.due = self.due.min(stops);
        }
    }

    /// Queued and running requests.
    pub fn asked(&self) -> impl Iterator<Item = ((Requester, u64), &Request)> {
        self.sequences.values().map(|sequence| (sequence.asked, &sequence.request))
    }

    /// Finds a request; `None` while wedged.
    pub fn makes(&self, asked: (Requester, u64)) -> Option<&Request> {
        if self.is_wedged() {
            return None;
        }
        let id = self.ids.get(&asked)?;
        self.sequences.get(id).map(|sequence| &sequence.request)
    }

    pub fn has_answered(&self, asked: (Requester, u64)) -> bool {
        let sequence = self.ids.get(&asked).and_then(|id| self.sequences.get(id));
        sequence.is_some_and(|sequence| sequence.began.is_some())
    }

    /// Prompt tokens of an answer taken from the prefix cache, once it has a slot.
    pub fn cached_of(&self, asked: (Requester, u64)) -> Option<u32> {
        self.sequences.get(self.ids.get(&asked)?)?.cached
    }

    pub fn is_empty(&self) -> bool {
        let waiting = self.wedged.as_ref().map(|(_, waiting)| waiting);
        self.sequences.is_empty() && waiting.is_none_or(Vec::is_empty)
    }

    /// Works until this time.
    pub fn advance(&mut self, mac: &Mac, to: u64) -> Vec<EngineEvent> {
        let mut out = Vec::new();
        if self.is_wedged() {
            return out;
        }
        loop {
            if let Some(running) = self.running.take() {
                if running.ends > to {
                    self.spend(&running, self.now, to);
                    self.now = to;
                    self.due = self.next_due(&running);
                    self.running = Some(running);
                    break;
                }
                self.spend(&running, self.now, running.ends);
                self.now = running.ends;
                self.end_step(running, &mut out);
                if let Some(knobs) = self.next_knobs.take() {
                    self.set_knobs(knobs);
                }
            }
            let now = Duration::from_micros(self.now);
            self.expire(now, &mut out);
            self.save_due(now);
            self.admit(now);
            if self.save_due(now) {
                self.admit(now);
            }
            match self.scheduler.compose(now) {
                Decision::Idle => {
                    self.now = to.max(self.now);
                    self.due =
                        if self.sequences.is_empty() { u64::MAX } else { self.now + IDLE_POLL_INTERVAL_US };
                    break;
                }
                Decision::WaitUntil(at, _) => {
                    let at = at.as_nanos().div_ceil(1000) as u64;
                    if at > to {
                        (self.now, self.due) = (to, at);
                        break;
                    }
                    self.now = at;
                }
                Decision::Begin(step) => {
                    let (whole, _) = self.cost_of(mac, &step, 0);
                    let moved = self.copies.take();
                    let (takes, watts) = self.cost_of(mac, &step, moved);
                    let permille = self.noise();
                    let with_noise = |time: u64| time * permille / 1000;
                    self.begin(step, with_noise(takes), with_noise(whole), watts);
                }
                Decision::Resume(step) => {
                    let (takes, watts) = self.cost_of(mac, &step, 0);
                    let parked = self.parked.remove(&step.tier);
                    let (left, whole) = parked.unwrap_or((takes, takes));
                    self.begin(step, left, whole, watts);
                }
                Decision::Encode(_) => unreachable!("simulated prompts have no images"),
            }
        }
        self.flush_chunks(&mut out);
        out
    }

    fn admit(&mut self, now: Duration) {
        for admission in self.scheduler.admit(now) {
            let Some(sequence) = self.sequences.get_mut(&admission.id) else {
                continue;
            };
            self.cached[sequence.request.class] += u64::from(admission.cached);
            sequence.started.get_or_insert(self.now);
            let prompt = sequence.request.prompt.len() as u32;
            sequence.cached.get_or_insert(admission.cached.min(prompt));
            self.restore(admission.id, admission.cached, None);
        }
        for (model, op) in self.scheduler.kv_ops() {
            self.copies.follow(&model, op, row_cost(&self.models[&model]));
        }
    }

    /// Seeds the noise of step times.
    pub fn seed_noise(&mut self, noise: Random) {
        self.noise = noise;
    }

    /// Prompt tokens in the prefix cache.
    pub fn kept(&self, asked: &Request) -> u32 {
        self.scheduler.cached_prefix(&asked.model, &asked.prompt, &Caching::of(asked))
    }

    fn begin(&mut self, step: Step, takes: u64, whole: u64, watts: f64) {
        let slice = self.slice();
        let stops = takes > slice && step.is_interruptible() && self.scheduler.should_yield(&step);
        self.running = Some(Running {
            step,
            began: self.now,
            ends: self.now + if stops { slice } else { takes.max(1) },
            watts,
            whole,
            left: stops.then(|| takes - slice),
        });
    }

    fn spend(&mut self, running: &Running, from: u64, to: u64) {
        let seconds = (to - from) as f64 / 1e6;
        self.joules += running.watts * seconds;
        let is_batch = |row: &pomona_sched::RowWork| {
            let sequence = self.sequences.get(&row.id);
            sequence.is_some_and(|sequence| sequence.request.class != Class::Interactive)
        };
        if running.step.rows.iter().any(is_batch) {
            self.batch_s += seconds;
        }
    }

    /// Parts of people's prompts that were computed since the last call.
    pub fn take_prompts(&mut self) -> Vec<PromptStep> {
        std::mem::take(&mut self.prompts)
    }

    /// Energy of the engine's work since the last call in joules, and the seconds in which aggregate work ran.
    pub fn take_spent(&mut self) -> (f64, f64) {
        (std::mem::take(&mut self.joules), std::mem::take(&mut self.batch_s))
    }

    /// Time of the next event. Steps in the middle of answers are reported together, unless other work waits.
    fn next_due(&self, running: &Running) -> u64 {
        let is_awaited = |row: &pomona_sched::RowWork| {
            let sequence = self.sequences.get(&row.id);
            sequence.is_some_and(|sequence| {
                let last = sequence.emitted + 1 >= sequence.request.max_tokens;
                row.emits && (last || sequence.began.is_none())
            })
        };
        let awaited = running.left.is_some() || running.step.rows.iter().any(is_awaited);
        let soon = self.sequences.values().any(|sequence| sequence.began.is_none());
        if awaited || soon { running.ends } else { running.ends.max(self.now + EVENT_INTERVAL_US) }
    }

    fn end_step(&mut self, running: Running, out: &mut Vec<EngineEvent>) {
        let Running { mut step, left, whole, .. } = running;
        if left.is_none() {
            self.learn(&step, Duration::from_micros(whole));
        }
        // Rows may have been cancelled.
        let is_there = |row: &pomona_sched::RowWork| self.scheduler.kv_slot(row.id).is_some();
        step.rows.retain(is_there);
        if let Some(left) = left {
            if !step.rows.is_empty() {
                self.parked.insert(step.tier, (left, whole));
                self.scheduler.interrupt(step);
            }
            return;
        }
        let emits: Vec<SequenceId> = step.rows.iter().filter(|row| row.emits).map(|row| row.id).collect();
        self.prefilled[step.class] += u64::from(step.prefill());
        let next = |id| tokens::token(self.sequences[&id].seed, self.sequences[&id].emitted);
        self.scheduler.complete(&step, next);
        self.steps += 1;
        for id in emits {
            self.emit(id, out);
        }
    }

    fn emit(&mut self, id: SequenceId, out: &mut Vec<EngineEvent>) {
        let now = self.now;
        let Some(sequence) = self.sequences.get_mut(&id) else {
            return;
        };
        let class = sequence.request.class;
        sequence.unsent.push(tokens::token(sequence.seed, sequence.emitted));
        sequence.emitted += 1;
        self.tokens[class] += 1;
        let is_done = sequence.emitted >= sequence.request.max_tokens;
        if sequence.began.is_none() {
            sequence.began = Some(now);
            let first = sequence.first(now, false);
            self.note(first);
        }
        if !is_done {
            return;
        }
        self.scheduler.end(id);
        let Some(mut sequence) = self.forget(id) else {
            return;
        };
        out.extend(sequence.chunk());
        let accounting = Accounting {
            prompt_tokens: sequence.request.prompt.len() as u32,
            completion_tokens: sequence.emitted,
            cached_tokens: sequence.cached.unwrap_or(0),
            queue_ms: sequence.waited_us() as f64 / 1e3,
            prefill_ms: sequence.prefilled_us() as f64 / 1e3,
            ..Accounting::default()
        };
        let reason = FinishReason::Length;
        out.push((sequence.asked, GenerationEvent::Finished { reason, accounting }));
    }

    /// Records an interactive answer's first token.
    pub fn note(&mut self, first: Option<FirstToken>) {
        let Some(first) = first else {
            return;
        };
        self.answers += 1;
        if self.first_tokens.len() == limits::FIRST_TOKENS {
            self.first_tokens.remove(0);
        }
        self.first_tokens.push(first);
    }

    fn expire(&mut self, now: Duration, out: &mut Vec<EngineEvent>) {
        for id in [self.scheduler.take_displaced(), self.scheduler.expire(now)].concat() {
            if let Some(sequence) = self.forget(id) {
                let failure =
                    Failure::Overloaded { detail: "no slot became free in time".into(), retry_after_s: 10 };
                out.push((sequence.asked, GenerationEvent::Failed(failure)));
            }
        }
    }

    fn flush_chunks(&mut self, out: &mut Vec<EngineEvent>) {
        out.extend(self.sequences.values_mut().filter_map(Sequence::chunk));
        out.append(&mut self.unsent);
        for (id, sequence) in &mut self.sequences {
            let is_due = sequence.began.is_none() && self.now >= sequence.signalled + PROGRESS_INTERVAL_US;
            if is_due && sequence.request.has_long_context() && self.scheduler.is_served(*id) {
                sequence.signalled = self.now;
                out.push((sequence.asked, GenerationEvent::Progress));
            }
        }
    }
}
