//! State of the scheduler, and its interface.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pomona_common::limits::{self, QueueBound};
use pomona_common::protocol::engine::PromptStep;
use pomona_common::{Class, EngineKnobs, ModelName, PerClass, Slo, SloSet, Turnover};

use crate::chunk::ChunkSizes;
use crate::kv_pool::{KvOp, KvPool, KvSlot};
use crate::pace::Pace;
use crate::row_cost::RowCost;
use crate::sequence::{NewSequence, Phase, Sequence, SequenceId};
use crate::tier::Tier;
use crate::turns::Turns;

/// Why a sequence is not taken.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The model is not loaded.
    #[error("model is not loaded")]
    UnknownModel,
    /// It could never fit.
    #[error("sequence needs {needed} bytes of KV cache, the budget is {budget}")]
    TooLarge {
        /// Bytes it would take.
        needed: u64,
        budget: u64,
    },
    #[error("queue of {capacity} is full")]
    QueueFull {
        /// Number of sequences that may wait.
        capacity: usize,
        /// Seconds until the queue has room again, estimated from its recent turnover.
        retry_after_s: u32,
    },
}

/// What to do now.
#[derive(Debug, Clone, PartialEq)]
pub enum Decision {
    /// Nothing waits and nothing runs.
    Idle,
    /// Nothing to do before this time.
    WaitUntil(Duration, &'static str),
    Begin(Step),
    /// Continue an interrupted step with the rows that are left, in their old order, at their current places.
    Resume(Step),
}

/// One pass of one model over some rows.
#[derive(Debug, Clone, PartialEq)]
pub struct Step {
    /// The most urgent class among its rows.
    pub class: Class,
    pub(crate) tier: Tier,
    pub model: ModelName,
    /// Ordered by slab and row.
    pub rows: Vec<RowWork>,
    /// Running sequences of this model that take no part.
    pub paused: Vec<SequenceId>,
}

impl Step {
    /// Whether the engine should check for more urgent work during the step, see [`Scheduler::interrupt`].
    pub fn is_interruptible(&self) -> bool {
        self.tier != Tier::Interactive
    }

    /// Prompt tokens in it.
    pub fn prefill(&self) -> u32 {
        self.rows.iter().map(|row| row.len).filter(|len| *len > 1).sum()
    }

    /// Tokens that are attended to.
    pub fn context(&self) -> u64 {
        self.rows.iter().map(|row| u64::from(row.start + row.len)).sum()
    }

    /// Measurement to report for a step with interactive prompt tokens that took this long on the device.
    pub fn prompt(&self, took: Duration) -> Option<PromptStep> {
        let tokens = self.prefill();
        (self.class == Class::Interactive && tokens > 0).then(|| PromptStep {
            model: self.model.clone(),
            tokens,
            context: self.context(),
            took_us: took.as_micros().try_into().unwrap_or(u64::MAX),
        })
    }
}

/// One row of a step.
#[derive(Debug, Clone, PartialEq)]
pub struct RowWork {
    pub id: SequenceId,
    pub kv_slot: KvSlot,
    /// Position of the first token that is fed.
    pub start: u32,
    /// Tokens that are fed.
    pub len: u32,
    /// Whether the step yields a new token: the last known token is fed.
    pub emits: bool,
}

impl RowWork {
    /// Whether its KV row has no room for another token after it.
    pub fn fills_place(&self) -> bool {
        self.start + self.len >= self.kv_slot.capacity
    }
}

/// See the crate's documentation.
#[derive(Debug, Clone)]
pub struct Scheduler {
    pub(crate) knobs: EngineKnobs,
    /// Limits for new sequences, by class.
    queues: PerClass<QueueBound>,
    pub(crate) pool: KvPool,
    pub(crate) contexts: BTreeMap<ModelName, u32>,
    pub(crate) sequences: BTreeMap<SequenceId, Sequence>,
    /// Waiting sequences by class, with their queue keys.
    pub(crate) waiting: PerClass<BTreeSet<(Duration, SequenceId)>>,
    pub(crate) admissions: u64,
    /// Turnover of each class's queue.
    pub(crate) turnover: PerClass<Turnover>,
    pub(crate) turns: Turns,
    pub(crate) pace: Pace,
    chunks: ChunkSizes,
    /// Whether the system is short of memory.
    is_short: bool,
    /// Interrupted steps, at most one a tier; steps of the most urgent one are never interrupted.
    pub(crate) parked: BTreeMap<Tier, Step>,
    pub(crate) stats: PerClass<ClassStats>,
}

/// Counters of one class.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ClassStats {
    /// Groups that were admitted together to an idle class.
    pub batches: u64,
    /// How long each window closed since the last call held its first sequence.
    pub windows: Vec<Duration>,
}

