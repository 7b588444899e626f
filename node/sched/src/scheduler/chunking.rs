//! Measures the speed of each model, and sizes prefill chunks from that speed, the settings and the load.
//!
//! A *step* is one forward pass. An interruptible step runs in *time slices*, between which more urgent work may run. A
//! slice ends after a layer or a part of one, so chunks are sized for one layer to fit in a slice, or in a few slices
//! on an otherwise idle engine. An *editor request* is a latency-critical request, such as a code completion.

use std::ops::Range;
use std::time::Duration;

use pomona_common::machine::launch_limits::LaunchLimits;
use pomona_common::machine::speed::ModelSpeed;
use pomona_common::{Class, ModelName};

use super::Scheduler;
use crate::prefill_cost::{MIN_CHUNK_TOKENS, PrefillCost};
use crate::sequence::Sequence;
use crate::step::{RowWork, Step};
use crate::tier::Tier;

/// After an editor request has competed with another request, prefill chunks stay small for this long, so that the next
/// editor request does not wait behind a large chunk.
const CONTENTION_MEMORY: Duration = Duration::from_mins(1);
/// Maximum chunk size in pipeline-parallel prefill. Small chunks shorten the bubbles at the pipeline's start and end.
pub const MAX_STAGE_CHUNK: u32 = 512;
/// A limit on queries per attention kernel launch also shrinks the whole chunk, because the chunk's weight matmuls are
/// slow too, but not below this many tokens. For a lower limit, the attention is split into several launches instead.
const MIN_LIMITED_CHUNK: u32 = 256;

impl Scheduler {
    /// Sets the memory budget for a step's temporary tensors, in bytes.
    pub fn set_scratch(&mut self, bytes: u64) {
        self.scratch = bytes;
    }

    /// Memory budget for a step's temporary tensors, in bytes.
    pub fn scratch(&self) -> u64 {
        self.scratch
    }

    /// Limits the number of queries per attention kernel launch, so that the GPU watchdog does not abort a long-running
    /// kernel. Applies to prefill and to the verification of draft tokens.
    pub fn set_launch_limits(&mut self, limits: LaunchLimits) {
        self.launch_limits = limits;
    }

    /// Sets the parameters that estimate the time and memory of a model's prefill, replacing the defaults.
    pub fn set_prefill_cost(&mut self, model: &ModelName, cost: PrefillCost) {
        if let Some(chunks) = self.chunks.get_mut(model) {
            chunks.cost = cost;
        }
    }

    pub(super) fn prefill_cost(&self, model: &ModelName) -> PrefillCost {
        self.chunks.get(model).map_or_default(|chunks| chunks.cost)
    }

    /// Records how long one layer of a step took. Later chunks are sized from this measurement.
    pub fn note_layer(&mut self, step: &Step, took: Duration) {
        if let Some(chunks) = self.chunks.get_mut(&step.model) {
            chunks.note(&step.rows, took);
        }
    }

    /// Records how long a whole step took. `accepted` is the number of speculative draft tokens that it accepted.
    pub fn note_speed(&mut self, step: &Step, took: Duration, accepted: usize, now: Duration) {
        if let Some(chunks) = self.chunks.get_mut(&step.model) {
            chunks.meter.note(step, chunks.cost, took, accepted, now);
        }
    }

    /// A model's prefill and decode speeds, measured since it was loaded. [`ModelSpeed::staging`] is left as `None`.
    pub fn model_speed(&self, model: &ModelName, now: Duration) -> ModelSpeed {
        let chunks = self.chunks.get(model);
        chunks.map_or_else(ModelSpeed::default, |chunks| chunks.meter.speed(chunks.cost, now))
    }

    /// Expected time to prefill these positions through all `layers`.
    pub fn prefill_time(&self, model: &ModelName, positions: Range<u32>, layers: usize) -> Duration {
        let chunks = self.chunks.get(model);
        chunks.map_or(Duration::ZERO, |chunks| chunks.prefill_time(positions, layers))
    }

    /// Keeps prefill chunks small for `CONTENTION_MEMORY` if an editor request is in the scheduler together with any
    /// other request. Overlaps without an editor request are ignored, since they are unlikely to recur soon.
    pub(super) fn note_arrival(&mut self) {
        if self.sequences.len() > 1 && self.sequences.values().any(Sequence::is_editors) {
            self.contended_until = self.now + CONTENTION_MEMORY;
        }
    }

    /// Whether the engine should submit a step's next time slice to the device before the current slice has finished.
    /// Applies only to the unthrottled prefill of the engine's only sequence. A newly arrived request then waits for
    /// two slices, so each slice has to be half as long.
    pub fn overlaps_slices(&self, step: &Step) -> bool {
        let can_overlap = self.chunks.get(&step.model).is_some_and(|chunks| chunks.cost.overlaps_slices);
        let is_prompt = step.is_interruptible() && step.tier != Tier::Stage && step.prefill() > 0;
        can_overlap && is_prompt && self.sequences.len() == 1 && !self.rests_after(step)
    }

