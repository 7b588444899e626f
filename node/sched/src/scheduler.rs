//! State of the scheduler, and its interface.
//!
//! A sequence is [submitted](Scheduler::submit) to the queue of its class. In each iteration the engine then
//! [admits](Scheduler::admit) waiting sequences to slots and KV rows, has a step [composed](Scheduler::compose), and
//! reports it as [interrupted](Scheduler::interrupt) or [complete](Scheduler::complete), until the sequence
//! [ends](Scheduler::end).

mod admission;
mod agents;
mod chunking;
mod compose;
mod disk;
mod images;
mod kv;
mod prefixes;
mod progress;
mod sharing;
mod slots;
mod speculation;
mod stages;
mod turns;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pomona_common::limits::{self, QueueBound};
use pomona_common::machine::capacity::MemoryBudget;
use pomona_common::machine::launch_limits::LaunchLimits;
use pomona_common::{Class, EngineKnobs, ModelName, PerClass, Slo, SloSet, Turnover};

pub use self::admission::Admission;
pub use self::chunking::MAX_STAGE_CHUNK;
pub use self::images::PendingImages;
pub use self::progress::PrefillSoFar;
use self::slots::SlotClass;
use self::turns::Turns;
use crate::chunk::ChunkSizes;
use crate::draft_depth::DepthChooser;
use crate::kv_cache::KvCache;
use crate::pace::DutyCycle;
use crate::row_cost::RowCost;
use crate::sequence::{NewSequence, Phase, Sequence, SequenceId};
use crate::step::Step;
use crate::tier::Tier;

/// Time after an editor's request during which another one is expected. It covers a pause in typing.
const EDITOR_MEMORY: Duration = Duration::from_secs(30);

/// Why the scheduler rejects a sequence.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The model is not loaded.
    #[error("model is not loaded")]
    UnknownModel,
    #[error("{tokens} tokens exceed the usable context of {context}")]
    ContextExceeded { tokens: u32, context: u32 },
    #[error("queue of {capacity} is full")]
    QueueFull {
        /// Number of sequences that may wait.
        capacity: usize,
        /// Seconds until the queue has room again, estimated from its recent throughput.
        retry_after_s: u32,
    },
}

/// What the engine should do next.
#[derive(Debug, Clone, PartialEq)]
pub enum Decision {
    /// Nothing waits and nothing runs.
    Idle,
    /// Nothing to do before this time.
    WaitUntil(Duration, &'static str),
    Begin(Step),
    /// Resume an interrupted step with its remaining sequences, in their old order, at their current KV locations.
    Resume(Step),
    /// Run the vision tower for one time slice, on an image of this sequence.
    Encode(SequenceId),
}

/// Numbers of queued and of admitted sequences.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SequenceCounts {
    pub waiting: u32,
    pub running: u32,
}

/// The step scheduler of one engine. The crate's documentation describes its rules.
#[derive(Debug, Clone)]
pub struct Scheduler {
    pub(crate) knobs: EngineKnobs,
    /// Queue capacity and timeout for new sequences, by class.
    queues: PerClass<QueueBound>,
    pub(crate) cache: KvCache,
    pub(crate) saves: disk::Saves,
    /// Bytes for the temporary arrays of steps.
    scratch: u64,
    launch_limits: LaunchLimits,
    /// Each model's trained context length, in tokens.
    contexts: BTreeMap<ModelName, u32>,
    /// The latest time that the caller passed in.
    pub(crate) now: Duration,
    /// Time until which editors' requests are expected to compete with others, so that prefill chunks stay small.
    contended_until: Duration,
    /// Time until which another editor request is expected, so that agents' steps stay interruptible.
    editor_active_until: Duration,
    pub(crate) sequences: BTreeMap<SequenceId, Sequence>,
    /// Waiting sequences by class, ordered by their queue keys.
    pub(crate) waiting: PerClass<BTreeSet<(Duration, SequenceId)>>,
    /// Sequences that were pushed out of a full queue, until the engine collects them.
    displaced: Vec<SequenceId>,
    pub(crate) admissions: u64,
    /// The rate at which sequences leave each class's queue, for estimating waits.
    pub(crate) turnover: PerClass<Turnover>,
    pub(crate) turns: Turns,
    pub(crate) pace: DutyCycle,
    pub(crate) agent_pace: DutyCycle,
    chunks: BTreeMap<ModelName, ChunkSizes>,
    speculates: bool,
    depths: BTreeMap<ModelName, DepthChooser>,
    /// Whether the system is short of memory.
    is_short: bool,
    /// Interrupted steps, at most one per tier. Steps of the most urgent tier are never interrupted.
    pub(crate) parked: BTreeMap<Tier, Step>,
    /// The sequence whose image the vision tower is encoding.
    pub(crate) encoding: Option<SequenceId>,
    pub(crate) stats: PerClass<ClassStats>,
}