impl Scheduler {
    /// Empty, with these knobs.
    pub fn new(knobs: EngineKnobs) -> Self {
        Self {
            pool: KvPool::new(knobs.kv_budget_bytes),
            knobs,
            queues: PerClass::from_fn(|class| Slo::of(class).queue_bound()),
            contexts: BTreeMap::new(),
            sequences: BTreeMap::new(),
            waiting: Default::default(),
            admissions: 0,
            turnover: Default::default(),
            turns: Turns::default(),
            pace: Pace::default(),
            chunks: ChunkSizes::default(),
            is_short: false,
            parked: BTreeMap::new(),
            stats: Default::default(),
        }
    }

    /// Replaces the knobs. Running sequences keep their slots, except batch beyond its new limit.
    pub fn set_knobs(&mut self, knobs: EngineKnobs) {
        self.pool.set_budget(knobs.kv_budget_bytes);
        self.knobs = knobs;
        crate::admission::give_back(self);
    }

    /// Sets how many sequences of each class may wait, and for how long. Those that wait already keep their old
    /// deadline.
    pub fn set_slos(&mut self, slos: &SloSet) {
        self.queues = PerClass::from_fn(|class| slos.class(class).queue_bound());
    }

    /// Sets the percentage of time for batch's own turns: the machine rests meanwhile, unless other classes have work.
    /// At 0 batch stops where it is.
    pub fn set_pace(&mut self, percent: u32) {
        self.pace.set(percent);
    }

    /// Whether batch rests between its turns.
    pub fn is_throttled(&self) -> bool {
        self.pace.is_throttled()
    }

    /// While the system is short of memory, only interactive sequences are admitted.
    pub fn set_memory_pressure(&mut self, is_short: bool) {
        self.is_short = is_short;
    }

    /// The knobs in force, with slots for new sequences reduced by the pace of batch and by a shortage of memory.
    /// Running sequences keep their slots.
    pub fn paced_knobs(&self) -> EngineKnobs {
        self.knobs.entered(self.pace.slots(), self.is_short)
    }

    /// The knobs in force.
    pub fn knobs(&self) -> &EngineKnobs {
        &self.knobs
    }

    /// Adds a model with the KV cache cost of its sequences.
    pub fn add_model(&mut self, model: ModelName, cost: impl Into<RowCost>, context: u32) {
        self.pool.add_model(model.clone(), cost);
        self.contexts.insert(model, context);
    }

    /// Forgets a model; its sequences end and are returned.
    pub fn remove_model(&mut self, model: &ModelName) -> Vec<SequenceId> {
        let ended: Vec<SequenceId> = self
            .sequences
            .iter()
            .filter(|(_, sequence)| sequence.model == *model)
            .map(|(id, _)| *id)
            .collect();
        for id in &ended {
            self.end(*id);
        }
        self.pool.remove_model(model);
        self.contexts.remove(model);
        self.turns.forget(model);
        self.chunks.forget(model);
        ended
    }