    /// Whether throttling makes the engine pause after each time slice of this step.
    pub fn rests_after(&self, step: &Step) -> bool {
        (step.class == Class::Batch && self.is_throttled()) || self.paces_agents()
    }

    /// Maximum number of queries per attention call, if the step's attention must be split to stay within its time,
    /// memory or kernel launch limits. `None` if no split is needed.
    pub fn attention_part(&self, step: &Step) -> Option<u32> {
        // An uninterruptible step needs no split: attention runs per prompt, and no prompt in such a step exceeds its
        // own chunk size.
        if !step.is_interruptible() {
            return None;
        }

        let cost = self.chunks.get(&step.model)?.cost;
        let tokens = step.prefill();
        let queued_slices = if self.overlaps_slices(step) { 2 } else { 1 };
        let part = |row: &RowWork| {
            let sequence = self.sequences.get(&row.id)?;
            let in_memory = cost.part_within_memory(row.start, tokens, self.scratch);
            let in_time = (self.within_slices(sequence) / queued_slices).max(MIN_CHUNK_TOKENS);
            (tokens > self.chunk(sequence)).then(|| in_memory.min(in_time).min(self.max_queries(sequence)))
        };
        let prompts = step.rows.iter().filter(|row| row.len > 1);
        prompts.filter_map(part).min()
    }

    /// Prefill chunk size for a sequence when each layer runs in one piece, so more urgent work can run only between
    /// layers.
    pub(crate) fn chunk(&self, sequence: &Sequence) -> u32 {
        let most = self.max_chunk(sequence).min(self.within_slices(sequence)).min(self.max_queries(sequence));
        let context = sequence.prefilled().unwrap_or(0);
        let chunks = self.chunks.get(&sequence.model);
        chunks.map_or(most, |chunks| chunks.cost.within_memory(context, most, self.scratch))
    }

    /// Prefill chunk size for a sequence when each layer is split into pieces (parts of the attention, then the MLP),
    /// so more urgent work can also run within a layer.
    pub(crate) fn chunk_in_pieces(&self, sequence: &Sequence) -> u32 {
        let most = self.max_chunk(sequence).min(self.max_queries(sequence).max(MIN_LIMITED_CHUNK));
        let Some(chunks) = self.chunks.get(&sequence.model) else {
            return most;
        };
        // MoE layers need a large chunk to be efficient, and cannot be interrupted. Only interactive requests may
        // overrun a time slice to get that chunk size.
        let for_experts = match chunk_class(sequence) {
            Class::Interactive => chunks.cost.expert_chunk,
            class => chunks.cost.expert_chunk.min(chunks.within_time(class, 0, self.slice())),
        };
        let most = most.min(self.within_slices(sequence).max(for_experts));
        let context = sequence.prefilled().unwrap_or(0);
        // Bidirectional attention over an image cannot be split. If the chunk overlaps such an image, use the chunk
        // size for unsplit layers.
        let mut blocks = sequence.caching.images.iter().filter(|image| image.unsplit_end == image.end);
        if blocks.any(|image| context < image.end && image.start < context.saturating_add(most)) {
            return self.chunk(sequence);
        }
        chunks.cost.within_memory_in_parts(context, most, self.scratch)
    }

    /// Upper bound on a prefill chunk: the smallest of the configured size, `MAX_STAGE_CHUNK` (in pipeline-parallel
    /// prefill), and the number of tokens that the sliding-window ring buffers can take in one step.
    fn max_chunk(&self, sequence: &Sequence) -> u32 {
        let of_knobs = self.knobs.class(chunk_class(sequence)).prefill_chunk;
        let of_stage = sequence.stage.as_ref().map_or(u32::MAX, |_| MAX_STAGE_CHUNK);
        of_knobs.min(of_stage).min(self.cache.cost(&sequence.model).step())
    }

    /// Maximum number of queries per attention kernel launch in a sequence's next chunk.
    fn max_queries(&self, sequence: &Sequence) -> u32 {
        let chunk_end = sequence.prefilled().unwrap_or(0).saturating_add(self.max_chunk(sequence));
        self.launch_limits.max_queries(chunk_end.min(sequence.known())).unwrap_or(u32::MAX)
    }

    /// Largest chunk for which one layer finishes within the allowed time: one time slice, or `idle_slices` slices for
    /// an interactive sequence that has the engine to itself.
    fn within_slices(&self, sequence: &Sequence) -> u32 {
        let Some(chunks) = self.chunks.get(&sequence.model) else {
            return u32::MAX;
        };
        let is_alone = self.sequences.len() == 1 && self.now >= self.contended_until;
        let slices = match sequence.class {
            Class::Interactive if is_alone => chunks.cost.idle_slices,
            _ => 1,
        };
        let context = sequence.prefilled().unwrap_or(0);
        chunks.within_time(chunk_class(sequence), context, slices * self.slice())
    }