/// Counters of one class.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ClassStats {
    /// Number of batches that were admitted while the class was idle.
    pub batches: u64,
    /// How long each batching window since the last report delayed its first sequence.
    pub windows: Vec<Duration>,
}

impl Scheduler {
    /// Creates a scheduler without models or sequences.
    pub fn new(knobs: EngineKnobs) -> Self {
        let mut cache = KvCache::default();
        cache.set_budget(knobs.kv_budget_bytes, Duration::ZERO);
        Self {
            cache,
            saves: disk::Saves::default(),
            scratch: MemoryBudget::fixed(knobs.kv_budget_bytes).scratch,
            launch_limits: LaunchLimits::default(),
            now: Duration::ZERO,
            contended_until: Duration::ZERO,
            editor_active_until: Duration::ZERO,
            knobs,
            queues: PerClass::from_fn(|class| Slo::of(class).queue_bound()),
            contexts: BTreeMap::new(),
            sequences: BTreeMap::new(),
            waiting: Default::default(),
            displaced: Vec::new(),
            admissions: 0,
            turnover: Default::default(),
            turns: Turns::default(),
            pace: DutyCycle::default(),
            agent_pace: DutyCycle::default(),
            chunks: BTreeMap::new(),
            speculates: false,
            depths: BTreeMap::new(),
            is_short: false,
            parked: BTreeMap::new(),
            encoding: None,
            stats: Default::default(),
        }
    }

    /// Replaces the scheduling settings. Running sequences keep their slots, except batch sequences beyond the new
    /// limit.
    pub fn set_knobs(&mut self, knobs: EngineKnobs) {
        self.cache.set_budget(knobs.kv_budget_bytes, self.now);
        self.knobs = knobs;
        admission::give_back(self);
        self.update_pressure();
    }

    /// Sets how many sequences of each class may wait, and for how long. Sequences that are already waiting keep their
    /// deadlines.
    pub fn set_slos(&mut self, slos: &SloSet) {
        self.queues = PerClass::from_fn(|class| slos.class(class).queue_bound());
    }

    /// Sets the duty cycle of batch steps, in percent. Between them the machine idles, unless other classes have work.
    /// At 0, batch sequences are paused in place.
    pub fn set_pace(&mut self, percent: u32) {
        self.pace.set(percent);
    }

    /// Whether batch runs at a duty cycle below 100 %.
    pub fn is_throttled(&self) -> bool {
        self.pace.is_throttled()
    }

    /// The settings for admission: the current ones, with fewer slots while batch is throttled or memory is short.
    /// Running sequences keep their slots.
    pub fn paced_knobs(&self) -> EngineKnobs {
        self.knobs.entered(self.pace.slots(), self.is_short)
    }

    /// The current scheduling settings.
    pub fn knobs(&self) -> &EngineKnobs {
        &self.knobs
    }

    /// Adds a model with the KV cache cost of its sequences.
    pub fn add_model(&mut self, model: ModelName, cost: impl Into<RowCost>, context: u32) {
        self.cache.add_model(model.clone(), cost.into());
        self.chunks.insert(model.clone(), ChunkSizes::default());
        self.contexts.insert(model, context);
    }

