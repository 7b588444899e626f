//! Steps: decided by the scheduler, run on the device whole or in slices.

use std::collections::BTreeMap;
use std::time::Duration;

use mlx_rs::Array;
use mlx_rs::error::Exception;
use mlx_rs::ops::indexing::argmax_axis;
use mlx_rs::transforms::{async_eval, eval};
use pomona_common::protocol::engine::{EngineEvent, PromptStep};
use pomona_common::protocol::generation::{GenerationEvent, TokenLogprob};
use pomona_common::{Class, Failure, ModelName};
use pomona_sched::{Decision, KvOp, RowWork, SequenceId, Step};

use crate::lane::Sequence;
use crate::pass::{Feed, Pass};
use crate::sampler;
use crate::worker::lookahead::QueuedStep;
use crate::worker::{Disconnected, MAX_IDLE_SLEEP, Worker, unconstrained};

/// Least number of prompt tokens to report: with fewer, the fixed cost of a step dominates.
const MIN_REPORTED_TOKENS: u32 = 128;

/// A step on its way.
#[derive(Debug)]
pub(crate) struct Running {
    /// Sequences of the pass, in the order of its feeds.
    pub(super) ids: Vec<SequenceId>,
    /// `None` when all rows are in `queued`.
    pub(super) pass: Option<Pass>,
    queued: Option<QueuedStep>,
    /// Time in earlier slices.
    spent: Duration,
    /// Part of that on the device.
    computed: Duration,
}

/// Result of a slice.
pub(super) enum Outcome {
    /// The step is done.
    Done {
        /// The next token of every row that emits.
        emitted: BTreeMap<SequenceId, Emitted>,
        /// Time of the device.
        computed: Duration,
        /// Whether that is the time of the whole step, and of nothing else.
        is_whole: bool,
    },
    /// The slice ended before the last layer.
    Interrupted(Running),
}

/// The next token of a row.
pub(super) struct Emitted {
    pub(super) token: u32,
    pub(super) logprob: Option<TokenLogprob>,
}

impl Emitted {
    pub(super) fn greedy(token: u32) -> Self {
        Self { token, logprob: None }
    }
}

impl Worker {
    /// Runs one step, or one slice of one, if there is any. Returns how long to wait for commands.
    pub(super) fn work(&mut self) -> Result<Duration, Disconnected> {
        let now = self.now();
        self.expire(now)?;
        let admitted = self.scheduler.admit(now);
        admitted
            .iter()
            .try_for_each(|id| self.send(EngineEvent::Admitted(*id)))?;
        self.drop_queued(&admitted);
        if let Err(error) = self.apply_kv_ops().and_then(|_| self.use_prefixes(&admitted)) {
            return Err(lost_rows(&error));
        }
        self.drop_ended_passes();
        if std::mem::take(&mut self.frees) {
            self.trim_prefixes(0);
            let _ = mlx_rs::memory::clear_cache();
        }
        let (step, running) = match self.scheduler.compose(now) {
            Decision::Idle => {
                self.start_queued(None);
                self.interactive_steps = 0;
                return Ok(MAX_IDLE_SLEEP);
            }
            Decision::WaitUntil(at, _) => {
                self.start_queued(None);
                self.interactive_steps = 0;
                return Ok(at.saturating_sub(now).min(MAX_IDLE_SLEEP));
            }
            Decision::Begin(step) => {
                let running = self.begin(&step);
                (step, running)
            }
            Decision::Resume(step) => {
                let running = self.resume(&step);
                (step, running)
            }
        };
        let spent = running.as_ref().map_or(Duration::ZERO, |running| running.spent);
        let outcome = running.and_then(|running| self.slice(&step, running));
        self.progress += u64::from(outcome.is_ok());
        self.interactive_steps = match (step.class, &outcome) {
            // A long prompt is one step, however many slices it takes.
            (Class::Interactive, Ok(Outcome::Interrupted(_))) => self.interactive_steps.max(1),
            (Class::Interactive, _) => self.interactive_steps.saturating_add(1),
            (Class::Background | Class::Batch, _) => 0,
        };
        match outcome {
            Ok(Outcome::Done {
                emitted,
                computed,
                is_whole,
            }) => {
                if is_whole {
                    self.steadiness.note(&step, computed, self.now());
                }
                if let Some(prompt) = step.prompt(computed) {
                    self.note_prompt(prompt)?;
                }
                self.finish_step(&step, emitted, spent + (self.now() - now))?;
            }
            Ok(Outcome::Interrupted(mut running)) => {
                running.spent += self.now() - now;
                self.passes.insert(step.class, running);
                self.scheduler.interrupt(step);
            }
            Err(error) => self.fail_step(&step, &error)?,
        }
        Ok(Duration::ZERO)
    }