    /// Takes a sequence into the queue of its class.
    ///
    /// # Errors
    /// It cannot fit, or the queue is full.
    pub fn submit(&mut self, new: NewSequence, now: Duration) -> Result<(), Refusal> {
        let Some(context) = self.contexts.get(&new.model) else {
            return Err(Refusal::UnknownModel);
        };
        // Less urgent sequences do not count: they may stand still for long.
        let ahead = self.waiting.up_to(new.class);
        let waiting: usize = ahead.iter().map(BTreeSet::len).sum();
        // A sequence that was started elsewhere has waited there.
        let queue = match new.begun {
            true => QueueBound {
                capacity: limits::QUEUE.capacity,
                wait: limits::wall_clock(new.class),
            },
            false => self.queues[new.class],
        };
        // Sequences that find a free slot do not wait.
        let slots = crate::admission::slots_left(self, new.class) as usize;
        if waiting >= queue.capacity + slots {
            return Err(Refusal::QueueFull {
                capacity: queue.capacity,
                retry_after_s: self.turnover[new.class].seconds_for(1, now),
            });
        }
        let left = new.max_new.min(context.saturating_sub(new.prompt));
        let needed = self.pool.bytes_for(&new.model, new.prompt + left.min(1));
        let budget = self.pool.budget();
        if needed > budget {
            return Err(Refusal::TooLarge { needed, budget });
        }
        let longest = self.pool.longest_row(&new.model);
        let left = left.min(longest.saturating_sub(new.prompt));
        let queue_key = new.queue_key(now, self.queues[new.class].wait);
        let waiting = &mut self.waiting[new.class];
        if waiting.is_empty() {
            self.turnover[new.class].begins();
        }
        waiting.insert((queue_key, new.id));
        let sequence = Sequence {
            model: new.model,
            class: new.class,
            known: new.prompt,
            left,
            phase: Phase::Waiting,
            queue_key,
            arrived: now,
            expires: now + queue.wait,
            admitted: 0,
            passed: 0,
            cuts: Vec::new(),
        };
        self.sequences.insert(new.id, sequence);
        Ok(())
    }

    /// Seconds until a new sequence of a class gets a slot, estimated from recent turnover.
    pub fn slot_comes_in(&self, class: Class, now: Duration) -> u32 {
        let waiting = self.waiting[class].len();
        self.turnover[class].seconds_for(waiting + 1, now)
    }

    /// Ends a sequence, wherever it is, and frees its slot and KV row at once.
    pub fn end(&mut self, id: SequenceId) {
        let Some(sequence) = self.sequences.remove(&id) else {
            return;
        };
        self.waiting[sequence.class].remove(&(sequence.queue_key, id));
        self.vacate(id);
    }

    /// Takes a sequence out of its slot, its KV row and the interrupted step it is in.
    pub(crate) fn vacate(&mut self, id: SequenceId) {
        self.pool.release(id);
        for step in self.parked.values_mut() {
            step.rows.retain(|row| row.id != id);
        }
        self.parked.retain(|_, step| !step.rows.is_empty());
    }

    /// The engine found the first `tokens` tokens of a just admitted sequence in a shared prefix
    /// and copied their KV; at least one token is always left to feed.
    pub fn skip_prefix(&mut self, id: SequenceId, tokens: u32) {
        if let Some(sequence) = self.sequences.get_mut(&id)
            && let Phase::Prefill { done } = &mut sequence.phase
        {
            *done = (*done).max(tokens.min(sequence.known.saturating_sub(1)));
        }
    }

    /// Makes steps that read a sequence's prompt end at these positions, so that its KV can be cached there.
    pub fn cut_at(&mut self, id: SequenceId, positions: Vec<u32>) {
        if let Some(sequence) = self.sequences.get_mut(&id) {
            sequence.cuts = positions;
        }
    }