    /// Removes a model. Ends its sequences, and returns them.
    pub fn remove_model(&mut self, model: &ModelName) -> Vec<SequenceId> {
        let ended: Vec<SequenceId> = self
            .sequences
            .iter()
            .filter(|(_, sequence)| sequence.model == *model)
            .map(|(id, _)| *id)
            .collect();
        for id in &ended {
            self.vacate(*id, false);
            self.end(*id);
        }
        self.cache.remove_model(model);
        self.saves.remove_model(model);
        self.contexts.remove(model);
        self.turns.forget(model);
        self.chunks.remove(model);
        self.depths.remove(model);
        ended
    }

    /// Adds a sequence to the queue of its class.
    ///
    /// # Errors
    /// The model is not loaded, the prompt exceeds the usable context, or the queue is full.
    pub fn submit(&mut self, new: NewSequence, now: Duration) -> Result<(), Refusal> {
        self.now = now;
        let context = self.usable_context(&new.model).ok_or(Refusal::UnknownModel)?;
        let tokens = new.tokens.len() as u32;
        if tokens >= context {
            return Err(Refusal::ContextExceeded { tokens, context });
        }
        let longest_wait = self.make_room(&new, now)?;
        // A batch request with a cached prompt gets a head start in the queue.
        let cached = self.cache.expect(new.caching.prompt(&new.model, &new.tokens), now);
        let queue_key = new.queue_key(now, self.queues[new.class].wait, cached);
        let waiting = &mut self.waiting[new.class];
        if waiting.is_empty() {
            self.turnover[new.class].begins();
        }
        waiting.insert((queue_key, new.id));

        let (id, sequence) = (new.id, Sequence::waiting(new, context, queue_key, now, longest_wait));
        // An editor's next request is likely to follow.
        if sequence.is_editors() {
            self.editor_active_until = now + EDITOR_MEMORY;
        }
        self.sequences.insert(id, sequence);
        self.note_arrival();
        Ok(())
    }

    /// Makes room for a new sequence in its queue. Returns the sequence's queue timeout.
    fn make_room(&mut self, new: &NewSequence, now: Duration) -> Result<Duration, Refusal> {
        // Waiting sequences of less urgent classes do not count against the limit, since they may be paused for long.
        let slot_class = SlotClass::of(new.class, new.is_unmarked, &new.caching);
        let ahead = self.waiting.up_to(new.class).iter().flatten();
        let waiting = ahead
            .filter(|(_, id)| slot_class != SlotClass::Editor || self.sequences[id].is_editors())
            .count();
        // A sequence that failed over from another node was already accepted, so it gets the most generous limits.
        let queue = if new.begun {
            QueueBound { capacity: limits::QUEUE.capacity, wait: new.class.max_wait() }
        } else {
            self.queues[new.class]
        };
        // Sequences that will find a free slot do not count against the queue's capacity.
        let slots = slots::slots_left(self, slot_class) as usize;
        if waiting >= queue.capacity + slots {
            let displaced = sharing::displaced_by(self, new).ok_or_else(|| Refusal::QueueFull {
                capacity: queue.capacity,
                retry_after_s: self.turnover[new.class].seconds_for(1, now),
            })?;
            self.waiting[new.class].retain(|(_, id)| *id != displaced);
            self.displaced.push(displaced);
        }
        Ok(queue.wait)
    }

    /// Ends the sequences that other callers pushed out of a full queue, and returns them.
    pub fn take_displaced(&mut self) -> Vec<SequenceId> {
        let mut displaced = std::mem::take(&mut self.displaced);
        displaced.retain(|id| self.sequences.contains_key(id));
        for id in &displaced {
            self.end(*id);
        }
        displaced
    }

    /// Seconds until a new sequence of a class gets a slot, estimated from the queue's recent throughput.
    pub fn slot_comes_in(&self, class: Class, now: Duration) -> u32 {
        let waiting = self.waiting[class].len();
        self.turnover[class].seconds_for(waiting + 1, now)
    }

    /// Ends a waiting or running sequence, and frees its slot at once. Its KV stays cached if a later prompt may use
    /// it.
    pub fn end(&mut self, id: SequenceId) {
        let sequence = self.sequences.get(&id);
        let keeps_row = sequence.is_some_and(|sequence| sequence.keeps_row && sequence.row.is_some());
        self.vacate(id, keeps_row);
        if keeps_row {
            self.plan_save(id);
        }
        if let Some(sequence) = self.sequences.remove(&id) {
            self.waiting[sequence.class].remove(&(sequence.queue_key, id));
        }
    }

