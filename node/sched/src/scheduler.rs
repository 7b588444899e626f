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
mod prewarm;
mod progress;
mod queues;
mod sharing;
mod slots;
mod speculation;
mod stages;
mod steps;
mod surplus;
mod tier_work;
mod time_shares;
mod turns;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pomona_common::limits::QueueBound;
use pomona_common::machine::capacity::MemoryBudget;
use pomona_common::machine::launch_limits::LaunchLimits;
use pomona_common::{Class, EngineKnobs, ModelName, PerClass, Slo, SloSet, Turnover};

pub use self::admission::Admission;
pub use self::chunking::MAX_STAGE_CHUNK;
pub use self::images::PendingImages;
pub use self::progress::PrefillSoFar;
pub use self::queues::Refusal;
use self::turns::Turns;
use crate::chunk::ChunkSizes;
use crate::draft_depth::DepthChooser;
use crate::kv_cache::KvCache;
use crate::pace::DutyCycle;
use crate::row_cost::RowCost;
use crate::sequence::{Phase, Sequence, SequenceId};
use crate::step::Step;
use crate::tier::Tier;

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
    /// Prewarmings that wait for an idle engine.
    prewarms: BTreeMap<SequenceId, Sequence>,
    /// Prewarmings that will not run. Cleared by `take_displaced`.
    dropped_prewarms: Vec<SequenceId>,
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
            prewarms: BTreeMap::new(),
            dropped_prewarms: Vec::new(),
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
            .chain(&self.prewarms)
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

    /// Ends a waiting or running sequence, and frees its slot at once. Its KV stays cached if a later prompt may use
    /// it.
    pub fn end(&mut self, id: SequenceId) {
        self.prewarms.remove(&id);
        self.dropped_prewarms.retain(|dropped| *dropped != id);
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

    /// Whether the engine should be making progress on a sequence: the sequence is running, or waiting for KV memory
    /// or a prefix, and its class is not paused.
    pub fn is_served(&self, id: SequenceId) -> bool {
        self.sequences.get(&id).is_some_and(|sequence| {
            let is_paused = self.knobs.class(sequence.class).is_paused();
            let is_follower = || prefixes::awaited(self, sequence).is_some();
            !is_paused && (sequence.is_running() || sequence.is_blocked || is_follower())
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

    /// Admits waiting sequences to free slots. Each one reuses the KV of its longest cached prefix.
    pub fn admit(&mut self, now: Duration) -> Vec<Admission> {
        self.now = now;
        admission::admit(self, now)
    }

    /// Decides what to do next with the running sequences.
    pub fn compose(&mut self, now: Duration) -> Decision {
        compose::compose(self, now)
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = (&SequenceId, &Sequence)> {
        self.sequences.iter().filter(|(_, sequence)| sequence.is_running())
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