    /// Tokens that a sequence may still add.
    pub fn left(&self, id: SequenceId) -> u32 {
        self.sequences.get(&id).map_or(0, |sequence| sequence.left)
    }

    /// How many tokens of a sequence are in its KV row.
    pub fn cached(&self, id: SequenceId) -> u32 {
        self.sequences.get(&id).map_or(0, Sequence::cached)
    }

    /// Records a step that was carried out. Rows that emitted have one more known token; where a KV row is full, its sequence
    /// waits for a larger one.
    pub fn complete(&mut self, step: &Step) {
        self.note_passed(step);
        for row in &step.rows {
            let Some(sequence) = self.sequences.get_mut(&row.id) else {
                continue;
            };
            if row.emits {
                sequence.phase = Phase::Decode;
                sequence.known += 1;
                sequence.left = sequence.left.saturating_sub(1);
                if row.fills_place() && sequence.left > 0 {
                    crate::admission::outgrow(self, row.id);
                }
            } else {
                sequence.phase = Phase::Prefill {
                    done: row.start + row.len,
                };
            }
        }
    }

    /// Counts the prompt tokens of a step for the long prompts that it overtook.
    fn note_passed(&mut self, step: &Step) {
        if step.tier != Tier::LongPrompts {
            return;
        }
        let is_passed = |(id, sequence): &(&SequenceId, &Sequence)| {
            let sits_out = step.rows.iter().all(|row| row.id != **id);
            sits_out && sequence.model == step.model && self.tier(sequence) == Tier::LongPrompts
        };
        let passed: Vec<SequenceId> = self.running().filter(is_passed).map(|(id, _)| *id).collect();
        for id in passed {
            if let Some(sequence) = self.sequences.get_mut(&id) {
                sequence.passed = sequence.passed.saturating_add(step.prefill());
            }
        }
    }

    /// Records the time of one layer of a step: later chunks are sized so that no layer takes longer than a slice.
    pub fn note_layer(&mut self, step: &Step, took: Duration) {
        self.chunks.note(&step.model, &step.rows, took);
    }

    /// Tokens of a sequence's prompt that one step may read.
    pub(crate) fn chunk(&self, sequence: &Sequence) -> u32 {
        let slice = Duration::from_millis(self.knobs.slice_ms.into());
        let context = sequence.prefilled().unwrap_or(0);
        let fitting = self
            .chunks
            .fitting(&sequence.model, sequence.class, context, slice);
        let step = self.pool.cost(&sequence.model).step();
        self.knobs
            .class(sequence.class)
            .prefill_chunk
            .min(fitting)
            .min(step)
    }

    pub(crate) fn tier(&self, sequence: &Sequence) -> Tier {
        Tier::of(sequence, self.chunk(sequence))
    }

    /// Whether more urgent work than this step is in a slot or waits for one.
    pub fn should_yield(&self, step: &Step) -> bool {
        let mut sequences = self.sequences.values();
        sequences.any(|sequence| self.tier(sequence) < step.tier)
    }

    /// Admits waiting sequences to free slots. The caller may then look up cached prefixes ([`Scheduler::skip_prefix`])
    /// before it asks for the next step.
    pub fn admit(&mut self, now: Duration) -> Vec<SequenceId> {
        crate::admission::admit(self, now)
    }

    /// Decides what to do next with the running sequences.
    pub fn compose(&mut self, now: Duration) -> Decision {
        crate::compose::compose(self, now)
    }

    /// Parks a step between two slices, so that more urgent work can pass. [`Decision::Resume`] offers it again, at
    /// once when there is none.
    pub fn interrupt(&mut self, step: Step) {
        assert!(
            step.is_interruptible(),
            "steps with interactive answers run in one go"
        );
        self.parked.insert(step.tier, step);
    }

    /// Whether a step of this class is interrupted and some of its rows are left.
    pub fn is_interrupted(&self, class: Class) -> bool {
        self.parked.keys().any(|tier| tier.class() == class)
    }