    /// Releases a sequence's KV row, caching it if `keeps_row`, and removes the sequence from any interrupted step.
    pub(crate) fn vacate(&mut self, id: SequenceId, keeps_row: bool) {
        let Some(sequence) = self.sequences.get_mut(&id) else {
            return;
        };
        let Some(row) = sequence.row.take() else {
            return;
        };
        sequence.is_restoring = false;
        // An interrupted step continues without this sequence, or is dropped if it has no other.
        let mut interrupted = None;
        for step in self.parked.values_mut() {
            interrupted = step.rows.extract_if(.., |work| work.id == id).last().or(interrupted);
        }
        self.parked.retain(|_, step| !step.rows.is_empty());
        // Tell the cache what a pipelined or interrupted step has already written into the row.
        if std::mem::take(&mut sequence.is_ahead) {
            self.cache.advance(row, &sequence.tokens);
        } else if let Some(work) = interrupted {
            self.cache.abandon_step(row, work.fed());
        }
        if keeps_row {
            self.cache.keep(row, self.now);
        } else {
            self.cache.remove(row);
        }
    }

    /// Records that the engine has already fed a sequence's last token, in a decode step that it queued ahead
    /// (pipelined).
    pub fn note_ahead(&mut self, id: SequenceId) {
        if let Some(sequence) = self.sequences.get_mut(&id) {
            sequence.is_ahead = sequence.phase == Phase::Decode;
        }
    }

    /// Whether a sequence needs steps to run in order to advance: it is running or waits for memory, and its class is
    /// not paused.
    pub fn is_served(&self, id: SequenceId) -> bool {
        self.sequences.get(&id).is_some_and(|sequence| {
            let is_paused = self.knobs.class(sequence.class).is_paused();
            !is_paused && (sequence.is_running() || sequence.is_blocked)
        })
    }

    /// Number of tokens that a sequence may still generate.
    pub fn left(&self, id: SequenceId) -> u32 {
        self.sequences.get(&id).map_or(0, |sequence| sequence.left)
    }

    /// Records a completed step. `emitted` gives the new token of each sequence that produced one. A sequence whose KV
    /// row is now full is requeued for a larger row.
    pub fn complete(&mut self, step: &Step, emitted: impl Fn(SequenceId) -> u32) {
        self.note_passed(step);
        for work in &step.rows {
            let Some(sequence) = self.sequences.get_mut(&work.id) else {
                continue;
            };
            let Some(row) = sequence.row else {
                continue;
            };
            let done = work.start + work.len;
            // A pipeline stage has the KV of only some layers, so its tokens must not enter the prefix cache.
            if sequence.stage.is_none() {
                self.cache.advance(row, &sequence.tokens[..done as usize]);
            }
            sequence.is_ahead = false;
            if work.emits {
                let was_prompt = sequence.phase != Phase::Decode;
                sequence.phase = Phase::Decode;
                sequence.tokens.push(emitted(work.id));
                sequence.left = sequence.left.saturating_sub(1);
                sequence.caching.computes_whole_prompt = false;
                if work.fills_place() && sequence.left > 0 {
                    admission::readmit(self, work.id, true);
                } else if was_prompt && sequence.left > 0 {
                    self.cache.begin_decoding(row, self.now);
                }
            } else {
                sequence.phase = Phase::Prefill { done };
                if let Some(cut) = sequence.cuts.iter().find(|cut| cut.position == done) {
                    self.cache.save_checkpoint(row, *cut, self.now);
                }
            }
        }
    }

    /// Adds a step's prefill tokens to the count of each long prompt that the step overtook, to prevent starvation.
    fn note_passed(&mut self, step: &Step) {
        if step.tier != Tier::LongPrompts {
            return;
        }
        let overtaken =
            self.sitting_out(step).filter(|(_, sequence)| self.tier(sequence) == Tier::LongPrompts);
        let passed: Vec<SequenceId> = overtaken.map(|(id, _)| *id).collect();
        for id in passed {
            if let Some(sequence) = self.sequences.get_mut(&id) {
                sequence.passed = sequence.passed.saturating_add(step.prefill());
            }
        }
    }