    /// Reports the speed of reading prompts, with small chunks of one added up.
    fn note_prompt(&mut self, step: PromptStep) -> Result<(), Disconnected> {
        let step = match self.prompt.take() {
            Some(before) if before.model == step.model && before.context <= step.context => PromptStep {
                tokens: before.tokens + step.tokens,
                took_us: before.took_us + step.took_us,
                ..step
            },
            _ => step,
        };
        if step.tokens < MIN_REPORTED_TOKENS {
            self.prompt = Some(step);
            return Ok(());
        }
        self.send(EngineEvent::Prompt(step))
    }

    fn expire(&mut self, now: Duration) -> Result<(), Disconnected> {
        for id in self.scheduler.expire(now) {
            let class = self
                .sequences
                .remove(&id)
                .map_or(pomona_common::Class::Batch, |one| one.generation.class);
            let failure = Failure::Overloaded {
                detail: "no slot became free in time".into(),
                retry_after_s: self.scheduler.slot_comes_in(class, now),
            };
            self.send_event(id, GenerationEvent::Failed(failure))?;
        }
        Ok(())
    }

    /// Drops interrupted steps that have no rows left.
    pub(super) fn drop_ended_passes(&mut self) {
        let scheduler = &self.scheduler;
        self.passes.retain(|class, _| scheduler.is_interrupted(*class));
    }

    /// Changes the KV slabs as the scheduler decided; returns whether there was anything to do.
    pub(super) fn apply_kv_ops(&mut self) -> Result<bool, Exception> {
        let ops = self.scheduler.kv_ops();
        let any = !ops.is_empty();
        if any {
            // Prefixes give up the memory that rows take.
            self.trim_prefixes(self.scheduler.prefix_budget());
        }
        for op in ops {
            match op {
                KvOp::Resize {
                    model,
                    capacity,
                    rows,
                } => {
                    if let Some(lane) = self.lanes.get_mut(&model) {
                        lane.kv.resize(capacity, rows)?;
                    }
                }
                KvOp::Move {
                    model,
                    capacity,
                    from,
                    to,
                } => {
                    if let Some(lane) = self.lanes.get_mut(&model) {
                        lane.kv.copy_row(capacity, from, to, capacity)?;
                    }
                }
            }
        }
        Ok(any)
    }

    fn begin(&mut self, step: &Step) -> Result<Running, Exception> {
        let queued = self.take_queued(step);
        let is_fed = |row: &&RowWork| !queued.as_ref().is_some_and(|queued| queued.has(row));
        let fed: Vec<&RowWork> = step.rows.iter().filter(is_fed).collect();
        let lane = self.lanes.get(&step.model);
        let lane = lane.ok_or_else(|| Exception::custom("step of a model that is not loaded"))?;
        let feed = |row: &&RowWork| Feed {
            capacity: row.kv_slot.capacity,
            row: row.kv_slot.row,
            start: row.start,
            tokens: self.sequences[&row.id].span(row.start, row.len),
            wants_logits: row.emits,
        };
        let feeds: Vec<Feed> = fed.iter().map(feed).collect();
        Ok(Running {
            ids: fed.iter().map(|row| row.id).collect(),
            pass: (!feeds.is_empty())
                .then(|| lane.decoder.begin(feeds))
                .transpose()?,
            queued,
            spent: Duration::ZERO,
            computed: Duration::ZERO,
        })
    }

    fn resume(&mut self, step: &Step) -> Result<Running, Exception> {
        let running = self.passes.remove(&step.class);
        let mut running = running.ok_or_else(|| Exception::custom("an interrupted step has no pass"))?;
        let places: BTreeMap<SequenceId, (u32, u32)> = step
            .rows
            .iter()
            .map(|row| (row.id, (row.kv_slot.capacity, row.kv_slot.row)))
            .collect();
        let of_feeds: Vec<_> = running.ids.iter().map(|id| places.get(id).copied()).collect();
        let lane = self.lanes.get(&step.model);
        let lane = lane.ok_or_else(|| Exception::custom("step of a model that is not loaded"))?;
        if of_feeds.iter().all(Option::is_none) {
            running.pass = None;
        }
        if let Some(queued) = &mut running.queued {
            queued.interrupt();
        }
        if let Some(pass) = &mut running.pass {
            pass.relocate(&of_feeds, &lane.decoder.backend)?;
        }
        running.ids.retain(|id| places.contains_key(id));
        Ok(running)
    }

    /// Layers of a pass over so many tokens that take about as long as a slice.
    pub(super) fn layers_of_slice(&self, model: &ModelName, tokens: usize) -> usize {
        let slice = Duration::from_millis(self.scheduler.knobs().slice_ms.into());
        self.pace.layers(model, tokens, slice)
    }