    pub(crate) fn unpark(&mut self, tier: Tier) -> Option<Step> {
        let mut step = self.parked.remove(&tier)?;
        for row in &mut step.rows {
            if let Some(kv_slot) = self.pool.kv_slot(row.id) {
                row.kv_slot = kv_slot;
            }
        }
        let sits_out = |id: &SequenceId, sequence: &Sequence| {
            sequence.model == step.model && !step.rows.iter().any(|row| row.id == *id)
        };
        step.paused = self
            .running()
            .filter(|(id, sequence)| sits_out(id, sequence))
            .map(|(id, _)| *id)
            .collect();
        Some(step)
    }

    /// Whether a sequence is in an interrupted step: some layers have read more of it than others.
    pub fn is_parked(&self, id: SequenceId) -> bool {
        self.parked
            .values()
            .any(|step| step.rows.iter().any(|row| row.id == id))
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = (&SequenceId, &Sequence)> {
        self.sequences
            .iter()
            .filter(|(_, sequence)| sequence.is_running())
    }

    /// Ends the sequences that have waited for too long, and returns them.
    pub fn expire(&mut self, now: Duration) -> Vec<SequenceId> {
        let waiting = self.waiting.iter().flatten().map(|(_, id)| *id);
        let is_over = |id: &SequenceId| self.sequences.get(id).is_some_and(|one| now > one.expires);
        let expired: Vec<SequenceId> = waiting.filter(is_over).collect();
        expired.iter().for_each(|id| self.end(*id));
        expired
    }

    /// The changes of KV slabs since the last call, to be carried out before the next step.
    pub fn kv_ops(&mut self) -> Vec<KvOp> {
        self.pool.drain_ops()
    }

    /// The KV row of a running sequence.
    pub fn kv_slot(&self, id: SequenceId) -> Option<KvSlot> {
        self.pool.kv_slot(id)
    }

    /// Budget of cached prefixes in bytes: their own share, and what KV slabs leave of the rest. Their share alone
    /// while batch has no slots, since memory may be why.
    pub fn prefix_budget(&self) -> u64 {
        let rows = self.pool.budget();
        let idle = match self.knobs.batch.max_slots {
            0 => 0,
            _ => rows.saturating_sub(self.kv_allocated()),
        };
        crate::prefixes::prefix_share(rows) + idle
    }

    /// Sets the bytes that cached prefixes take.
    pub fn set_prefix_bytes(&mut self, bytes: u64) {
        let theirs = crate::prefixes::prefix_share(self.pool.budget());
        self.pool.set_kept(bytes.saturating_sub(theirs));
    }

    /// Frees unused rows of mostly idle slabs if prefixes of this size exceed their budget, and returns whether they
    /// do.
    pub fn make_room_for_prefixes(&mut self, bytes: u64) -> bool {
        let is_tight = bytes > self.prefix_budget();
        if is_tight {
            self.pool.shrink_idle();
        }
        is_tight
    }

    /// Bytes of KV slabs.
    pub fn kv_allocated(&self) -> u64 {
        self.pool.allocated()
    }

    /// Sequences of a class and, if given, a model: waiting and running.
    pub fn population(&self, class: Option<Class>, model: Option<&ModelName>) -> (u32, u32) {
        let mut counts = (0, 0);
        for sequence in self.sequences.values() {
            let counted = class.is_none_or(|class| class == sequence.class)
                && model.is_none_or(|model| *model == sequence.model);
            if counted && sequence.is_running() {
                counts.1 += 1;
            } else if counted {
                counts.0 += 1;
            }
        }
        counts
    }

    /// Takes the counters of a class; windows are handed out once.
    pub fn take_stats(&mut self, class: Class) -> ClassStats {
        let stats = &mut self.stats[class];
        ClassStats {
            batches: stats.batches,
            windows: std::mem::take(&mut stats.windows),
        }
    }
}