    /// Whether an editor's request is queued or running, or is expected soon.
    fn has_editor(&self) -> bool {
        self.now < self.editor_active_until || self.sequences.values().any(Sequence::is_editors)
    }

    pub(crate) fn tier(&self, sequence: &Sequence) -> Tier {
        let is_editor_active = self.now < self.editor_active_until;
        Tier::of(sequence, self.chunk(sequence), is_editor_active)
    }

    /// Whether a sequence that is more urgent than this step is running or waiting.
    pub fn should_yield(&self, step: &Step) -> bool {
        let mut sequences = self.sequences.values();
        sequences.any(|sequence| self.tier(sequence) < step.tier)
    }

    /// Admits waiting sequences to free slots, each with the longest cached prefix of its tokens.
    pub fn admit(&mut self, now: Duration) -> Vec<Admission> {
        self.now = now;
        admission::admit(self, now)
    }

    /// Decides what to do next with the running sequences.
    pub fn compose(&mut self, now: Duration) -> Decision {
        compose::compose(self, now)
    }

    /// Suspends a step between two time slices, so that more urgent work can run. [`Decision::Resume`] offers the step
    /// again, at once if there is no such work.
    pub fn interrupt(&mut self, step: Step) {
        assert!(step.is_interruptible(), "steps of the most urgent tier run in one go");
        self.parked.insert(step.tier, step);
    }

    /// Whether this tier has an interrupted step that still has sequences.
    pub fn is_interrupted(&self, tier: Tier) -> bool {
        self.parked.contains_key(&tier)
    }

    pub(crate) fn unpark(&mut self, tier: Tier) -> Option<Step> {
        let mut step = self.parked.remove(&tier)?;
        // The sequences' KV may have moved while other steps ran.
        for row in &mut step.rows {
            if let Some(kv_slot) = self.kv_slot(row.id) {
                row.kv_slot = kv_slot;
            }
        }
        step.paused = self.sitting_out(&step).map(|(id, _)| *id).collect();
        Some(step)
    }

    /// The running sequences of a step's model that are not in the step.
    fn sitting_out(&self, step: &Step) -> impl Iterator<Item = (&SequenceId, &Sequence)> {
        self.running().filter(|(id, sequence)| sequence.model == step.model && !step.has_row_of(**id))
    }

    /// Whether a sequence is in an interrupted step, so that its layers have KV for different numbers of tokens.
    pub fn is_parked(&self, id: SequenceId) -> bool {
        self.parked.values().any(|step| step.has_row_of(id))
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = (&SequenceId, &Sequence)> {
        self.sequences.iter().filter(|(_, sequence)| sequence.is_running())
    }

    /// Ends the sequences whose queue timeout has passed, and returns them.
    pub fn expire(&mut self, now: Duration) -> Vec<SequenceId> {
        let waiting = self.waiting.iter().flatten().map(|(_, id)| *id);
        let expired: Vec<SequenceId> = waiting
            .filter(|id| self.sequences.get(id).is_some_and(|sequence| now > sequence.expires))
            .collect();
        for id in &expired {
            self.end(*id);
        }
        expired
    }

    /// Counts sequences, filtered by class and model where given.
    pub fn sequence_counts(&self, class: Option<Class>, model: Option<&ModelName>) -> SequenceCounts {
        let mut counts = SequenceCounts::default();
        for sequence in self.sequences.values() {
            let counted = class.is_none_or(|class| class == sequence.class)
                && model.is_none_or(|model| *model == sequence.model);
            if counted && sequence.is_running() {
                counts.running += 1;
            } else if counted {
                counts.waiting += 1;
            }
        }
        counts
    }

    /// Returns the counters of a class, and clears its list of batching windows.
    pub fn take_stats(&mut self, class: Class) -> ClassStats {
        let stats = &mut self.stats[class];
        ClassStats { batches: stats.batches, windows: std::mem::take(&mut stats.windows) }
    }
}
