//! The scheduler's data and public methods.
//!
//! The engine [submits](Scheduler::submit) each sequence to the queue of its priority *class*: interactive, background
//! or batch. In each iteration it [admits](Scheduler::admit) waiting sequences, asks the scheduler to
//! [compose](Scheduler::compose) a *step* (one forward pass), runs the step, and calls [`Scheduler::interrupt`] or
//! [`Scheduler::complete`]. [`Scheduler::end`] removes a finished sequence.
//!
//! | term | meaning |
//! |---|---|
//! | slot | Room for one running sequence. |
//! | row | The contiguous KV buffer of one sequence. |
//! | tier | A priority level within a class. |
//! | time slice | The time that an interruptible step runs before more urgent work may take over. |
//! | editor request | A request that its client marked as interactive, such as a code completion. |
//! | agent request | A request that names no class. Such requests are interactive, but rank behind editor requests. |
//! | batching window | A delay during which an idle class collects requests, in order to admit them together. |

mod admission;
mod agents;
mod batch_room;
mod chunking;
mod compose;
mod credit;
mod disk;
mod images;
mod kv;
mod prefixes;
mod progress;
mod sharing;
mod slots;
mod speculation;
mod stages;
mod tier_work;
mod time_shares;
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

/// For this long after an editor request, the scheduler expects another one. Long enough to span a pause in typing.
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
        /// Maximum number of waiting sequences.
        capacity: usize,
        /// Seconds until the queue has room again, estimated from its recent throughput.
        retry_after_s: u32,
    },
}

/// What the engine should do next.
#[derive(Debug, Clone, PartialEq)]
pub enum Decision {
    /// No sequence can run, and no timer is pending.
    Idle,
    /// Nothing can run before this time. The string names the reason.
    WaitUntil(Duration, &'static str),
    Begin(Step),
    /// Resume an interrupted step. Sequences that have ended or were preempted are removed from it. The others keep
    /// their order, and their KV locations are up to date.
    Resume(Step),
    /// Run the vision encoder for one time slice, on an image of this sequence.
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
    /// Memory budget for a step's temporary tensors, in bytes.
    scratch: u64,
    launch_limits: LaunchLimits,
    /// Each model's trained context length, in tokens.
    contexts: BTreeMap<ModelName, u32>,
    /// The latest time that the caller passed in.
    pub(crate) now: Duration,
    /// Prefill chunks stay small until this time, because an editor request recently competed with another request.
    contended_until: Duration,
    /// Another editor request is expected until this time. Meanwhile, steps of agent requests are interruptible.
    editor_active_until: Duration,
    pub(crate) sequences: BTreeMap<SequenceId, Sequence>,
    /// The queue of each class, as (sort key, id). The lowest key is at the front.
    pub(crate) waiting: PerClass<BTreeSet<(Duration, SequenceId)>>,
    /// Sequences that were dropped from a full queue to make room for another client. Cleared by `take_displaced`.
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
    /// The sequence whose image the vision encoder is working on.
    pub(crate) encoding: Option<SequenceId>,
    pub(crate) stats: PerClass<ClassStats>,
}

/// Counters of one class.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ClassStats {
    /// Number of times that the class went from idle to running by admitting sequences.
    pub batches: u64,
    /// For each batching window, how long its earliest request waited for admission. Cleared by `take_stats`.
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

    /// Replaces the scheduling settings. Batch sequences beyond the new slot limit are preempted; all other running
    /// sequences keep their slots.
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

    /// Limits batch-class steps to this percentage of the time. For the remaining time the machine idles, unless other
    /// classes have work. At 0, batch sequences keep their slots and KV but do not advance.
    pub fn set_pace(&mut self, percent: u32) {
        self.pace.set(percent);
    }

    /// Whether batch-class work is limited to less than 100 % of the time.
    pub fn is_throttled(&self) -> bool {
        self.pace.is_throttled()
    }

    /// The settings that admission uses: [`Self::knobs`], with lower slot limits while the batch class is throttled or
    /// the system is short of memory. The lower limits do not preempt running sequences.
    pub fn paced_knobs(&self) -> EngineKnobs {
        self.knobs.entered(self.pace.slots(), self.is_short)
    }

    /// The current scheduling settings.
    pub fn knobs(&self) -> &EngineKnobs {
        &self.knobs
    }

    /// Registers a model. `cost` gives the KV memory that a sequence needs, and `context` the trained context length.
    pub fn add_model(&mut self, model: ModelName, cost: impl Into<RowCost>, context: u32) {
        self.cache.add_model(model.clone(), cost.into());
        self.chunks.insert(model.clone(), ChunkSizes::default());
        self.contexts.insert(model, context);
    }