    pub(super) fn slice(&self) -> Duration {
        Duration::from_millis(self.knobs.slice_ms.into())
    }
}

/// The priority class whose chunk size applies to a sequence. A stage of a pipeline-parallel prefill is scheduled as
/// background work but uses the interactive size, because a user is waiting and small background chunks are slow.
fn chunk_class(sequence: &Sequence) -> Class {
    match sequence.stage {
        Some(_) => Class::Interactive,
        None => sequence.class,
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::EngineKnobs;

    use super::*;
    use crate::{Caching, Decision, NewSequence};

    const AGENT: (Class, bool) = (Class::Interactive, true);
    const EDITOR: (Class, bool) = (Class::Interactive, false);
    const BATCH: (Class, bool) = (Class::Batch, false);

    fn submit(scheduler: &mut Scheduler, id: u64, (class, is_unmarked): (Class, bool), now: Duration) {
        let (model, tokens, caching) = ("m".parse().unwrap(), vec![0; 10_000], Caching::default());
        let new = NewSequence {
            id,
            model,
            class,
            is_unmarked,
            tokens,
            max_new: 1,
            begun: false,
            claim: Default::default(),
            caching,
        };
        scheduler.submit(new, now).unwrap();
    }

    /// The chunk size of an agent's lone prompt that arrives `later` after these requests were present together. One
    /// layer of 512 tokens fits in a time slice.
    fn chunk_after(together: &[(Class, bool)], later: Duration) -> u32 {
        let mut knobs = EngineKnobs::default();
        knobs.interactive.prefill_chunk = 4096;
        let (mut scheduler, model) = (Scheduler::new(knobs), "m".parse::<ModelName>().unwrap());
        scheduler.add_model(model.clone(), 1, 100_000);
        let cost = PrefillCost { idle_slices: 4, context_unit: u32::MAX, ..PrefillCost::default() };
        scheduler.set_prefill_cost(&model, cost);
        for (id, kind) in (1..).zip(together) {
            submit(&mut scheduler, id, *kind, Duration::ZERO);
        }
        (1..=together.len() as u64).for_each(|id| scheduler.end(id));

        submit(&mut scheduler, 0, AGENT, later);
        scheduler.admit(later);
        let Decision::Begin(step) = scheduler.compose(later) else {
            panic!("the prompt stands still");
        };
        scheduler.note_layer(&step, Duration::from_micros(50) * step.prefill());
        scheduler.chunk(&scheduler.sequences[&0])
    }

    #[test]
    fn no_launch_exceeds_its_limit_and_shorter_contexts_keep_their_chunks() {
        for kind in [AGENT, EDITOR, BATCH] {
            let mut knobs = EngineKnobs::default();
            (knobs.interactive.prefill_chunk, knobs.batch.prefill_chunk) = (1024, 1024);
            let mut scheduler = Scheduler::new(knobs);
            scheduler.add_model("m".parse().unwrap(), 1, 100_000);
            let limits: LaunchLimits = "8:7000,512:3000".parse().unwrap();
            scheduler.set_launch_limits(limits.clone());
            submit(&mut scheduler, 0, kind, Duration::ZERO);

            let (mut now, mut queries) = (Duration::ZERO, Vec::new());
            while queries.last().is_none_or(|(keys, _)| *keys < 10_000) {
                now += Duration::from_secs(1);
                assert!(now < Duration::from_secs(100), "the prompt stands still");
                scheduler.admit(now);
                let Decision::Begin(step) = scheduler.compose(now) else {
                    continue;
                };
                let launch = step.largest_launch(scheduler.attention_part(&step)).unwrap();
                assert!(launch.queries <= limits.max_queries(launch.keys).unwrap_or(1024), "{launch:?}");
                queries.push((launch.keys, launch.queries));
                scheduler.complete(&step, |_| 0);
            }
            assert_eq!(queries[..3], [(1024, 1024), (2048, 1024), (2560, 512)], "{kind:?}");
        }
    }

    #[test]
    fn chunks_stay_small_after_a_meeting_only_if_an_editor_took_part() {
        let soon = Duration::from_secs(1);
        for together in [&[AGENT, AGENT][..], &[BATCH, AGENT], &[EDITOR]] {
            assert_eq!(chunk_after(together, soon), 2048, "{together:?}");
        }
        for together in [[AGENT, EDITOR], [EDITOR, AGENT], [BATCH, EDITOR]] {
            assert_eq!([soon, CONTENTION_MEMORY].map(|later| chunk_after(&together, later)), [512, 2048]);
        }
    }
}