    /// Runs the step on the device, to its end or for a slice.
    fn slice(&mut self, step: &Step, mut running: Running) -> Result<Outcome, Exception> {
        let Some(pass) = &mut running.pass else {
            return self.finish_queued(step, running.queued);
        };
        // The step is timed alone.
        self.wait_for_queued()?;
        if let Some(queued) = &running.queued {
            queued.wait()?;
        }
        let began = self.now();
        let queues_next = running.queued.is_none() && self.queues_next(step);
        let tokens = pass.tokens();
        let slice = self.layers_of_slice(&step.model, tokens);
        let Some(lane) = self.lanes.get_mut(&step.model) else {
            return Err(Exception::custom("step of a model that is not loaded"));
        };
        let left = lane.decoder.layers_left(pass);
        let layers = if step.is_interruptible() {
            slice.min(left)
        } else {
            left
        };
        let is_first_slice = pass.is_fresh();
        lane.decoder.advance(pass, &mut lane.kv, layers)?;
        // The head takes as long as several layers: after more than one slice it gets its own.
        let head_is_next = layers > 0 && !is_first_slice && pass.wants_logits();
        let rests = layers < left || (step.is_interruptible() && head_is_next);
        let logits = if rests { None } else { lane.decoder.logits(pass)? };
        let greedy = logits.as_ref().map(likeliest).transpose()?;
        // Where all take the likeliest token, the logits stay on the device.
        let is_drawn = |row: &RowWork| !self.sequences[&row.id].is_plain_greedy();
        let logits = logits.filter(|_| step.rows.iter().any(|row| row.emits && is_drawn(row)));
        let slabs = pass.capacities();
        let written = slabs.iter().flat_map(|slab| lane.kv.arrays_of(*slab));
        let outputs = || [pass.x()].into_iter().chain(&logits).chain(&greedy);
        if let Some(tokens) = greedy.as_ref().filter(|_| queues_next) {
            async_eval(written.chain(outputs()))?;
            self.queue_next(step, tokens)?;
            eval(outputs())?;
        } else {
            eval(written.chain(outputs()))?;
        }
        self.start_queued(queues_next.then_some(&step.model));
        let took = self.now() - began;
        running.computed += took;
        if layers > 0 && !queues_next {
            // With the head, where the whole step fitted one slice: that errs on the safe side.
            self.pace.record(&step.model, tokens, layers, took);
            self.scheduler.note_layer(step, took / layers as u32);
        }
        if rests {
            return Ok(Outcome::Interrupted(running));
        }
        self.score_prompts(step, &running)?;
        let mut emitted = match &running.queued {
            Some(queued) => queued.read(step)?,
            None => BTreeMap::new(),
        };
        if let Some(greedy) = greedy {
            let fed = step.rows.iter().filter(|row| !emitted.contains_key(&row.id));
            let chosen = self.sample(fed, logits.as_ref(), &greedy);
            emitted.extend(chosen);
        }
        Ok(Outcome::Done {
            emitted,
            computed: running.computed,
            is_whole: running.queued.is_none(),
        })
    }

    /// Chooses the next token of every row that emits, from `[emitting, vocab]` logits where any is drawn.
    fn sample<'a>(
        &mut self,
        rows: impl Iterator<Item = &'a RowWork>,
        logits: Option<&Array>,
        greedy: &Array,
    ) -> Vec<(SequenceId, Emitted)> {
        let greedy = greedy.as_slice::<u32>();
        let numbers = logits.map_or(&[][..], |logits| logits.as_slice::<f32>());
        let vocab = logits.map_or(0, |logits| logits.dim(-1) as usize);
        let mut chosen = Vec::new();
        for (i, row) in rows.filter(|row| row.emits).enumerate() {
            let Some(sequence) = self.sequences.get_mut(&row.id) else {
                continue;
            };
            let emitted = if sequence.is_plain_greedy() {
                Emitted::greedy(greedy[i])
            } else {
                sequence.choose(&mut numbers[i * vocab..(i + 1) * vocab].to_vec())
            };
            chosen.push((row.id, emitted));
        }
        chosen
    }
}

impl Sequence {
    /// Chooses the next token from its logits.
    fn choose(&mut self, logits: &mut [f32]) -> Emitted {
        if let Some(constraint) = &mut self.constraint
            && let Err(error) = constraint.mask(logits)
        {
            self.failure = Some(unconstrained(error));
        }
        let (token, logprob) = sampler::choose(
            logits,
            &self.generation.sampling,
            &self.generation.prompt,
            &self.answer,
            self.answer.len() as u32,
        );
        Emitted { token, logprob }
    }
}

/// The likeliest token of each row of `[rows, vocab]` logits.
pub(super) fn likeliest(logits: &Array) -> Result<Array, Exception> {
    argmax_axis(logits, -1, false)
}

/// Rows would no longer be where the scheduler thinks: the node starts a new engine.
pub(super) fn lost_rows(error: &Exception) -> Disconnected {
    tracing::error!(error = %error.what(), "kv cache cannot be rearranged, engine ends");
    Disconnected
}