    /// Removes a model and ends its sequences. Returns their ids.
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
        // Editor requests come in series as the user types, so expect another one soon.
        if sequence.is_editors() {
            self.editor_active_until = now + EDITOR_MEMORY;
        }
        self.sequences.insert(id, sequence);
        self.note_arrival();
        Ok(())
    }

    /// Checks that the queue has room for a new sequence. If the queue is full, drops another client's sequence where
    /// fair sharing allows that. Returns the new sequence's queue timeout.
    fn make_room(&mut self, new: &NewSequence, now: Duration) -> Result<Duration, Refusal> {
        // Count only sequences that are at least as urgent as the new one. Less urgent classes may be paused for a long
        // time, and their backlog must not cause a rejection.
        let slot_class = SlotClass::of(new.class, new.is_unmarked, &new.caching);
        let ahead = self.waiting.up_to(new.class).iter().flatten();
        let waiting = ahead
            .filter(|(_, id)| slot_class != SlotClass::Editor || self.sequences[id].is_editors())
            .count();
        // A sequence that failed over from another node was already accepted there, so it gets the largest queue
        // capacity and the longest timeout.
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

    /// Ends the sequences that were dropped from a full queue to make room for another client. Returns their ids.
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

    /// Releases a sequence's KV row, and removes the sequence from any interrupted step. The row moves to the prefix
    /// cache if `keeps_row` is set, and is freed otherwise.
    pub(crate) fn vacate(&mut self, id: SequenceId, keeps_row: bool) {
        let Some(sequence) = self.sequences.get_mut(&id) else {
            return;
        };
        let Some(row) = sequence.row.take() else {
            return;
        };
        sequence.is_restoring = false;
        // An interrupted step continues without this sequence. A step with no sequences left is dropped.
        let mut interrupted = None;
        for step in self.parked.values_mut() {
            interrupted = step.rows.extract_if(.., |work| work.id == id).last().or(interrupted);
        }
        self.parked.retain(|_, step| !step.rows.is_empty());
        // A step that was launched early or interrupted has already written to the row, so update the cache's record.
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

    /// Records that the engine has launched the sequence's next decode step early, before the scheduler composed it.
    /// That step writes the KV of the sequence's last token.
    pub fn note_ahead(&mut self, id: SequenceId) {
        if let Some(sequence) = self.sequences.get_mut(&id) {
            sequence.is_ahead = sequence.phase == Phase::Decode;
        }
    }

    /// Whether the engine should be making progress on a sequence: the sequence is running or waiting for KV memory,
    /// and its class is not paused.
    pub fn is_served(&self, id: SequenceId) -> bool {
        self.sequences.get(&id).is_some_and(|sequence| {
            let is_paused = self.knobs.class(sequence.class).is_paused();
            !is_paused && (sequence.is_running() || sequence.is_blocked)
        })
    }

    /// Whether a sequence waits to continue after more urgent work took its slot or memory, and its class is not paused.
    pub fn is_preempted(&self, id: SequenceId) -> bool {
        self.sequences.get(&id).is_some_and(|sequence| {
            let is_paused = self.knobs.class(sequence.class).is_paused();
            !is_paused && !sequence.is_running() && sequence.admitted > 0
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
            // In pipeline-parallel prefill, a stage computes only some layers, so its KV cannot serve as a cached
            // prefix.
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

    /// Adds the step's prefill tokens to `passed` of each long prompt that was left out of the step. A higher `passed`
    /// raises the prompt's priority, which prevents starvation.
    fn note_passed(&mut self, step: &Step) {
        if !step.tier.has_long_prompts() {
            return;
        }
        let overtaken = self.sitting_out(step).filter(|(_, sequence)| self.tier(sequence) == step.tier);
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
        let tier_of = |sequence: &Sequence| Tier::of(sequence, self.chunk(sequence), is_editor_active);
        let is_agents_prompt = |other: &Sequence| {
            other.is_unmarked && other.model != sequence.model && tier_of(other) == Tier::LongPrompts
        };

        match tier_of(sequence) {
            Tier::LongPrompts
                if sequence.is_editors() && self.running().any(|(_, other)| is_agents_prompt(other)) =>
            {
                Tier::EditorPrompts
            }
            tier => tier,
        }
    }

    /// Whether a sequence that is more urgent than this step is running or waiting.
    pub fn should_yield(&self, step: &Step) -> bool {
        let mut sequences = self.sequences.values();
        sequences.any(|sequence| self.tier(sequence) < step.tier)
    }

    /// Admits waiting sequences to free slots. Each one reuses the KV of its longest cached prefix.
    pub fn admit(&mut self, now: Duration) -> Vec<Admission> {
        self.now = now;
        admission::admit(self, now)
    }

    /// Decides what to do next with the running sequences.
    pub fn compose(&mut self, now: Duration) -> Decision {
        compose::compose(self, now)
    }

    /// Suspends a step between two time slices, so that more urgent work can run. A later `compose` returns the step in
    /// [`Decision::Resume`]: the very next one, if no other work is due.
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

    /// The running sequences that use the step's model but are not part of the step.
    fn sitting_out(&self, step: &Step) -> impl Iterator<Item = (&SequenceId, &Sequence)> {
        self.running().filter(|(id, sequence)| sequence.model == step.model && !step.has_row_of(**id))
    }

    /// Whether a sequence is in an interrupted step. If so, only some layers have written the KV of that step's tokens.
    pub fn is_parked(&self, id: SequenceId) -> bool {
        self.parked.values().any(|step| step.has_row_of(id))
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = (&SequenceId, &Sequence)> {
        self.sequences.iter().filter(|(_, sequence)| sequence.is_running())
    }

    /// Ends the waiting sequences whose queue timeout has passed. Returns their ids.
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
